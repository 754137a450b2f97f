"""Tests specific to the SQLite ledger: its lock, its schema, corruption, full disks and kill -9."""

import os
import signal
import sqlite3
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

import pytest
import trio

from node.ledger.protocol import LedgerClosed, LedgerCorrupt, LedgerError, LedgerFull, LedgerLocked
from node.ledger.sqlite.ledger import SqliteLedger
from node.ledger.sqlite.space_reserve import STEP_BYTES, SpaceReserve
from scheduler.model.actions import Put
from tests.waiting import fail_on_hang, until

WRITER = """
import sys, trio
from pathlib import Path
from node.ledger.sqlite.ledger import SqliteLedger
from node.ledger.sqlite.space_reserve import STEP_BYTES, SpaceReserve
from scheduler.model.actions import Put

async def caller(ledger, worker):
    for number in range(100_000):
        await ledger.commit([Put("done", f"{worker} {number}", b"x" * 200), Put("last", str(worker), b"%d" % number)])
        sys.stdout.write(f"{worker} {number}\\n")
        sys.stdout.flush()

async def main():
    ledger = await SqliteLedger.open(Path(sys.argv[1]))
    async with trio.open_nursery() as nursery:
        for worker in range(8):
            nursery.start_soon(caller, ledger, worker)

trio.run(main)
"""


@pytest.mark.parametrize("run_for_s", [0.02, 0.15, 0.4])
async def test_kill_9_loses_no_acknowledged_commit_and_tears_none(tmp_path: Path, run_for_s: float) -> None:
    path = tmp_path / "ledger.db"
    writer = subprocess.Popen([sys.executable, "-c", WRITER, str(path)], stdout=subprocess.PIPE)
    assert writer.stdout is not None
    acknowledged = [writer.stdout.readline()]
    time.sleep(run_for_s)
    writer.send_signal(signal.SIGKILL)
    acknowledged += writer.stdout.readlines()
    writer.wait()

    ledger = await SqliteLedger.open(path)
    content = await ledger.load()
    await ledger.close()
    lines = [line.split() for line in acknowledged if line.endswith(b"\n")]
    assert lines
    for worker, number in lines:
        assert f"{int(worker)} {int(number)}" in content["done"]
    for worker_key, last in content["last"].items():
        assert f"{worker_key} {int(last)}" in content["done"], "half a commit is there"


async def test_two_agents_never_share_a_ledger(tmp_path: Path) -> None:
    ledger = await SqliteLedger.open(tmp_path / "ledger.db")
    with pytest.raises(LedgerLocked, match=f"process {os.getpid()}"):
        await SqliteLedger.open(tmp_path / "ledger.db")
    await ledger.close()
    await (await SqliteLedger.open(tmp_path / "ledger.db")).close()


async def test_child_process_does_not_inherit_lock(tmp_path: Path) -> None:
    ledger = await SqliteLedger.open(tmp_path / "ledger.db")
    child = subprocess.Popen(["sleep", "30"], close_fds=False)
    try:
        await ledger.close()
        await (await SqliteLedger.open(tmp_path / "ledger.db")).close()
    finally:
        child.kill()
        child.wait()


async def test_failed_open_releases_lock(tmp_path: Path) -> None:
    path = tmp_path / "ledger.db"
    path.write_bytes(b"this is no database, it only looks like a file of some length" * 100)
    for _ in range(2):
        with pytest.raises(LedgerCorrupt, match=r"ledger\.db"):
            await SqliteLedger.open(path)


async def test_corruption_is_detected_on_open(tmp_path: Path) -> None:
    path = tmp_path / "ledger.db"
    ledger = await SqliteLedger.open(path)
    await ledger.commit([Put("t", str(key), b"v" * 1000) for key in range(200)])
    await ledger.close()
    content = bytearray(path.read_bytes())
    content[4096 * 8 : 4096 * 10] = b"\x55" * 8192
    path.write_bytes(content)
    with pytest.raises(LedgerCorrupt, match="restore a backup"):
        await SqliteLedger.open(path)


async def test_foreign_database_is_rejected_and_not_modified(tmp_path: Path) -> None:
    path = tmp_path / "ledger.db"
    with sqlite3.connect(path) as connection:
        connection.execute("CREATE TABLE mine (x)")
    connection.close()
    before = path.read_bytes()
    with pytest.raises(LedgerCorrupt, match="not a Fofoca ledger"):
        await SqliteLedger.open(path)
    assert path.read_bytes() == before


async def test_ledger_of_newer_version_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "ledger.db"
    await (await SqliteLedger.open(path)).close()
    connection = sqlite3.connect(path)
    connection.execute("PRAGMA user_version = 99")
    connection.close()
    with pytest.raises(LedgerCorrupt, match="version 99"):
        await SqliteLedger.open(path)


async def test_missing_directory_is_named_in_error(tmp_path: Path) -> None:
    with pytest.raises(LedgerError, match=r"nowhere/ledger\.db"):
        await SqliteLedger.open(tmp_path / "nowhere" / "ledger.db")


