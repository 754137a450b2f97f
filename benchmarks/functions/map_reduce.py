"""Compare a map-reduce over 40 intermediate arrays of 100 MiB with Dask, and repeat it while a host fails.

    python benchmarks/functions/map_reduce.py [--arrays 40] [--rounds 3] [--cold]

Requires root, NumPy, "dask[distributed]", 12 GiB of free memory and a running lab from
`fofoca lab up --nodes 3 --ha --cpu 1 --memory 4G`. Each run is a new client process on n1, whose peak memory is
reported. Each system has three single-threaded workers, which are started before the clock. Dask listens only on the
loopback interface of n1, and has no dashboard.

"variance" reads each array twice, and the second pass needs the mean of all arrays. "sum" adds the arrays in a tree, so
they have to move between the workers. The last run powers off n3 between the passes, and the script then starts it.
"""

import argparse
import logging
import os
import resource
import statistics
import subprocess
import sys
import time
from functools import partial
from pathlib import Path

import numpy

ELEMENTS = (100 << 20) // 8
WORKERS = 3
FAN_IN = 4


def generate(seed):
    return numpy.random.default_rng(seed).random(ELEMENTS)


def squared_deviation(array, mean):
    return float(numpy.square(array - mean).mean())


def add(*arrays):
    return sum(arrays[1:], arrays[0])


def variance(submit, count, halfway=lambda: None):
    arrays = [submit(generate, seed) for seed in range(count)]
    mean = submit(statistics.fmean, [submit(numpy.mean, array) for array in arrays])
    mean.result()
    halfway()
    value = submit(statistics.fmean, [submit(squared_deviation, array, mean) for array in arrays]).result()
    assert abs(value - 1 / 12) < 1e-3
    return value


def tree_sum(submit, count):
    arrays = [submit(generate, seed) for seed in range(count)]
    while len(arrays) > 1:
        arrays = [submit(add, *arrays[start : start + FAN_IN]) for start in range(0, len(arrays), FAN_IN)]
    value = float(submit(numpy.mean, arrays.pop()).result())
    assert abs(value - count / 2) < 1e-2
    return value


def power_off():
    print("halfway", flush=True)
    input()


WORKLOADS = {"variance": variance, "sum": tree_sum, "failure": partial(variance, halfway=power_off)}


def measure(submit, workload, count):
    for future in [submit(lambda: (numpy.zeros(1), time.sleep(2))) for _ in range(WORKERS)]:
        future.result()
    start = time.perf_counter()
    value = WORKLOADS[workload](submit, count)
    return time.perf_counter() - start, value


def run_client(system, workload, count):
    if system == "dask":
        from distributed import Client, LocalCluster

        options = {"n_workers": WORKERS, "threads_per_worker": 1, "host": "127.0.0.1", "dashboard_address": None}
        with LocalCluster(**options, silence_logs=logging.CRITICAL) as cluster, Client(cluster) as client:
            seconds, value = measure(partial(client.submit, pure=False), workload, count)
    else:
        import fofoca

        keep_warm = "5m" if system == "warm" else None
        with fofoca.Executor(cpu=1, memory="3G", parallelism=WORKERS, keep_warm=keep_warm) as pool:
            seconds, value = measure(pool.submit, workload, count)
    print(seconds, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> 10, value)


def run(system, workload, count):
    """Return the seconds, the client's peak memory in MiB, and the computed value."""
    fofoca = Path(sys.executable).with_name("fofoca")
    arguments = ["--arrays", str(count), "--client", system, workload]
    command = [fofoca, "lab", "exec", "n1", "--", sys.executable, Path(__file__).absolute(), *arguments]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as client:
        line = client.stdout.readline()
        if line.startswith("halfway"):
            subprocess.run([fofoca, "lab", "kill", "--host", "n3"], check=True)
            line, _ = client.communicate("\n")
            subprocess.run([fofoca, "lab", "start", "n3"], check=False)
    if client.returncode:
        sys.exit(f"The run of {workload} on {system} has failed.")
    return tuple(map(float, line.split()))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--arrays", type=int, default=40)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--cold", action="store_true", help="also run each call as a job, which stores its result")
    parser.add_argument("--client", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.client:
        run_client(*options.client, options.arrays)
        return
    systems = ["warm", "cold"] if options.cold else ["warm"]
    values = {}
    for workload in ("variance", "sum"):
        names = [*systems, "dask"]
        rounds = [[run(name, workload, options.arrays) for name in names] for _ in range(options.rounds)]
        for name, runs in zip(names, zip(*rounds, strict=True), strict=True):
            seconds, memory_mib, computed = zip(*runs, strict=True)
            assert {values.setdefault(workload, computed[0])} == set(computed)
            spread = f"{min(seconds):.1f} to {max(seconds):.1f}"
            print(f"{workload}, {name}: {statistics.median(seconds):.1f} s ({spread}), client {max(memory_mib):g} MiB")
    for name in systems:
        seconds, memory_mib, value = run(name, "failure", options.arrays)
        assert value == values["variance"]
        print(f"variance with a lost host, {name}: {seconds:.1f} s, client {memory_mib:g} MiB")
    print(f"{os.cpu_count()} cores, load average {os.getloadavg()[0]:.1f}")


if __name__ == "__main__":
    main()
