"""Tests for the format of cluster backups, and for combining their ledgers."""

import io
import time

import msgspec
import pytest

from node.features.backup import archive
from node.features.backup.archive import BackupError, ClusterBackup
from node.features.backup.merge import merge, parts_of
from node.features.backup.restore import prepare_ledger
from node.ledger.etcd.snapshot import committed_rows
from node.ledger.etcd.transactions import SPLIT, WHOLE, pack, row_key
from node.ledger.row_check import node_number
from scheduler.home.job_ids import stored_timelines
from scheduler.home.usage import UsageTotals
from scheduler.model.actions import Delete, Put
from scheduler.model.schedule import ScheduleEntry
from tests.node.features.backup.files import encrypt

encode = msgspec.msgpack.encode


def make_backup(unix_s: float = 0.0) -> ClusterBackup:
    return ClusterBackup(
        cluster="main", unix_s=unix_s, keys="the cluster key", gossip_port=1, api_port=2, routed=True,
        ha_disabled=False, ledgers={}, files={},
    )  # fmt: skip


def test_backup_needs_its_passphrase_and_all_of_its_bytes():
    content = encrypt(make_backup(), archive.new_recipient("correct horse"))
    assert archive.decrypt(io.BytesIO(content), "correct horse") == make_backup()
    for damaged, passphrase in ((content, "wrong"), (content[:-1], "correct horse"), (content[:30], "correct horse")):
        with pytest.raises(BackupError, match="passphrase is wrong, or the file is damaged"):
            archive.decrypt(io.BytesIO(damaged), passphrase)


@pytest.mark.parametrize(
    ("content", "reason"),
    [(b"", "not a cluster backup"), (b"SQLite format 3\0", "node restore"), (b"fofoca cluster backup 3\n", "newer")],
)
def test_other_files_are_rejected_with_the_reason(content, reason):
    with pytest.raises(BackupError, match=reason):
        archive.decrypt(io.BytesIO(content), "")


def test_restore_refuses_a_clock_behind_the_backup_and_an_unknown_part():
    with pytest.raises(BackupError, match="Set the clock"):
        prepare_ledger(make_backup(time.time() + 3600), 1, 0)
    with pytest.raises(BackupError, match="no part 2"):
        prepare_ledger(make_backup(), 2, 0)


def test_merge_adds_usage_and_keeps_the_newest_definition():
    old, new = (encode(ScheduleEntry("ana/tick", version, 1, None)) for version in (1, 2))
    usage = {"1/lab/ana": encode(UsageTotals(attempts=2))}
    ledgers = [
        {"jobs": {"5001": b""}, "meta": {"sequence": b"9"}, "usage": usage, "schedules": {"ana/tick": new}},
        {"jobs": {"3002": b""}, "allocations": {"3002.0.1": b""}, "usage": usage, "schedules": {"ana/tick": old}},
    ]
    rows = merge(ledgers, 1, 7, "t")
    assert (rows["usage"], rows["schedules"]) == ({"1/lab/ana": encode(UsageTotals(attempts=4))}, {"ana/tick": new})
    assert [(timeline.number, timeline.first, timeline.last) for timeline in stored_timelines(rows)] == [
        (1, 5, 9),
        (2, 3, 3),
    ]
    assert (node_number(rows), "allocations" in rows) == (7, False)


def test_every_job_of_a_large_cluster_is_in_exactly_one_part():
    ledgers = [{"jobs": {f"{1000 + n}": b""}, "tasks": {f"{1000 + n}.0": b""}} for n in range(1, 21)]
    parts = [merge(ledgers, part + 1, 0, "t") for part in range(len(parts_of(ledgers)))]
    assert [job for rows in parts for job in rows["jobs"]] == [str(job) for job in range(1001, 1021)]
    assert [(len(rows["tasks"]), node_number(rows)) for rows in parts] == [(8, 1), (8, 9), (4, 17)]


def test_snapshot_completes_a_commit_that_is_half_applied_in_etcd():
    (piece,) = pack([Put("jobs", "1", b"new"), Delete("jobs", "2")])
    rows = [(row_key("jobs", "1"), SPLIT + b"3"), (row_key("jobs", "2"), WHOLE + b"old")]
    assert committed_rows([(b"pending/000000", piece), *rows, (b"tail", b"4 1")]) == {"jobs": {"1": b"new"}}
    assert committed_rows([*rows, (b"tail", b"4 0 copy")]) is None


@pytest.mark.slow
def test_segments_are_read_and_authenticated(tmp_path):
    segments = [b"a", b"b" * 1000, b"c" * 30]
    writer = archive.Writer(archive.new_recipient("correct horse"))
    content = bytearray().join([writer.start(make_backup()), *map(writer.add, segments), writer.finish()])
    file = tmp_path / "backup"
    file.write_bytes(content)
    assert list(archive.read_segments(file, "correct horse")) == segments

    content[-500] ^= 1
    with pytest.raises(archive.BackupError, match="damaged"):
        archive.decrypt(io.BytesIO(content), "correct horse")
