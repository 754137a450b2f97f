"""Retry one call of a batch, which has left a directory behind."""

import os
from pathlib import Path

import fofoca

CALLS = Path(".calls").resolve()


def work(number):
    with CALLS.open("a") as file:
        print(number, file=file)
    found_leftover = os.path.exists(f"scratch{number}")
    os.makedirs(f"scratch{number}", exist_ok=True)
    if number == 1 and CALLS.read_text().split().count("1") == 1:
        raise ConnectionError("temporary")
    os.rmdir(f"scratch{number}")
    return number, found_leftover


with fofoca.Executor(cpu=0.25, memory="128M", retries=2) as pool:
    values = dict(pool.map(work, range(3), chunksize=3))
print("values:", list(values))
print("executions:", *sorted(CALLS.read_text().split()))
print("order:", *CALLS.read_text().split())
print("the retry found the failed call's files:", values[1])

# Changed in 0.10: A retry must start in a fresh directory, as it did in 0.8. That needs another attempt of the task,
# which begins after the batch's other calls.
# Output:
# = values: [0, 1, 2]
# = executions: 0 1 1 2
# - order: 0 1 1 2
# + order: 0 1 2 1
# - the retry found the failed call's files: True
# + the retry found the failed call's files: False
