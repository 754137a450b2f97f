"""Run batches that take longer than the time limit of one call, with state from an initializer."""

import time
from pathlib import Path

import fofoca

CALLS = Path("calls").resolve()


def connect():
    global seen
    seen = []


def work(number):
    time.sleep(3)
    seen.append(number)
    with CALLS.open("a") as file:
        print(number, file=file)
    return len(seen)


def chatter(number):
    print("call", number)
    time.sleep(600 if number == 2 else 0)
    return number


with fofoca.Executor(cpu=0.25, memory="128M", time="8s") as pool:
    counts = pool.with_options(initializer=connect).map(work, range(4), chunksize=4)
    limited = pool.map(chatter, range(4), chunksize=4, return_exceptions=True)
    counts = list(counts)
    values = [type(value).__name__ for value in limited]
print("calls in the same process:", counts)
print("order:", *CALLS.read_text().split())
print(values)

# Output:
# = calls in the same process: [1, 2, 3, 4]
# = order: 0 1 2 3
# = ['int', 'int', 'JobFailed', 'int']
