"""Compare warm workers and cached environments with Dask.

    fofoca lab exec n1 -- python benchmarks/functions/warm.py

Requires "dask[distributed]", scikit-learn and pandas, and a running lab with containers. The lab needs a Python image
and a package index with these packages (see docs/operations/install.md). Set FOFOCA_API and FOFOCA_TOKEN to measure a
remote user. Each system runs two single-threaded workers with its default settings, and their rounds alternate. Dask
listens only on the loopback interface and has no dashboard. The lab's network namespace prevents it from using a
public address to find its own.
"""

import logging
import os
import statistics
import time
from functools import partial

import joblib
from distributed import Client, LocalCluster
from sklearn.datasets import load_digits
from sklearn.model_selection import GridSearchCV
from sklearn.svm import SVC

import fofoca
import fofoca.joblib

OPTIONS = {"pip": ["scikit-learn", "pandas"], "memory": "512M", "parallelism": 2}
ROUNDS = 5
CALLS = 100


def increment(number):
    return number + 1


def seconds(function):
    start = time.perf_counter()
    function()
    return time.perf_counter() - start


def round_trip(submit):
    return statistics.median(seconds(lambda: submit(increment, 1).result()) for _ in range(CALLS))


def grid_search(backend):
    search = GridSearchCV(SVC(), {"C": [0.1, 1, 10, 100], "gamma": [1e-4, 1e-3, 1e-2]}, n_jobs=-1, refit=False)
    with joblib.parallel_config(backend=backend):
        elapsed = seconds(lambda: search.fit(*load_digits(return_X_y=True)))
    assert search.best_score_ > 0.95
    return elapsed


def compare(title, unit, scale, ours, theirs):
    first, *rest = [(ours() * scale, theirs() * scale) for _ in range(ROUNDS + 1)]
    for name, start, values in zip(("Fofoca", "Dask"), first, zip(*rest, strict=True), strict=True):
        spread = f"{min(values):.1f} to {max(values):.1f}, first round {start:.1f}"
        print(f"{title}, {name}: {statistics.median(values):.1f} {unit} ({spread})", flush=True)


def first_result():
    with fofoca.Executor(**OPTIONS) as pool:
        pool.submit(increment, 1).result()


def main():
    print(f"First result of the first executor: {seconds(first_result):.1f} s", flush=True)
    print(f"First result of a later executor: {statistics.median(seconds(first_result) for _ in range(ROUNDS)):.1f} s")
    options = {"n_workers": 2, "threads_per_worker": 1, "host": "127.0.0.1", "dashboard_address": None}
    with LocalCluster(**options, silence_logs=logging.CRITICAL) as cluster, Client(cluster) as client:
        with fofoca.Executor(**OPTIONS, keep_warm="5m") as pool:
            dask = partial(client.submit, pure=False)
            compare("Round trip", "ms", 1000, lambda: round_trip(pool.submit), lambda: round_trip(dask))
        backend = fofoca.joblib.FofocaBackend(**OPTIONS, keep_warm="5m")
        compare("Grid search", "s", 1, lambda: grid_search(backend), lambda: grid_search("dask"))
    print(f"{os.cpu_count()} cores, load average {os.getloadavg()[0]:.1f}")


if __name__ == "__main__":
    main()
