"""Resume a call from its checkpoint, and pass a file between calls through the synchronized directory."""

from pathlib import Path

import fofoca


def train():
    with open("steps", "a") as file:
        print("step", file=file)
    steps = len(Path("steps").read_text().split())
    if steps < 3:
        raise ConnectionError
    return steps


with fofoca.Executor(cpu=0.25, memory="128M", sync=True) as pool:
    pool.submit(Path("model").write_text, "weights").result()
    print(Path("model").read_text(), pool.submit(Path("model").read_text).result())
with fofoca.Executor(cpu=0.25, memory="128M", artifacts=["steps"], retries=2, resume=True) as pool:
    future = pool.submit(train)
    print("steps:", future.result(), "attempts:", future.job.tasks()[0].raw["attempt"])

# Output:
# = weights weights
# = steps: 3 attempts: 3
