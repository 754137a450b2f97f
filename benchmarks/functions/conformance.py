"""Run the applicable executor tests of CPython against `fofoca.Executor`, and check `dask.compute`.

    python benchmarks/functions/conformance.py PATH/test_concurrent_futures.py [unittest options]

Requires Dask and a running lab from `fofoca lab up --runtime process`. The file is Python 3.11's, for example from
Debian's libpython3.11-testsuite. Some of its tests assume that a call starts within a second, so use an idle machine.
"""

import importlib.util
import sys
import unittest

import cloudpickle
import dask

import fofoca

NOT_APPLICABLE = {
    "test_interpreter_shutdown": "jobs outlive the client, and their output goes to their logs",
    "test_hang_gh83386": "jobs outlive the client, and their output goes to their logs",
    "test_submit_after_interpreter_shutdown": "submitting from an atexit handler works",
    "test_max_workers_negative": "there is no max_workers",
}


def new_executor(max_workers=5):
    return fofoca.Executor(cpu=0.25, memory="128M", parallelism=max_workers)


def load(path):
    spec = importlib.util.spec_from_file_location("cpython_tests", path)
    module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    cloudpickle.register_pickle_by_value(module)
    return module


cpython = load(sys.argv.pop(1))


class TestCPython(
    cpython.ExecutorMixin,
    cpython.ExecutorTest,
    cpython.ExecutorShutdownTest,
    cpython.WaitTests,
    cpython.AsCompletedTests,
    unittest.TestCase,
):
    executor_type = staticmethod(new_executor)

    def setUp(self):
        if reason := NOT_APPLICABLE.get(self._testMethodName):
            self.skipTest(reason)
        super().setUp()

    def test_dask_compute(self):
        total = dask.delayed(sum)([dask.delayed(pow)(2, n) for n in range(5)])
        assert dask.compute(total, scheduler=self.executor) == (31,)


if __name__ == "__main__":
    unittest.main()
