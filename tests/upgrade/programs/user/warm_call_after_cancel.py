"""Cancel a call on a warm worker that holds the large value of a finished call."""

import time
from concurrent.futures import wait
from pathlib import Path

import fofoca

CALLS = Path(".calls").resolve()
STARTED = Path("started").resolve()


def load():
    with CALLS.open("a") as file:
        print("load", file=file)
    return bytes(2 << 20)


def hang():
    STARTED.touch()
    time.sleep(600)


with fofoca.Executor(cpu=0.25, memory="128M", keep_warm=60, parallelism=1) as pool:
    loaded = pool.submit(load)
    wait([loaded])
    hanging = pool.submit(hang)
    while not STARTED.exists():
        time.sleep(0.1)
    print("cancelled:", hanging.cancel())
    print("next call:", pool.submit(abs, -1).result())
    print("size:", len(loaded.result()))
print("executions:", len(CALLS.read_text().split()))

# Changed in 0.10: A call that had succeeded ran again, and repeated its side effects.
# Output:
# = cancelled: True
# = next call: 1
# = size: 2097152
# - executions: 2
# + executions: 1
