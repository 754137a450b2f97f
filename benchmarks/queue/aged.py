"""Measure a highly available cluster that has aged, beside one with a tenth of its jobs and users.

    python benchmarks/queue/aged.py [--users 100 1000] [--tasks 1000] [--pending 100]

Each user has one finished array of `--tasks` tasks, and `--pending` jobs that wait. All jobs have the same home node,
as on a site with one login node. Running a million tasks would take too long, so the script writes their results into
the home's ledger while the agent is stopped, and enables high availability afterwards.

"squeue" and "sacct" are the API requests of these commands, for one user. "start" lasts from the start of the home's
agent until it has accepted a job. "failover" lasts from the failure of its host until another node has cancelled a job.
"""

from __future__ import annotations

import argparse
import sqlite3
import statistics
import subprocess
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import msgspec
import psutil
from goals import Goal, show
from lab import Client, agents, command, job, lab

from node.base.security import keys
from node.base.security.tokens import Role, Tokens
from node.lab import layout, state
from scheduler.core.records import TASKS
from scheduler.model.job import State
from scheduler.model.task import Result, TaskRecord

TIMEOUT_S = 900.0
WAITING = job(["/bin/true"], constraints=["absent"])
TIMES = ("submission", "squeue", "sacct", "start", "failover")


def fofoca(*arguments: str, check: bool = True) -> bool:
    return subprocess.run([command(), *arguments], check=check, capture_output=not check, stdout=None).returncode == 0


def seconds_until(succeeds: Callable[[], bool]) -> float:
    began_s = time.monotonic()
    while not succeeds():
        if time.monotonic() - began_s > TIMEOUT_S:
            raise SystemExit(f"The cluster did not respond within {TIMEOUT_S:g} s.")
        time.sleep(0.2)
    return time.monotonic() - began_s


def responds(node: int, method: str, path: str, body: object = None) -> bool:
    try:
        Client(node).call(method, path, body)
    except (OSError, AssertionError):
        return False
    return True


def median_s(call: Callable[[], object], rounds: int = 21) -> float:
    return statistics.median(seconds_until(lambda: call() is not None) for _ in range(rounds))


def write_results(arrays: list[int], tasks: int) -> None:
    lab_state, now = state.load(), time.time()
    assert lab_state is not None

    def row(index: int) -> bytes:
        result = Result(0, memory_peak_bytes=index << 12, cpu_ns=index, started_unix_s=now - index, ended_unix_s=now)
        return msgspec.msgpack.encode(TaskRecord(State.SUCCEEDED, 1, "n2", result=result, tries=1))

    values = [row(index) for index in range(tasks)]
    rows = ((TASKS, f"{id_}.{index}", value) for id_ in arrays for index, value in enumerate(values))
    with closing(sqlite3.connect(Path(lab_state.nodes[0].data) / "ledger.db")) as database, database:
        # A row with a small rowid has no checksum.
        database.executemany("INSERT INTO record (rowid, name, key, value) VALUES (?, ?, ?, ?)",
                             ((number, *each) for number, each in enumerate(rows, 1)))  # fmt: skip


def age(users: int, tasks: int, pending: int) -> str:
    """Fill the lab with the jobs of its users, and return the token of one of them."""
    signer = Tokens(keys.read_keys(layout.key_path()).primary)
    tokens = [signer.create(f"user{number}", Role.USER, time.time(), 86_400) for number in range(users)]
    arrays = [Client(0, token).submit({**WAITING, "array": f"0-{tasks - 1}"}) for token in tokens]
    fofoca("lab", "kill", "n1")
    write_results(arrays, tasks)
    fofoca("lab", "start", "n1", check=False)
    seconds_until(lambda: responds(0, "GET", f"/v1/jobs/{arrays[0]}?count=0"))
    seconds_until(lambda: fofoca("cluster", "enable-ha", check=False))
    for token in tokens:
        Client(0, token).call("POST", "/v1/jobs", [WAITING] * pending)
    seconds_until(lambda: agents()[0].cpu_percent(2.0) < 10)  # The home empties its former ledger.
    return tokens[0]


def measure(users: int, tasks: int, pending: int) -> dict[str, float]:
    with lab(3, 4, "process", "--no-ha"):
        token = age(users, tasks, pending)
        home, other, since = Client(0, token), Client(1, token), int(time.time() - 86_400)
        row = {
            "squeue": median_s(lambda: other.call("GET", "/v1/jobs?state=pending,running&tasks=live&whole=1")),
            "sacct": median_s(lambda: other.call("GET", f"/v1/jobs?active_since={since}&tasks=all&whole=1")),
            "submission": median_s(lambda: home.submit(WAITING)),
        }
        waiting, memory = home.submit(WAITING), [each.memory_info().rss >> 20 for each in agents()]
        members = (each for each in psutil.process_iter(["name", "cmdline"]) if each.info["name"] == "etcd")
        own = [each for each in members if str(layout.data_directory()) in " ".join(each.info["cmdline"])]
        row |= {"home MiB": memory[0], "other MiB": memory[-1]}
        row["etcd MiB"] = max(each.memory_info().rss >> 20 for each in own)
        fofoca("lab", "kill", "n1")
        row["start"] = seconds_until(lambda: fofoca("lab", "start", "n1", check=False) or True)
        row["start"] += seconds_until(lambda: responds(0, "POST", "/v1/jobs", WAITING))
        fofoca("lab", "kill", "n1", "--host")
        row["failover"] = seconds_until(lambda: responds(1, "DELETE", f"/v1/jobs/{waiting}"))
        return row


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--users", type=int, nargs="+", default=[100, 1000])
    parser.add_argument("--tasks", type=int, default=1000, help="Finished tasks of each user.")
    parser.add_argument("--pending", type=int, default=100, help="Pending jobs of each user.")
    options, rows = parser.parse_args(), []
    for users in options.users:
        rows.append(measure(users, options.tasks, options.pending))
        print(f"{users} users:", ", ".join(f"{name} {value:.4g}" for name, value in rows[-1].items()), flush=True)
    show(Goal(f"{name}, s", rows[-1][name], 2 * rows[0][name], "twice the first cluster") for name in TIMES)


if __name__ == "__main__":
    main()
