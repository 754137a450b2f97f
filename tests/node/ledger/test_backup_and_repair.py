"""Tests for online backups, restoring them, and repairing a damaged ledger without a backup."""

import random
import shutil
from pathlib import Path

import msgspec
import pytest

from node.base.errors import InvalidValue, shorten
from node.ledger.origin import origin, read_origin
from node.ledger.protocol import Content, LedgerCorrupt, LedgerLocked
from node.ledger.replacement import read_backup, repair, restore
from node.ledger.sqlite.ledger import SqliteLedger
from scheduler.core.records import ALLOCATIONS, JOBS, META
from scheduler.model.actions import Put
from scheduler.model.job import JobRecord, JobSpec
from scheduler.model.resources import Resources
from tests.node.ledger.ledger_files import content_of, overwrite

JOB = 5_007  # a job of node number 7


def job(number: int, size: int = 0) -> Put:
    spec = JobSpec(name="x", argv=("true", "x" * size), request=Resources(cpu_milli=100))
    return Put(JOBS, str(number), msgspec.msgpack.encode(JobRecord(number, "ana", spec, 1.0)))


async def jobs_of(path: Path) -> dict[str, bytes]:
    return dict((await content_of(path)).get(JOBS, {}))


async def fill_ledger(path: Path, jobs: int, size: int = 500) -> Content:
    path.parent.mkdir(exist_ok=True)
    ledger = await SqliteLedger.open(path)
    for number in range(jobs):
        await ledger.commit([job(JOB + 1000 * number, size)])
    await ledger.commit([Put("agent", "number", b"7")])
    content = await ledger.load()
    await ledger.close()
    return content


async def test_online_backup_contains_every_commit_and_its_origin(tmp_path: Path) -> None:
    ledger = await SqliteLedger.open(tmp_path / "ledger.db")
    for number in range(5):
        await ledger.commit([job(JOB + 1000 * number), Put(ALLOCATIONS, f"{number}", b"of the host")])
    await ledger.copy(tmp_path / "backup", origin("backup", "n7", "main"))
    await ledger.commit([job(9_007)])
    await ledger.close()
    backup = read_backup(tmp_path / "backup")
    assert [int(key) for key in backup.rows[JOBS]] == [JOB + 1000 * number for number in range(5)]
    assert backup.origin is not None
    assert (backup.origin.why, backup.origin.node) == ("backup", "n7")
    assert ALLOCATIONS not in backup.rows
    assert (tmp_path / "backup").stat().st_mode & 0o777 == 0o600
    assert not (tmp_path / "backup-wal").exists()


async def test_restore_replaces_ledger_and_retains_previous_one(tmp_path: Path) -> None:
    path = tmp_path / "n7" / "ledger.db"
    saved = tmp_path / "backup"
    await fill_ledger(path, 3)
    ledger = await SqliteLedger.open(path)
    await ledger.copy(saved, origin("backup", "n7"))
    with pytest.raises(LedgerLocked, match="Stop it"):
        restore(path, saved, "n7")
    await ledger.commit([job(9_007)])
    await ledger.close()
    before = await jobs_of(path)
    with pytest.raises(InvalidValue, match=r"This is a backup of n7\. Use a backup of n8"):
        restore(path, saved, "n8")
    assert await jobs_of(path) == before

    _, former = restore(path, saved, "n7")
    content = await content_of(path, used=True)
    assert len(content[JOBS]) == 3
    assert read_origin(content) is not None
    assert path.stat().st_mode & 0o777 == 0o600
    assert former is not None
    assert len(read_backup(former).rows[JOBS]) == 4
    restore(path, former, "n7")  # A stopped agent's files work as a backup.
    assert await jobs_of(path) == before


async def test_files_of_killed_agent_including_wal_are_valid_backup(tmp_path: Path) -> None:
    ledger = await SqliteLedger.open(tmp_path / "ledger.db")
    await ledger.commit([job(JOB)])
    shutil.copytree(tmp_path, tmp_path / "copied")
    await ledger.close()
    assert read_backup(tmp_path / "copied" / "ledger.db").rows[JOBS]


