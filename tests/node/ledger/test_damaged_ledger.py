"""Tests for ledger files that were damaged, lost or replaced. Either the damage is detected or no data is missing."""

import random
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from node.ledger.origin import read_origin
from node.ledger.protocol import Content, LedgerCorrupt
from node.ledger.sqlite.ledger import SqliteLedger
from scheduler.model.actions import Delete, Put
from tests.node.ledger.ledger_files import content_of, overwrite

COMMITS = 40


class KilledLedger:
    """The files of a ledger whose agent was killed, and the ledger's content at that time."""

    def __init__(self, directory: Path, content: Content, early: bytes) -> None:
        self.path = directory / "ledger.db"
        self.log = directory / "ledger.db-wal"
        self.lock = directory / "ledger.db.lock"
        self.content = content
        self.early = early  # the database after an earlier stop, with one row

    def files(self) -> dict[str, bytes]:
        return {path.name: path.read_bytes() for path in (self.path, self.log) if path.exists()}


async def commit_some(ledger: SqliteLedger, rng: random.Random, commits: int = COMMITS) -> None:
    for number in range(commits):
        await ledger.commit([Put("jobs", f"{number}", rng.randbytes(900)), Put("last", "job", b"%d" % number)])


async def killed_ledger(tmp_path: Path, seed: int = 0) -> KilledLedger:
    """Simulate kill -9 by copying the files of an open ledger."""
    rng = random.Random(seed)
    working = tmp_path / "working"
    working.mkdir()
    ledger = await SqliteLedger.open(working / "ledger.db")
    await ledger.commit([Put("jobs", "1", b"early")])
    await ledger.close()
    early = (working / "ledger.db").read_bytes()
    ledger = await SqliteLedger.open(working / "ledger.db")
    await commit_some(ledger, rng)
    await ledger.close()
    ledger = await SqliteLedger.open(working / "ledger.db")
    await commit_some(ledger, rng)
    shutil.copytree(working, tmp_path / "killed")
    content = await ledger.load()
    await ledger.close()
    return KilledLedger(tmp_path / "killed", content, early)


async def test_all_commits_survive_kill(tmp_path: Path) -> None:
    ledger = await killed_ledger(tmp_path)
    assert len(ledger.log.read_bytes()) > 100_000
    assert await content_of(ledger.path) == ledger.content


@pytest.mark.parametrize("share", [0.0, 0.0003, 0.1, 0.5, 0.9, 0.999])
async def test_wal_damaged_anywhere_is_rejected_and_left_unchanged(tmp_path: Path, share: float) -> None:
    ledger = await killed_ledger(tmp_path)
    overwrite(ledger.log, int(share * (ledger.log.stat().st_size - 8)))
    before = ledger.files()
    for _ in range(2):  # A service manager restarts the agent repeatedly.
        with pytest.raises(
            LedgerCorrupt, match=r"ledger\.db-wal is damaged: up to 41 of the latest commits.*restore a backup"
        ):
            await content_of(ledger.path)
        assert ledger.files() == before


async def test_missing_or_truncated_wal_is_detected(tmp_path: Path) -> None:
    ledger = await killed_ledger(tmp_path)
    with ledger.log.open("r+b") as file:
        file.truncate(ledger.log.stat().st_size - 5000)
    with pytest.raises(LedgerCorrupt, match=r"ledger\.db-wal is damaged"):
        await content_of(ledger.path)
    ledger.log.unlink()
    with pytest.raises(LedgerCorrupt, match=r"ledger\.db-wal is missing"):
        await content_of(ledger.path)


@pytest.mark.parametrize("emptied", [True, False])
async def test_empty_or_missing_database_is_detected_and_wal_is_preserved(tmp_path: Path, emptied: bool) -> None:
    ledger = await killed_ledger(tmp_path)
    ledger.path.unlink()
    if emptied:
        ledger.path.touch()
    log = ledger.log.read_bytes()
    with pytest.raises(LedgerCorrupt, match=rf"ledger\.db is {'empty' if emptied else 'missing'}"):
        await content_of(ledger.path)
    assert ledger.log.read_bytes() == log


async def test_empty_ledger_without_metadata_is_rejected_in_used_directory(tmp_path: Path) -> None:
    """The first release wrote only a process id to the lock file."""
    (tmp_path / "ledger.db").touch()
    (tmp_path / "ledger.db.lock").write_text("1234\n")
    with pytest.raises(LedgerCorrupt, match=r"ledger\.db is empty"):
        await content_of(tmp_path / "ledger.db", used=True)
    assert await content_of(tmp_path / "ledger.db") == {}


async def test_incomplete_last_commit_is_not_treated_as_damage(tmp_path: Path) -> None:
    ledger = await killed_ledger(tmp_path)
    with ledger.log.open("ab") as file:
        file.write(ledger.log.read_bytes()[32:9000])  # valid salts, but no commit frame
    assert await content_of(ledger.path) == ledger.content


async def test_ledger_opens_intact_with_outdated_lock_file(tmp_path: Path) -> None:
    """A power loss can lose the latest metadata in the lock file, but no commit."""
    ledger = await SqliteLedger.open(tmp_path / "ledger.db")
    lock = tmp_path / "ledger.db.lock"
    lock_contents = [lock.read_bytes()]
    for number in range(300):
        await ledger.commit([Put("jobs", str(number % 50), random.randbytes(30_000))])
        lock_contents.append(lock.read_bytes())
    content = await ledger.load()
    for number in (0, 1, 5, 100, 200, 290, 300):
        shutil.copytree(tmp_path, tmp_path.with_name(f"{tmp_path.name}-{number}"))
        copy = tmp_path.with_name(f"{tmp_path.name}-{number}")
        (copy / "ledger.db.lock").write_bytes(lock_contents[number])
        assert await content_of(copy / "ledger.db") == content, number
        shutil.rmtree(copy)
    await ledger.close()


