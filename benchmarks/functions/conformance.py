"""Run CPython's executor tests against `fofoca.Executor`, cold and warm, and check `dask.compute`.

    python benchmarks/functions/conformance.py [PATH/test_concurrent_futures.py] [unittest options]

Requires a running lab and Python's `test.support`. Without a path, the tests are downloaded with Debian 12's
package libpython3.11-testsuite. Some of them assume that a call starts within a second, so use an idle machine.

The classes for deadlocks, failing initializers and the shutdown of processes are omitted. They inspect the processes
of a pool, or expect one crash to break it.
"""

import importlib.util
import subprocess
import sys
import tempfile
import unittest
from functools import partial
from pathlib import Path

import cloudpickle

import fofoca

PACKAGE = "libpython3.11-testsuite"
IMPORTS_STANDARD_POOL = ("test_interpreter_shutdown", "test_hang_gh83386", "test_submit_after_interpreter_shutdown")


def load(path):
    spec = importlib.util.spec_from_file_location("cpython_tests", path)
    module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    cloudpickle.register_pickle_by_value(module)
    return module


def load_from_debian():
    with tempfile.TemporaryDirectory() as directory:
        subprocess.run(["apt-get", "download", "-qq", PACKAGE], cwd=directory, check=True)
        subprocess.run(["dpkg", "--extract", *Path(directory).glob("*.deb"), directory], check=True)
        return load(Path(directory, "usr/lib/python3.11/test/test_concurrent_futures.py"))


cpython = load(sys.argv.pop(1)) if sys.argv[1:] and sys.argv[1].endswith(".py") else load_from_debian()
COLD = partial(fofoca.Executor, cpu=0.25, memory="128M")
WARM = partial(COLD, keep_warm="1m")


class TestCold(
    cpython.ExecutorMixin,
    cpython.ExecutorTest,
    cpython.ExecutorShutdownTest,
    cpython.WaitTests,
    cpython.AsCompletedTests,
    unittest.TestCase,
):
    executor_type = staticmethod(COLD)
    # The other tests of this class read private attributes or need a context of `multiprocessing`.
    test_map_chunksize = cpython.ProcessPoolExecutorTest.test_map_chunksize

    def setUp(self):
        if self._testMethodName in IMPORTS_STANDARD_POOL:
            self.skipTest("its script imports the executor from concurrent.futures")
        super().setUp()

    @unittest.skipUnless(importlib.util.find_spec("dask"), "Dask is not installed")
    def test_dask_compute(self):
        import dask

        total = dask.delayed(sum)([dask.delayed(pow)(2, n) for n in range(5)])
        assert dask.compute(total, scheduler=self.executor) == (31,)


class TestWarm(TestCold):
    executor_type = staticmethod(WARM)


class TestColdInitializer(cpython.InitializerMixin, unittest.TestCase):
    executor_type = staticmethod(COLD)


class TestWarmInitializer(TestColdInitializer):
    executor_type = staticmethod(WARM)


if __name__ == "__main__":
    unittest.main()
