"""Group a Dask bag on one warm worker, which has the whole shuffle directory, and with the task shuffle on two."""

import dask.bag

import fofoca

for workers, method in ((1, "disk"), (2, "tasks")):
    groups = dask.bag.from_sequence(range(100), npartitions=4).groupby(lambda number: number % 3, shuffle=method)
    with fofoca.Executor(cpu=0.25, memory="256M", keep_warm=60, parallelism=workers) as pool:
        print(method, sorted(groups.map(lambda group: len(group[1])).compute(scheduler=pool)))

# Output:
# = disk [33, 33, 34]
# = tasks [33, 33, 34]