async def test_manually_restored_older_database_is_marked_as_older(tmp_path: Path) -> None:
    """The newer WAL must not be applied to the older database. The result would be a state that never existed."""
    ledger = await killed_ledger(tmp_path)
    ledger.path.write_bytes(ledger.early)
    content = await content_of(ledger.path)
    assert content["jobs"] == {"1": b"early"}
    origin = read_origin(content)
    assert origin is not None
    assert origin.why == "older file"
    assert ledger.log.with_name("ledger.db-wal.outdated").exists()
    assert await content_of(ledger.path) == content


async def test_wal_checkpointed_by_external_tool_is_not_reported_missing(tmp_path: Path) -> None:
    """SQLite's tools checkpoint and remove the WAL of a killed agent when they close the database."""
    ledger = await killed_ledger(tmp_path)
    with closing(sqlite3.connect(ledger.path)) as connection:
        assert connection.execute("SELECT count(*) FROM record").fetchone() == (COMMITS + 1,)
    assert not ledger.log.exists()
    assert await content_of(ledger.path) == ledger.content


async def test_old_database_with_restarted_wal_is_marked_as_older(tmp_path: Path) -> None:
    """The WAL's earlier content exists only in the database file that was replaced."""
    working = tmp_path / "working"
    working.mkdir()
    ledger = await SqliteLedger.open(working / "ledger.db")
    rows = [Put("jobs", str(number), bytes(10_000)) for number in range(50)]
    copies = []
    last = b""
    for number in range(40):  # The WAL restarts after 8. No pages are added.
        last = b"%d" % number
        await ledger.commit([*rows, Put("jobs", "7", last)])
        copies.append((working / "ledger.db").read_bytes())
    shutil.copytree(working, tmp_path / "killed")
    await ledger.close()
    for number in (39, 33, 20, 9):
        shutil.copytree(tmp_path / "killed", tmp_path / str(number))
        path = tmp_path / str(number) / "ledger.db"
        path.write_bytes(copies[number])
        content = await content_of(path)
        assert content["jobs"]["7"] == last or read_origin(content) is not None, number
        assert len(content["jobs"]) == 50
    assert content["jobs"]["7"] != last, "this one is too old for the log"


async def test_older_database_restored_with_its_wal_is_intact_and_marked_as_older(tmp_path: Path) -> None:
    working = tmp_path / "working"
    working.mkdir()
    ledger = await SqliteLedger.open(working / "ledger.db")
    for number in range(400):
        await ledger.commit([Put("jobs", str(number % 90), random.Random(number).randbytes(20_000))])
        if number in (3, 150, 390):
            shutil.copytree(working, tmp_path / str(number))
            (tmp_path / str(number) / "content").write_text(repr(await ledger.load()))
    shutil.copytree(working, tmp_path / "killed")
    await ledger.close()
    known = (tmp_path / "killed" / "ledger.db.lock").read_bytes()
    for number in (3, 150, 390):
        for name in ("ledger.db", "ledger.db-wal"):
            shutil.copy(tmp_path / str(number) / name, tmp_path / "killed")
        (tmp_path / "killed" / "ledger.db.lock").write_bytes(known)
        content = await content_of(tmp_path / "killed" / "ledger.db")
        assert read_origin(content) is not None, number
        assert repr({"jobs": content["jobs"]}) == (tmp_path / str(number) / "content").read_text()


@pytest.mark.parametrize("seed", range(40))
@pytest.mark.slow
async def test_random_corruption_is_detected_or_harmless(tmp_path: Path, seed: int) -> None:
    print("seed", seed)
    rng = random.Random(seed)
    ledger = await killed_ledger(tmp_path, seed)
    if rng.random() < 0.5:
        await content_of(ledger.path)  # A clean close checkpoints the WAL.
    target = rng.choice([path for path in (ledger.path, ledger.log) if path.exists()])
    offset = rng.randrange(target.stat().st_size - 8)
    data = rng.choice([bytes(8), b"00000000", rng.randbytes(8)])
    overwrite(target, offset, data)
    print(target.name, offset, data)
    try:
        assert await content_of(ledger.path) == ledger.content
    except LedgerCorrupt as error:
        assert "ledger.db" in str(error)  # noqa: PT017 (both outcomes are valid)


async def test_rows_written_by_release_without_checksums_are_accepted(tmp_path: Path) -> None:
    path = tmp_path / "ledger.db"
    ledger = await SqliteLedger.open(path)
    await ledger.commit([Put("jobs", "1", b"a"), Put("jobs", "2", b"b")])
    await ledger.close()
    (tmp_path / "ledger.db.lock").write_text("1234\n")  # as the first release does on startup
    with sqlite3.connect(path) as connection:
        upsert = "INSERT INTO record VALUES (?, ?, ?) ON CONFLICT (name, key) DO UPDATE SET value = excluded.value"
        connection.executemany(upsert, [("jobs", "1", b"A"), ("jobs", "3", b"C")])
    connection.close()
    ledger = await SqliteLedger.open(path)
    await ledger.commit([Put("jobs", "4", b"d"), Delete("jobs", "2")])
    await ledger.close()
    assert await content_of(path) == {"jobs": {"1": b"A", "3": b"C", "4": b"d"}}
