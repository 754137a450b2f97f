"""Count the executions of a batch in which two calls fail, one of them permanently."""

from collections import Counter
from pathlib import Path

import fofoca

CALLS = Path(".calls").resolve()


def work(name):
    with CALLS.open("a") as file:
        print(name, file=file)
    if name == "broken" or (name == "flaky" and CALLS.read_text().count(name) == 1):
        raise ValueError(name)
    return name


with fofoca.Executor(cpu=0.25, memory="128M", retries=2) as pool:
    results = pool.map(work, ["first", "broken", "flaky", "last"], chunksize=4, return_exceptions=True)
    print(list(results))
    print(results.job.wait().state)
print(sorted(Counter(CALLS.read_text().split()).items()))

# Output:
# = ['first', ValueError('broken'), 'flaky', 'last']
# = failed
# = [('broken', 3), ('first', 1), ('flaky', 2), ('last', 1)]
