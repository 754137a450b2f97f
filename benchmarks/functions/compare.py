"""Compare the function calls per second of `fofoca.Executor`, Dask and Parsl.

    unshare --net sh -c 'ip link set lo up; python benchmarks/functions/compare.py [CALLS_FOR_PEERS]'

Requires "dask[distributed]", parsl, and a running lab from `fofoca lab up --runtime process --ha`. Each system runs
two workers on this machine. `Executor.map` batches the calls and stores its queue and results on disk. The peers send
each call separately and store nothing. They listen only on the loopback interface, and Parsl's usage tracking is off.
The network namespace prevents Dask from using a public address to find its own.
"""

import logging
import operator
import os
import resource
import sys
import tempfile
import time
from functools import partial
from importlib.util import find_spec

import fofoca

MAP_CALLS = 100_000
SUBMIT_CALLS = 100
UPLOAD_MIB = 256


def increment(number):
    return number + 1


def seconds(run, calls):
    """Return the time for this number of calls, after a warm-up."""
    run(range(4))
    start = time.perf_counter()
    assert run(range(calls)) == list(range(1, calls + 1))
    return time.perf_counter() - start


def measure_upload():
    client = fofoca.Client()
    client.submit(["true"]).wait(check=True)
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    with tempfile.NamedTemporaryFile() as file:
        file.truncate(UPLOAD_MIB << 20)
        client.submit(["true"], upload=[file.name]).wait(check=True)
    growth = (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) / 1024
    print(f"Fofoca, upload of {UPLOAD_MIB} MiB: the client's peak memory grew by {growth:.0f} MiB", flush=True)


def measure_fofoca():
    with fofoca.Executor(cpu=1, parallelism=2) as pool:
        rate = MAP_CALLS / seconds(lambda numbers: list(pool.map(increment, numbers)), MAP_CALLS)
        print(f"Fofoca, map in batches: {rate:,.0f} calls/s", flush=True)
    start = time.perf_counter()
    with fofoca.Executor(cpu=1) as pool:  # A new executor has not measured the function yet.
        futures = [pool.submit(increment, number) for number in range(SUBMIT_CALLS)]
    assert [future.result() for future in futures] == list(range(1, SUBMIT_CALLS + 1))
    total = time.perf_counter() - start
    jobs = len({future.job.id for future in futures})
    print(f"Fofoca, {SUBMIT_CALLS} separate calls of submit: {total:.1f} s in {jobs} jobs (target: 5 s)", flush=True)
    return rate


def dask_rate(calls):
    from distributed import Client, LocalCluster

    options = {"n_workers": 2, "threads_per_worker": 1, "host": "127.0.0.1", "dashboard_address": None}
    with LocalCluster(**options, silence_logs=logging.CRITICAL) as cluster, Client(cluster) as client:
        return calls / seconds(lambda numbers: client.gather(client.map(increment, numbers, pure=False)), calls)


def parsl_rate(calls):
    import parsl
    from parsl.executors import HighThroughputExecutor

    os.environ["PATH"] = f"{os.path.dirname(sys.executable)}{os.pathsep}{os.environ['PATH']}"  # for Parsl's workers
    executor = HighThroughputExecutor(address="127.0.0.1", max_workers_per_node=2)
    with (
        tempfile.TemporaryDirectory() as directory,
        parsl.load(parsl.Config([executor], run_dir=directory, initialize_logging=False, usage_tracking=0)),
    ):
        # An app is sent with its code, which Parsl's dill 0.4.1 cannot serialize on Python 3.15.
        submit = partial(executor.submit, operator.add, {}, 1)
        return calls / seconds(lambda numbers: [future.result() for future in list(map(submit, numbers))], calls)


PEERS = (("Dask", "distributed", dask_rate), ("Parsl", "parsl", parsl_rate))


def main():
    calls = int(sys.argv[1]) if len(sys.argv) > 1 else 5_000
    measure_upload()
    ours = measure_fofoca()
    peers = []
    for name, package, measure in PEERS:
        if find_spec(package) is None:
            print(f"skipping {name}: the package {package} is not installed", file=sys.stderr)
            continue
        peers.append(measure(calls))
        print(f"{name}: {peers[-1]:,.0f} calls/s", flush=True)
    if peers:
        print(f"map is {ours / max(peers):.0f} times as fast as the faster peer (target: 10)")
    print(f"{os.cpu_count()} cores, load average {os.getloadavg()[0]:.1f}")


if __name__ == "__main__":
    main()
