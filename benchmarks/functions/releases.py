"""Compare the executor of this checkout with that of a release, on small calls.

    python benchmarks/functions/releases.py [--release 6a51c106] [--rounds 3]

Requires a running lab from `fofoca lab up --nodes 2`, and Git. Both clients use the same agents and two workers. Their
rounds alternate, and each is a new process on n1 whose workers start before the clock.
"""

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

ROOT = Path(__file__).absolute().parents[2]
MAP_CALLS = 100_000
WARM_CALLS = 300
TITLES = ("Warm round trip (ms)", "Warm calls in parallel (ms each)", "Warm map (s)", "Cold map (s)")


def increment(number):
    return number + 1


def seconds(run, calls):
    start = time.perf_counter()
    assert list(run(range(calls))) == list(range(1, calls + 1))
    return time.perf_counter() - start


def run_client():
    import fofoca

    with fofoca.Executor(parallelism=2, keep_warm="5m") as pool:
        list(pool.map(time.sleep, [1.5, 1.5]))
        serial_s = seconds(lambda numbers: [pool.submit(increment, n).result() for n in numbers], WARM_CALLS)
        parallel_s = seconds(lambda numbers: [f.result() for f in pool.map_futures(increment, numbers)], WARM_CALLS)
        warm_s = seconds(lambda numbers: pool.map(increment, numbers), MAP_CALLS)
    with fofoca.Executor(parallelism=2) as pool:
        list(pool.map(increment, range(4)))
        cold_s = seconds(lambda numbers: pool.map(increment, numbers), MAP_CALLS)
    print(1000 * serial_s / WARM_CALLS, 1000 * parallel_s / WARM_CALLS, warm_s, cold_s)


def run(code):
    fofoca = Path(sys.executable).with_name("fofoca")
    client = ["env", f"PYTHONPATH={code}", sys.executable, Path(__file__).absolute(), "--client"]
    output = subprocess.run([fofoca, "lab", "exec", "n1", "--", *client], check=True, stdout=subprocess.PIPE).stdout
    return list(map(float, output.split()))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--release", default="6a51c106", help="the commit to compare with")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--client", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.client:
        run_client()
        return
    with tempfile.TemporaryDirectory() as released:
        archive = subprocess.check_output(["git", "-C", ROOT, "archive", options.release, "fofoca"])
        subprocess.run(["tar", "-x", "-C", released], input=archive, check=True)
        rounds = [(run(ROOT), run(released)) for _ in range(options.rounds)]
    for column, title in enumerate(TITLES):
        for side, name in enumerate(("this checkout", options.release)):
            values = [pair[side][column] for pair in rounds]
            print(f"{title}, {name}: {statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})")
    print(f"{os.cpu_count()} cores, load average {os.getloadavg()[0]:.1f}")


if __name__ == "__main__":
    main()
