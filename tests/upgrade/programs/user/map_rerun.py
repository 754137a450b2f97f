"""Fix the cause of a failed map, and repeat the failed work."""

from pathlib import Path

import fofoca

CALLS = Path(".calls").resolve()
FIXED = Path("fixed").resolve()


def work(number):
    with CALLS.open("a") as file:
        print(number, file=file)
    if number == 1 and not FIXED.exists():
        raise FileNotFoundError
    return number


with fofoca.Executor(cpu=0.25, memory="128M") as pool:
    results = pool.map(work, range(4), chunksize=2, return_exceptions=True)
    print(list(results))
    results.job.wait()
    FIXED.touch()
    print(list(pool.attach_map(results.job.rerun(failed=True))))
print("executions:", *sorted(CALLS.read_text().split()))

# Changed in 0.10: The rerun repeated a successful call, although the manual guaranteed to repeat only failed work.
# Output:
# = [0, FileNotFoundError(), 2, 3]
# = [0, 1, 2, 3]
# - executions: 0 0 1 1 2 3
# + executions: 0 1 1 2 3
