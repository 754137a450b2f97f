"""Pass stored and large values between calls, and repeat a failed branch."""

from pathlib import Path

import fofoca

CALLS = Path("calls").resolve()
FIXED = Path("fixed").resolve()


def step(name, data, factor=1):
    with CALLS.open("a") as file:
        print(name, file=file)
    if name == "clean" and not FIXED.exists():
        raise KeyError(name)
    return data * factor


with fofoca.Executor(cpu=0.25, memory="128M", time="5m") as pool:
    loaded = pool.submit(step, "load", pool.put(b"ab"), 1 << 20)
    cleaned = pool.submit(step, "clean", loaded)
    size = pool.submit(len, cleaned)
    print(repr(cleaned.exception()), type(size.exception()).__name__)
    FIXED.touch()
    print(pool.rerun(size).result())
print("order:", *CALLS.read_text().split())

# Output:
# = KeyError('clean') DependencyFailed
# = 2097152
# = order: load clean clean
