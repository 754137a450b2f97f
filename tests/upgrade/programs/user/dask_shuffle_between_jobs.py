"""Group a Dask bag with the disk shuffle, in jobs that each have their own temporary directory."""

import dask.bag

import fofoca

groups = dask.bag.from_sequence(range(100), npartitions=1).groupby(lambda number: number % 3, shuffle="disk")
rows = groups.map(lambda group: len(group[1]))
print("local rows:", sum(rows.compute(scheduler="sync")))
with fofoca.Executor(cpu=0.25, memory="256M", time="5m") as pool:
    try:
        print("rows:", sum(rows.compute(scheduler=pool)))
    except RuntimeError as error:
        print("the error names the setting:", "dataframe.shuffle.method" in str(error))

# Changed in 0.10: The shuffle silently lost rows.
# Output:
# = local rows: 100
# - rows: 0
# + the error names the setting: True
