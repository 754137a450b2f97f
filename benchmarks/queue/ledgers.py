"""Compare submissions, starts and short tasks with local ledgers and with the highly available etcd ledger.

    python benchmarks/queue/ledgers.py [--jobs 1000] [--connections 32] [--json]

Three nodes share this machine's disk. The etcd measurements are taken in the same lab after `fofoca cluster enable-ha`,
so background load affects both equally.

- "lone" is one client that waits for each response. "several" is many connections, each with one request in flight.
  These jobs require a label that no node has.
- An array is "accepted" when the client has its ID.
- "start" is the time from submission to the first instruction of the process.
- "short tasks" is the throughput of an array of /bin/true.

The output also shows the disk's sync latency. An etcd commit needs a sync on two hosts.
"""

import argparse
import json
import os
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable

from lab import Client, command, job, lab, percentile
from single import time_process_start
from submissions import WAITING, measure_array, send

Row = dict[str, float]
ARRAY = 100_000
SHORT = 200
STARTS = 20


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, default=1000)
    parser.add_argument("--connections", type=int, default=32)
    parser.add_argument("--json", action="store_true", help="Print the results as one line of JSON.")
    options = parser.parse_args()
    os.environ["FOFOCA_LAB_HA"] = "0"  # The second measurement enables it.
    with lab(3, 16, "process") as client:
        rows = {"local": measure(client, options.jobs, options.connections)}
        subprocess.run([command(), "cluster", "enable-ha"], check=True, stdout=subprocess.DEVNULL)
        while not _is_protected():
            time.sleep(0.5)
        rows["protected"] = measure(client, options.jobs, options.connections)
    if options.json:
        print(json.dumps(rows))
        return
    print(f"load {os.getloadavg()[0]:.1f}; a sync takes {sync_ms():.1f} ms")
    for name in rows["protected"]:
        print(f"{name:28}" + "".join(f"{ledger} {row[name]:10,.1f}   " for ledger, row in rows.items()))


def _is_protected() -> bool:
    output = subprocess.run([command(), "cluster", "--json"], check=True, capture_output=True).stdout
    return bool(json.loads(output)["hosts_that_may_be_lost"])


def measure(client: Client, jobs: int, connections: int) -> Row:
    """Measure all metrics with the current ledger."""
    body = json.dumps(job(["/bin/true"], **WAITING)).encode()
    request = client.request("POST", "/v1/jobs", body)
    lone = [took_ms(lambda: client.exchange(request)) for _ in range(jobs // 10)]
    several_ms = took_ms(lambda: send(body, jobs, connections))
    starts = [time_process_start(client) for _ in range(STARTS)]
    array_ms = took_ms(lambda: client.wait(client.submit(job(["/bin/true"], array=f"0-{SHORT - 1}"))))
    return {
        "lone, ms": statistics.median(lone),
        "lone, p90 ms": percentile(lone, 0.9),
        "several, jobs/s": jobs / several_ms * 1000,
        f"array of {ARRAY:,} accepted, ms": measure_array(ARRAY, 3)["accepted_ms"],
        "start, ms": statistics.median(starts),
        "short tasks, 1/s": SHORT / array_ms * 1000,
    }


def took_ms(run: Callable[[], object]) -> float:
    begin = time.monotonic()
    run()
    return (time.monotonic() - begin) * 1000


def sync_ms() -> float:
    with tempfile.TemporaryFile() as file:

        def sync() -> None:
            file.write(bytes(2000))
            file.flush()
            os.fdatasync(file.fileno())

        return statistics.median(took_ms(sync) for _ in range(100))


if __name__ == "__main__":
    main()
