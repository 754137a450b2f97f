"""Measure a highly available cluster with years of job history, beside one without any.

    python benchmarks/queue/aged.py [--jobs 500000 5000000] [--pending 10000] [--complete 500000]

All jobs have the same home node, as on a site with one login node. synthetic_archive.py generates the archived jobs,
which are installed while the agents are stopped. The aged clusters also run the recent jobs that a ledger holds on
average at that rate of submission.

"show" and "sacct" are the API requests of `job show` for an old job and of sacct for one user and an old day, on a node
without a copy. "start" lasts from the start of the home's agent until it has accepted a job. "failover" lasts from the
failure of its host until another node has cancelled a job. The export reads the same share of each archive,
which is nearly all of the `--complete` jobs in the larger one.
"""

import argparse
import sqlite3
import statistics
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil
import synthetic_archive
from goals import Goal, show
from lab import Client, agents, agents_cpu_s, command, job, lab

from cluster.history import Segment
from fofoca_cli.lab import layout, state
from node.history.catalogue import SEGMENTS
from node.security import keys
from node.security.tokens import Role, Tokens
from node.store.cache_file import write_records
from scheduler.model.job_id import make_job_id, split_job_id

TIMEOUT_S = 900.0
WAITING = job(["/bin/true"], constraints=["absent"])
RECENT_JOBS = 800
DAY_S = 86_400
ROUNDS = 51
NUMBER = 1
LIKE_EMPTY = ("start s", "start CPU s", "failover s", "home MiB", "other MiB", "etcd database MiB")
LIKE_SMALLER = ("show s", "show CPU s", "sacct s", "sacct CPU s", "export MiB")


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
    except OSError, AssertionError:
        return False
    return True


def median_s(call: Callable[[], object], rounds: int) -> float:
    return statistics.median(seconds_until(lambda: call() is not None) for _ in range(rounds))


def data_directories() -> list[Path]:
    lab_state = state.load()
    assert lab_state is not None
    return [Path(node.data) for node in lab_state.nodes]


def install(source: Path, segments: Sequence[Segment]) -> None:
    """Give the first two nodes the segments, and make the first one continue after their IDs."""
    for name in ("n1", "n2"):
        fofoca("lab", "kill", name)
    records = [SEGMENTS.successor(segment.digest, None, segment, time.time()) for segment in segments]
    for data in data_directories()[:2]:
        (data / "history").symlink_to(source)
        write_records(data / "objects.db", {record.key: record for record in records})
    with closing(sqlite3.connect(data_directories()[0] / "ledger.db")) as database, database:
        database.execute("DELETE FROM record WHERE name = 'meta' AND key = 'sequence'")
        sequence = b"%d" % split_job_id(segments[-1].last_id)[0]
        # A row with a small rowid has no checksum.
        database.execute("INSERT INTO record (rowid, name, key, value) VALUES (1, 'meta', 'sequence', ?)", (sequence,))
    for name in ("n1", "n2"):
        fofoca("lab", "start", name, check=False)
    seconds_until(lambda: responds(2, "GET", f"/v1/jobs/{segments[0].first_id}"))
    Client().call("POST", "/v1/jobs", [job(["/bin/true"])] * RECENT_JOBS)
    seconds_until(lambda: not Client().call("GET", "/v1/jobs?state=pending,running&limit=1"))


def measure_reads(segments: Sequence[Segment], token: str) -> dict[str, float]:
    start_unix_s = int(segments[0].first_submitted_unix_s)
    day = f"active_since={start_unix_s + DAY_S}&until={start_unix_s + 2 * DAY_S}"
    sacct = f"/v1/jobs?{day}&tasks=all&whole=1"
    client = Client(2, token)
    jobs = client.call("GET", sacct)
    row = {"sacct jobs": len(jobs), "bytes per job": segments[0].size_bytes / segments[0].jobs}
    for name, path in (("show", f"/v1/jobs/{jobs[0]['id']}"), ("sacct", sacct)):
        cpu_s = agents_cpu_s()
        row[f"{name} s"] = median_s(partial(client.call, "GET", path), ROUNDS)
        row[f"{name} CPU s"] = (agents_cpu_s() - cpu_s) / ROUNDS
    return row