async def test_full_disk_fails_current_and_later_commits_but_preserves_earlier_ones(tmp_path: Path) -> None:
    path = tmp_path / "ledger.db"
    ledger = await SqliteLedger.open(path)
    await ledger.commit([Put("t", "1", b"kept")])
    assert ledger._connection is not None
    ledger._connection.execute("PRAGMA max_page_count = 10")
    with pytest.raises(LedgerFull, match="No space is left"):
        await ledger.commit([Put("t", "2", b"x" * 100_000)])
    with pytest.raises(LedgerClosed, match="No space is left"):
        await ledger.commit([Put("t", "3", b"small")])
    await ledger.close()
    ledger = await SqliteLedger.open(path)
    assert await ledger.load() == {"t": {"1": b"kept"}}
    await ledger.close()


async def test_database_is_locked_exclusively_and_has_no_wal_index_file(tmp_path: Path) -> None:
    """A full disk can kill a process that writes to a memory-mapped file."""
    ledger = await SqliteLedger.open(tmp_path / "ledger.db")
    await ledger.commit([Put("t", "1", b"a")])
    reader = sqlite3.connect(tmp_path / "ledger.db", timeout=0)
    with closing(reader), pytest.raises(sqlite3.OperationalError, match="locked"):
        reader.execute("SELECT value FROM record")
    assert {path.name for path in tmp_path.iterdir()} == {"ledger.db", "ledger.db-wal", "ledger.db.lock"}
    await ledger.close()


async def test_files_are_accessible_only_to_owner(tmp_path: Path) -> None:
    ledger = await SqliteLedger.open(tmp_path / "ledger.db")
    await ledger.commit([Put("t", "1", b"secret")])
    modes = {path.name: path.stat().st_mode & 0o077 for path in tmp_path.iterdir()}
    assert set(modes.values()) == {0}, modes
    await ledger.close()


async def test_concurrent_commits_are_grouped(tmp_path: Path) -> None:
    ledger = await SqliteLedger.open(tmp_path / "ledger.db")
    assert ledger._connection is not None
    commits: list[str] = []
    ledger._connection.set_trace_callback(lambda sql: commits.append(sql) if sql == "COMMIT" else None)
    async with trio.open_nursery() as nursery:
        for key in range(500):
            nursery.start_soon(ledger.commit, [Put("t", str(key), b"x")])
    assert len(commits) < 20
    await ledger.close()


async def test_full_disk_releases_space_reserve_and_then_commits_wait(tmp_path: Path) -> None:
    reserve = SpaceReserve(tmp_path / "spare", 2 * STEP_BYTES)
    assert reserve.refill()
    ledger = await SqliteLedger.open(tmp_path / "ledger.db", reserve=reserve)
    connection = ledger._open_connection()
    connection.execute("PRAGMA max_page_count = 1")
    outcome: list[str] = []

    async def commit() -> None:
        await ledger.commit([Put("t", "large", b"x" * 100_000)])
        outcome.append("durable")

    with fail_on_hang():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(commit)
            await until(lambda: reserve.waiting)
            assert not reserve.is_intact()
            assert (tmp_path / "spare").stat().st_size == 0
            assert outcome == []
            connection.execute("PRAGMA max_page_count = 1000000")
    assert outcome == ["durable"]
    assert not reserve.waiting
    assert reserve.refill()
    assert (await ledger.load())["t"]["large"] == b"x" * 100_000
    await ledger.close()


async def test_ledger_waiting_for_disk_space_can_be_closed(tmp_path: Path) -> None:
    reserve = SpaceReserve(tmp_path / "spare", 0)
    ledger = await SqliteLedger.open(tmp_path / "ledger.db", reserve=reserve)
    ledger._open_connection().execute("PRAGMA max_page_count = 1")
    with fail_on_hang():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(expect_ledger_full, ledger)
            await until(lambda: reserve.waiting)
            await ledger.close()


async def expect_ledger_full(ledger: SqliteLedger) -> None:
    with pytest.raises(LedgerFull):
        await ledger.commit([Put("t", "large", b"x" * 100_000)])


@pytest.mark.parametrize("name", ["ledger.db", "ledger.db-wal"])
@pytest.mark.parametrize("how", ["removed", "replaced", "modified"])
async def test_commit_fails_after_external_change_to_ledger_file(tmp_path: Path, name: str, how: str) -> None:
    ledger = await SqliteLedger.open(tmp_path / "ledger.db")
    for number in range(3):
        await ledger.commit([Put("jobs", str(number), b"x")])
    file = tmp_path / name
    copy = tmp_path / "copy"
    copy.write_bytes(file.read_bytes())
    match how:
        case "removed":
            file.unlink()
        case "replaced":
            copy.replace(file)
        case _:
            file.write_bytes(copy.read_bytes())
    with pytest.raises(LedgerError, match=f"{name} was {how} while the agent was running"):
        await ledger.commit([Put("jobs", "4", b"x")])
    await ledger.close()
