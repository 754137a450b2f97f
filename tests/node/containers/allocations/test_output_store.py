"""Tests for `OutputStore`, which retains the head and tail of a container's output.

The store is bounded and evicts the oldest output first.
"""

import os
import struct
import time
from pathlib import Path
from typing import cast

import pytest

from node.base.log_streams import Stream
from node.containers.allocations.task_logs.output import Claim, OutputStore
from node.containers.runtime import steps
from node.containers.runtime.errors import UnknownContainerError
from node.containers.runtime.logs import link_logs, read_log
from node.containers.runtime.protocol import LogChunk
from node.containers.runtime.runtime import Runtime
from scheduler.model.task import AllocationId


class Logs:
    """A fake runtime with log files in the layout that the supervisor writes."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.output = self

    def write(self, name: str, stream: Stream, *pieces: tuple[int, bytes]) -> None:
        (self.root / name).mkdir(parents=True, exist_ok=True)
        for offset, data in pieces:
            (self.root / name / (f"{stream}.{offset}" if offset else stream)).write_bytes(data)

    def read_log(self, name: str, stream: Stream, offset: int, bytes_max: int) -> LogChunk:
        self.check(name)
        return read_log(self.root / name, stream, offset, bytes_max)

    def link_logs(self, name: str, directory: Path) -> int:
        self.check(name)
        return link_logs(self.root / name, directory)

    def steps_path(self, name: str) -> Path | None:
        path = self.root / name / "list"
        return path if path.exists() else None

    def check(self, name: str) -> None:
        if not (self.root / name).exists():
            raise UnknownContainerError(name)


@pytest.fixture
def logs(tmp_path: Path) -> Logs:
    return Logs(tmp_path / "runtime")


def adopt(store: OutputStore, logs: Logs, name: str) -> None:
    store.adopt(cast(Runtime, logs), name)


def test_output_is_readable_from_any_offset(tmp_path: Path, logs: Logs) -> None:
    store = OutputStore(tmp_path / "output", 10, 1 << 20)
    text = os.urandom(700_000)
    logs.write("1.0.1", "stdout", (0, text))
    adopt(store, logs, "1.0.1")
    for offset in (0, 1, 262_144, 699_999):
        assert store.read("1.0.1", "stdout", offset, 1 << 20) == LogChunk(offset, text[offset:], len(text))
    assert store.read("1.0.1", "stdout", 700_000, 10).data == b""
    assert store.read("1.0.1", "stderr", 0, 10) == LogChunk(0, b"", 0)
    assert store.read("2.0.1", "stdout", 5, 10) == LogChunk(5, b"", 0)


def test_slurm_job_steps_are_stored_with_container_output(tmp_path: Path, logs: Logs) -> None:
    store = OutputStore(tmp_path / "output", 10, 1 << 20)
    logs.write("1.0.1", "stdout", (0, b""))
    first = struct.pack("<IIIIiiqqqq64s128s", 4, 0, 2, 1, 3, 1, 1_000, 2_500, 40, 8, b"fit", b"\x05")  # release 0.7
    (logs.root / "1.0.1" / "list").write_bytes(bytes(steps._HEAD.size) + first)
    assert store.has_output(cast(Runtime, logs), "1.0.1")
    adopt(store, logs, "1.0.1")
    assert store.steps("1.0.1") == (steps.JobStep(4, "fit", 2, (0, 2), 3, 1.0, 2.5, 0.04, 8192),)
    assert store.steps("2.0.1") == ()


def test_truncated_stream_retains_head_and_tail_at_original_offsets(tmp_path: Path, logs: Logs) -> None:
    store = OutputStore(tmp_path / "output", 10, 1 << 30)
    head = os.urandom(300_000)
    tail = os.urandom(500_000)
    logs.write("1.0.1", "stdout", (0, head), (500_000, tail))
    adopt(store, logs, "1.0.1")
    assert store.read("1.0.1", "stdout", 0, 1 << 20) == LogChunk(0, head, 1_000_000)
    assert store.read("1.0.1", "stdout", 300_000, 1 << 20) == LogChunk(500_000, tail, 1_000_000)
    assert store.read("1.0.1", "stdout", 700_000, 5) == LogChunk(700_000, tail[200_000:200_005], 1_000_000)


def test_oldest_outputs_are_evicted_by_count_and_by_bytes(tmp_path: Path, logs: Logs) -> None:
    by_count = OutputStore(tmp_path / "a", 3, 1 << 20)
    by_bytes = OutputStore(tmp_path / "b", 100, 3_100)
    for index in range(10):
        logs.write(f"{index}.0.1", "stdout", (0, b"z" * 1000))
        adopt(by_count, logs, f"{index}.0.1")
        adopt(by_bytes, logs, f"{index}.0.1")
    for store, output_dir in ((by_count, tmp_path / "a"), (by_bytes, tmp_path / "b")):
        assert sorted(path.name for path in output_dir.glob("*.*")) == [f"{index}.0.1" for index in (7, 8, 9)]
        assert store.read("6.0.1", "stdout", 0, 10).size == 0
        assert store.read("7.0.1", "stdout", 0, 1000).data == b"z" * 1000


def claim(store: OutputStore, logs: Logs, name: str, size_bytes: int, owner: str = "ana") -> bool:
    logs.write(name, "stdout", (0, bytes(size_bytes)))
    return store.adopt(cast(Runtime, logs), name, Claim(owner, time.time()))


def test_sweep_displaces_only_earlier_jobs_of_its_owner(tmp_path: Path, logs: Logs) -> None:
    store = OutputStore(tmp_path / "output", 4, 1 << 20, quota_bytes=100_000)
    store.batch.running_jobs = lambda: [3]
    assert claim(store, logs, "1.0.1", 80_000, "ben")
    assert all(claim(store, logs, name, 1) for name in ("2.0.1", "3.0.1"))
    assert not claim(store, logs, "5.0.1", 95_000)
    assert store.has("2.0.1"), "nothing is deleted in vain"
    assert [claim(store, logs, f"4.{index}.1", 1) for index in range(12)] == [True] * 11 + [False]
    assert [store.has(f"{job}.0.1") for job in (1, 2, 3, 4)] == [True, False, True, True]
    restarted = OutputStore(tmp_path / "output", 4, 1 << 20, quota_bytes=100_000)
    restarted.batch.running_jobs = lambda: [3]
    assert restarted.read("4.0.1", "stdout", 0, 10).data == b"\0"
    assert not claim(restarted, logs, "4.12.1", 1)
    restarted.forget("4.0.1")
    assert claim(restarted, logs, "4.13.1", 1)


def test_job_with_the_oldest_output_is_displaced_first_and_nothing_is_copied(tmp_path: Path, logs: Logs) -> None:
    store = OutputStore(tmp_path / "output", 10, 1 << 20, quota_bytes=100_000)
    assert all(claim(store, logs, name, 20_000) for name in ("1.0.1", "2.0.1", "1.1.1", "3.0.1"))
    assert (store.has("1.0.1"), store.has("2.0.1")) == (True, False)
    assert (store.directory_of("3.0.1") / "stdout").samefile(logs.root / "3.0.1/stdout")


def test_concurrent_job_is_not_displaced(tmp_path: Path, logs: Logs) -> None:
    store = OutputStore(tmp_path / "output", 10, 1 << 20, quota_bytes=100_000)
    assert [claim(store, logs, name, 20_000) for name in ("1.0.1", "2.0.1", "1.1.1", "2.1.1")] == [True] * 3 + [False]


def test_low_disk_and_job_limit_delete_the_output_of_the_largest_user(tmp_path: Path, logs: Logs, monkeypatch) -> None:
    monkeypatch.setattr("node.containers.allocations.task_logs.output.SPARED_BYTES", 20_000)
    store = OutputStore(tmp_path / "output", 3, 1 << 20)
    for job, owner in enumerate(("ben", "ana", "ana", "ana")):
        claim(store, logs, f"{job}.0.1", 10_000, owner)
    assert (store.has("1.0.1"), store.can_free_space, store.free_space(lambda: True)) == (False, True, 1)
    assert [store.has(f"{job}.0.1") for job in range(4)] == [True, False, False, True]
    assert len(list(tmp_path.glob("output/**/stdout"))) == 2


def test_only_latest_attempts_of_restarting_task_are_retained(tmp_path: Path, logs: Logs) -> None:
    store = OutputStore(tmp_path / "output", 100, 1 << 20)
    logs.write("7.0.1", "stdout", (0, b"another's"))
    adopt(store, logs, "7.0.1")
    for attempt in range(1, 10):
        store.forget_old_attempt(AllocationId(1, 0, attempt))
        logs.write(f"1.0.{attempt}", "stderr", (0, b"FATAL"))
        adopt(store, logs, f"1.0.{attempt}")
    assert [attempt for attempt in range(1, 10) if store.has(f"1.0.{attempt}")] == [4, 5, 6, 7, 8, 9]
    assert store.has("7.0.1")


def test_outputs_and_retention_limit_survive_agent_restart(tmp_path: Path, logs: Logs) -> None:
    output_dir = tmp_path / "output"
    for index in range(5):
        logs.write(f"{index}.0.1", "stderr", (0, b"w" * 100))
        adopt(OutputStore(output_dir, 5, 1 << 20), logs, f"{index}.0.1")
        os.utime(output_dir / f"{index}.0.1", (index, index))
    (output_dir / "9.0.1.new").mkdir()
    (output_dir / "9.0.1.new" / "stdout").write_bytes(b"cut short by a crash")
    store = OutputStore(output_dir, 3, 1 << 20)
    logs.write("5.0.1", "stderr", (0, b"w" * 100))
    adopt(store, logs, "5.0.1")
    assert sorted(path.name for path in output_dir.glob("*.*")) == [f"{index}.0.1" for index in (3, 4, 5)]
    assert store.read("3.0.1", "stderr", 0, 100).data == b"w" * 100


def test_storing_the_same_output_twice_counts_its_size_once(tmp_path: Path, logs: Logs) -> None:
    store = OutputStore(tmp_path / "output", 10, 2_500)
    logs.write("1.0.1", "stdout", (0, b"q" * 1000))
    for _ in range(5):
        adopt(store, logs, "1.0.1")
    assert store.read("1.0.1", "stdout", 0, 1).size == 1000


def test_failed_copy_leaves_no_files(tmp_path: Path, logs: Logs) -> None:
    class Failing(Logs):
        def link_logs(self, name: str, directory: Path) -> int:
            (directory / "stdout").write_bytes(b"half")
            raise OSError("the disk is gone")

    store = OutputStore(tmp_path / "output", 10, 1 << 20)
    with pytest.raises(OSError, match="the disk is gone"):
        adopt(store, Failing(logs.root), "1.0.1")
    assert list((tmp_path / "output").glob("*.*")) == []


def test_container_without_output_has_nothing_to_store(tmp_path: Path, logs: Logs) -> None:
    logs.write("1.0.1", "stdout")
    logs.write("2.0.1", "stderr", (0, b"oh"))
    assert [OutputStore.has_output(cast(Runtime, logs), name) for name in ("1.0.1", "2.0.1", "3.0.1")] == [
        False,
        True,
        False,
    ]


@pytest.mark.parametrize("is_in_range", [False, True])
@pytest.mark.parametrize(("quota_bytes", "is_whole"), [(1 << 20, True), (1, False)])
def test_output_that_an_earlier_agent_stored_is_whole_within_the_quota(
    tmp_path, logs, is_in_range, quota_bytes, is_whole
):
    logs.write("1.0.1", "stdout", (0, b"result"))
    adopt(OutputStore(tmp_path / "output", 10, 1 << 20), logs, "1.0.1")
    store = OutputStore(tmp_path / "output", 10, 1 << 20, quota_bytes=quota_bytes)
    claim = Claim("ana", 1.0)
    for _ in range(2):
        stored = store.move_in("1.0.1", tmp_path / "gone", claim) if is_in_range else store.adopt(logs, "1.0.1", claim)
        assert (stored, store.read("1.0.1", "stdout", 0, 100).data) == (is_whole, b"result")