def measure_export(segments: Sequence[Segment], jobs: int) -> dict[str, float]:
    last_unix_s = segments[0].first_submitted_unix_s + jobs * synthetic_archive.INTERVAL_S
    arguments = ["job", "history", "--last", time.strftime("%Y-%m-%d", time.gmtime(last_unix_s))]
    home = agents()[0]
    row = {"export MiB": 0.0, "home MiB during export": 0.0}
    began_s = time.monotonic()
    with psutil.Popen([command(), *arguments], stdout=subprocess.PIPE) as process:
        for count, _ in enumerate(process.stdout):
            row["exported jobs"] = count
            if count % 1000 == 0:
                for name, measured in (("export MiB", process), ("home MiB during export", home)):
                    row[name] = max(row[name], measured.memory_info().rss >> 20)
    return row | {"export s": time.monotonic() - began_s}


def measure(source: Path, segments: Sequence[Segment], pending: int, exported: int) -> dict[str, float]:
    with lab(3, 4, "process", "--no-ha"):
        if segments:
            install(source, segments)
        seconds_until(lambda: fofoca("cluster", "enable-ha", check=False))
        signer = Tokens(keys.read_keys(layout.key_path()).primary)
        users = range(synthetic_archive.USERS)
        tokens = [signer.create(f"user{number}", Role.USER, time.time(), DAY_S) for number in users]
        for token in tokens:
            Client(0, token).call("POST", "/v1/jobs", [WAITING] * (pending // len(tokens)))
        waiting = Client().submit(WAITING)
        seconds_until(lambda: agents()[0].cpu_percent(2.0) < 10)
        row = measure_reads(segments, tokens[0]) if segments else {}
        row["home MiB"] = agents()[0].memory_info().rss >> 20
        row["other MiB"] = agents()[2].memory_info().rss >> 20
        database = data_directories()[2] / "etcd/data/member/snap/db"
        row["etcd database MiB"] = database.stat().st_blocks * 512 / (1 << 20)
        if segments:
            row |= measure_export(segments, exported)
        fofoca("lab", "kill", "n1")
        row["start s"] = seconds_until(lambda: fofoca("lab", "start", "n1", check=False) or True)
        row["start s"] += seconds_until(lambda: responds(0, "POST", "/v1/jobs", WAITING))
        row["start CPU s"] = sum(agents()[0].cpu_times()[:2])
        fofoca("lab", "kill", "n1", "--host")
        row["failover s"] = seconds_until(lambda: responds(1, "DELETE", f"/v1/jobs/{waiting}"))
        return row


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, nargs=2, default=[500_000, 5_000_000], help="Sizes of the two archives.")
    parser.add_argument("--pending", type=int, default=10_000, help="Pending jobs.")
    parser.add_argument("--complete", type=int, default=500_000, help="Archived jobs that are generated one by one.")
    options = parser.parse_args()
    rows = []
    with TemporaryDirectory(prefix="fofoca-archive-") as directory:
        source = Path(directory)
        start_unix_s = time.time() - (max(options.jobs) + synthetic_archive.SEGMENT_JOBS) * synthetic_archive.INTERVAL_S
        generated = synthetic_archive.generate(source, max(options.jobs), options.complete, NUMBER, start_unix_s)
        for jobs in (0, *options.jobs):
            segments = [segment for segment in generated if segment.first_id <= make_job_id(jobs, NUMBER)]
            selected = source / str(jobs)
            selected.mkdir()
            for segment in segments:
                (selected / segment.digest).hardlink_to(source / segment.digest)
            # The export ends with a whole day, and must not reach the jobs that cannot be decoded.
            exported = (options.complete - int(2 * DAY_S / synthetic_archive.INTERVAL_S)) * jobs // max(options.jobs)
            rows.append(measure(selected, segments, options.pending, exported))
            print(f"{jobs:,} jobs:", ", ".join(f"{name} {value:.4g}" for name, value in rows[-1].items()), flush=True)
    empty, small, large = rows
    show(Goal(name, max(small[name], large[name]), 1.3 * empty[name], "1.3 times no history") for name in LIKE_EMPTY)
    show(Goal(name, large[name], 1.5 * small[name], "1.5 times the smaller archive") for name in LIKE_SMALLER)
    show([Goal("bytes per job and copy", large["bytes per job"], 500, "the target")])


if __name__ == "__main__":
    main()
