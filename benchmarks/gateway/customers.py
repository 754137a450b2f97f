"""Measure what past customers cost a node: in the CPU time of a site's start, and in the agent's pauses and memory.

    python -m benchmarks.gateway.customers [--customers 10000] [--days 365] [--seconds 120] [--only starts|usage]

`starts` wakes and removes one site for each customer on a one-node lab. It compares the CPU time per site of the agent
and its containers for the first and for some further customers.

`usage` gives the ledger a row for each customer and day, and restarts the agent. Jobs then run under a budget for every
user, while health checks measure the pauses. The agent's CPU time during a check does not depend on other programs.

Requires root and LXC. The default size takes 10 to 20 minutes, 2 GiB of memory and 1 GiB of disk space.
"""

import argparse
import random
import sqlite3
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import msgspec

from benchmarks.queue import lab
from fofoca_cli.lab import layout
from scheduler.home.usage import DAY_S, UsageKey, UsageTotals

WARM_UP_SITES = 100
"""The sites before the first measurement. A new agent still imports modules and installs programs."""
MEASURED_SITES = 100
SETTLE_S = 2.0
CHECK_INTERVAL_S = 0.02
CHECKS_PER_JOB = 100
START_TIMEOUT_S = 300.0


def serve(client: lab.Client, customers: range) -> float:
    """Start and remove a site for each customer, and return the mean CPU time in milliseconds."""
    before_s = lab.agents_cpu_s(with_children=True)
    for number in customers:
        user = f"customer{number}"
        site = {"backend": f"b:u:{user}:1", "user": user, "application": "demo;port=8080"}
        response = client.call("POST", "/v1/sites?wait_s=30", site)
        assert response["phase"] == "awake", response
        client.call("DELETE", f"/v1/sites/{site['backend']}")
    time.sleep(SETTLE_S)
    return 1000 * (lab.agents_cpu_s(with_children=True) - before_s) / max(1, len(customers))


def measure_starts(customers: int) -> None:
    with lab.lab(1, 64, "lxc") as client:
        serve(client, range(WARM_UP_SITES))
        new_ms = serve(client, range(WARM_UP_SITES, WARM_UP_SITES + MEASURED_SITES))
        served = max(customers, WARM_UP_SITES + MEASURED_SITES)
        serve(client, range(WARM_UP_SITES + MEASURED_SITES, served))
        aged_ms = serve(client, range(served, served + MEASURED_SITES))
        (agent,) = lab.agents()
        mounts = len(Path(f"/proc/{agent.pid}/mounts").read_text().splitlines())
        print(f"CPU time per site: {new_ms:.1f} ms on a new node, and {aged_ms:.1f} ms after {served:,} customers.")
        print(f"The ratio is {aged_ms / new_ms:.2f}. The agent has {mounts} mounts and {_memory_mib()} MiB.")


def usage_rows(customers: int, days: int) -> Iterator[tuple[str, bytes]]:
    rng = random.Random(0)
    today = int(time.time() // DAY_S)
    for day in range(today - days + 1, today + 1):
        for number in range(customers):
            starts = rng.randint(1, 20)
            run_ms = rng.randrange(DAY_S * 1000)
            used = UsageTotals(starts, 0, run_ms, run_ms // 10, run_ms // 30, run_ms // 8, rng.randrange(run_ms + 1))
            yield UsageKey(day, "", f"customer{number}").encode(), msgspec.msgpack.encode(used)


def restart_with_usage(customers: int, days: int) -> lab.Client:
    subprocess.run([lab.command(), "lab", "kill", "n1"], check=True, stdout=subprocess.DEVNULL)
    with closing(sqlite3.connect(layout.data_directory() / "n1" / "ledger.db")) as ledger, ledger:
        # Rows with small numbers have no checksum.
        rows = ((number, *row) for number, row in enumerate(usage_rows(customers, days), start=1))
        ledger.executemany("INSERT INTO record (rowid, name, key, value) VALUES (?, 'usage', ?, ?)", rows)
    started_s = time.monotonic()
    subprocess.run([lab.command(), "lab", "start", "n1"], check=False, capture_output=True)  # It may stop waiting.
    while True:
        try:
            client = lab.Client()
            client.call("GET", "/v1/nodes")
        except OSError:
            if time.monotonic() - started_s > START_TIMEOUT_S:
                raise
            time.sleep(1)
        else:
            print(f"The agent started in {time.monotonic() - started_s:.0f} s.")
            return client


def measure_usage(customers: int, days: int, seconds: float) -> None:
    with lab.lab(1, 4, "lxc"):
        budget = [lab.command(), "settings", "set", "user/*", "minutes_max=cpu=1000000"]
        subprocess.run(budget, check=True, stdout=subprocess.DEVNULL)
        client = restart_with_usage(customers, days)
        job = lab.job(["true"], image="busybox")
        client.wait(client.submit(job))
        (agent,) = lab.agents()
        statistics = Path(f"/proc/{agent.pid}/schedstat")
        check = client.request("GET", "/health/live")
        pauses_ms = []
        end_s = time.monotonic() + seconds
        while time.monotonic() < end_s:
            if len(pauses_ms) % CHECKS_PER_JOB == 0:
                client.submit(job)
            before_ns = int(statistics.read_text().split()[0])
            sent_s = time.monotonic()
            client.exchange(check)
            used_ms = (int(statistics.read_text().split()[0]) - before_ns) / 1e6
            pauses_ms.append((used_ms, 1000 * (time.monotonic() - sent_s)))
            time.sleep(CHECK_INTERVAL_S)
        cpu_ms, real_ms = map(max, zip(*pauses_ms, strict=True))
        print(f"With {days} days of {customers:,} customers, the agent has {_memory_mib()} MiB.")
        print(f"The longest of {len(pauses_ms):,} health checks: {cpu_ms:.0f} ms of CPU, {real_ms:.0f} ms in total.")


def _memory_mib() -> int:
    (agent,) = lab.agents()
    return int(agent.memory_info().rss >> 20)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--customers", type=int, default=10_000)
    parser.add_argument("--days", type=int, default=365)
    parser.add_argument("--seconds", type=float, default=120.0)
    parser.add_argument("--only", choices=("starts", "usage"))
    arguments = parser.parse_args()
    if arguments.only != "usage":
        measure_starts(arguments.customers)
    if arguments.only != "starts":
        measure_usage(arguments.customers, arguments.days, arguments.seconds)


if __name__ == "__main__":
    main()
