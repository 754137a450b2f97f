"""Compare the round trip of a warm call that has a new argument with Dask's.

    fofoca lab up --nodes 3 && fofoca cluster enable-ha
    fofoca lab exec n1 -- python benchmarks/functions/arguments.py

Requires "dask[distributed]". Set FOFOCA_API and FOFOCA_TOKEN to measure a remote user. Each system has one worker with
its default settings, and their calls alternate. Fofoca's worker is on another node than the one that the client
connects to. Dask listens only on the loopback interface and has no dashboard. The lab's network namespace prevents it
from using a public address to find its own.
"""

import logging
import os
import statistics
import time
import warnings
from functools import partial

from distributed import Client, LocalCluster

import fofoca

CALLS_BY_KIB = {1: 41, 200: 41, 4 << 10: 21, 64 << 10: 7}


def round_trip_ms(submit, argument):
    start = time.perf_counter()
    assert submit(len, argument).result() == len(argument)
    return (time.perf_counter() - start) * 1000


def compare(systems, size_kib, calls):
    filler = os.urandom((size_kib << 10) - 16)
    samples = {name: [] for name in systems}
    for _ in range(calls + 1):
        for name, submit in systems.items():
            samples[name].append(round_trip_ms(submit, os.urandom(16) + filler))
    for name, (_, *values) in samples.items():
        spread = f"{min(values):.1f} to {max(values):.1f}"
        print(f"{size_kib} KiB, {name}: {statistics.median(values):.1f} ms ({spread})", flush=True)


def main():
    warnings.filterwarnings("ignore", "Sending large graph")
    options = {"n_workers": 1, "threads_per_worker": 1, "host": "127.0.0.1", "dashboard_address": None}
    with (
        LocalCluster(**options, silence_logs=logging.CRITICAL) as cluster,
        Client(cluster) as client,
        fofoca.Executor(parallelism=1, keep_warm="5m", constraint=["node=n2"]) as pool,
    ):
        for size_kib, calls in CALLS_BY_KIB.items():
            compare({"Fofoca": pool.submit, "Dask": partial(client.submit, pure=False)}, size_kib, calls)
    print(f"{os.cpu_count()} cores, load average {os.getloadavg()[0]:.1f}")


if __name__ == "__main__":
    main()