@pytest.mark.parametrize(
    ("content", "why"),
    [
        (None, "does not exist"),
        (b"", "is empty"),
        (b"no database" * 100, "has no valid SQLite header"),
        ("cut", "malformed|disk image"),
        ("damaged", "failed their checksum|disk image|rowid|missing from index"),
    ],
)
async def test_invalid_backup_is_rejected_with_reason(tmp_path: Path, content: object, why: str) -> None:
    path = tmp_path / "n7" / "ledger.db"
    saved = tmp_path / "backup"
    before = await fill_ledger(path, 30)
    if isinstance(content, str):
        shutil.copyfile(path, saved)
        whole = saved.read_bytes()
        if content == "cut":
            saved.write_bytes(whole[: len(whole) // 2])
        else:
            overwrite(saved, whole.rindex(b"x" * 400))
    elif content is not None:
        saved.write_bytes(content)  # type: ignore[arg-type]
    with pytest.raises(InvalidValue, match=why) as raised:
        restore(path, saved, "n7")
    assert str(raised.value).startswith(f"FILE: {shorten(str(saved))} is not valid. The file ")
    assert await content_of(path) == before


async def test_intact_ledger_needs_no_repair(tmp_path: Path) -> None:
    path = tmp_path / "ledger.db"
    content = await fill_ledger(path, 3)
    assert repair(path, "n7", used=True, accept_loss=True).why == ""
    assert await content_of(path) == content
    assert repair(tmp_path / "new.db", "n7", used=False, accept_loss=False).why == ""


@pytest.mark.parametrize("seed", range(12))
async def test_repair_recovers_all_undamaged_rows(tmp_path: Path, seed: int) -> None:
    print("seed", seed)
    rng = random.Random(seed)
    path = tmp_path / "ledger.db"
    content = await fill_ledger(path, 60)
    pages = path.stat().st_size // 4096
    hit = 0 if seed == 0 else rng.randrange(pages)
    overwrite(path, hit * 4096 + (30 if seed == 0 else 0), rng.randbytes(40))
    try:
        await content_of(path)
    except LedgerCorrupt:
        pass
    else:
        return  # The damage hit an unused page.
    dry_run = repair(path, "n7", used=True, accept_loss=False)
    assert dry_run.why
    assert dry_run.former is None
    done = repair(path, "n7", used=True, accept_loss=True)
    assert done.rows == dry_run.rows
    recovered = await content_of(path, used=True)
    assert len(recovered[JOBS]) >= 60 - 8, "about a page of rows"
    assert recovered[JOBS].items() <= content[JOBS].items()
    assert {f"{JOBS}/{key}" for key in content[JOBS].keys() - recovered[JOBS].keys()} <= set(done.lost)
    assert recovered["agent"] == {"number": b"7"}
    recovered_origin = read_origin(recovered)
    assert recovered_origin is not None
    assert recovered_origin.why == "repair"
    assert done.former is not None
    assert done.former.exists()


async def test_repair_of_emptied_file_recovers_rows_from_wal(tmp_path: Path) -> None:
    ledger = await SqliteLedger.open(tmp_path / "ledger.db")
    await ledger.commit([job(JOB)])
    shutil.copytree(tmp_path, tmp_path / "killed")
    await ledger.close()
    path = tmp_path / "killed" / "ledger.db"
    path.write_bytes(b"")
    done = repair(path, "n7", used=True, accept_loss=True)
    assert "ledger.db is empty" in done.why
    assert list(await jobs_of(path)) == [str(JOB)]
    path.unlink()
    done = repair(path, "n7", used=True, accept_loss=True)
    assert "ledger.db is missing" in done.why
    assert read_origin(await content_of(path, used=True)) is not None


async def test_repair_lists_and_drops_undecodable_rows(tmp_path: Path) -> None:
    path = tmp_path / "ledger.db"
    ledger = await SqliteLedger.open(path)
    await ledger.commit([job(JOB), Put(JOBS, "6007", b"junk"), Put(META, "sequence", b"\xff")])
    await ledger.close()
    done = repair(path, "n7", used=True, accept_loss=True)
    assert "jobs/6007" in done.why
    assert done.lost == ("jobs/6007", "meta/sequence")
    assert list(await jobs_of(path)) == [str(JOB)]
