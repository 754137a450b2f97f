"""Tests for reading container output, including backpressure.

A command waits for its slowest reader for a limited time, and only where the delay is harmless.
"""

from pathlib import Path
from typing import cast

import msgspec
import pytest
import trio

from node.base.log_streams import Stream
from node.containers.allocations.task_logs.last_lines import last_lines
from node.containers.allocations.task_logs.log_reading import OTHER_READER_WAIT_S, OWNER_WAIT_S, LogReader
from node.containers.allocations.task_logs.output import OutputStore
from node.containers.runtime.logs import read_log
from node.containers.runtime.protocol import LogChunk
from node.containers.runtime.runtime import Runtime
from scheduler.model.job import JobKind, JobSpec
from scheduler.model.task import AllocationId
from tests.node.shell import SPEC

ID = AllocationId(1001, 0, 1)


class Writer:
    """A fake runtime whose container wrote 100 bytes. It records the calls of `await_reader`."""

    def __init__(self) -> None:
        self.output = self
        self.awaits: list[tuple[int, float]] = []

    def read_log(self, name: str, stream: Stream, offset: int, bytes_max: int) -> LogChunk:
        return LogChunk(offset, b"x" * max(0, min(bytes_max, 100 - offset)), 100)

    def await_reader(self, name: str, stream: Stream, offset: int, wait_s: float) -> None:
        self.awaits.append((offset, wait_s))


def reader_of(writer: Writer, directory: Path, **facts: object) -> LogReader:
    spec = cast(JobSpec, msgspec.structs.replace(SPEC, **facts))
    return LogReader(cast(Runtime, writer), OutputStore(directory / "output", 10, 1000), {ID: spec}.get)


async def test_task_output_waits_for_slowest_log_reader(tmp_path: Path, autojump_clock: trio.abc.Clock) -> None:
    writer = Writer()
    reader = reader_of(writer, tmp_path, attached=True)

    async def read(offset: int) -> None:
        await reader.read(ID, "stdout", offset, 10, 0.0, whole=True)

    reader.await_owner(ID)
    assert writer.awaits == [(0, OWNER_WAIT_S)] * 2, "both streams, from before the first byte"
    writer.awaits.clear()
    await read(0)
    await read(10)
    await read(0)  # A second reader starts.
    await read(20)  # The first reader continues.
    await read(20)  # It retries after a lost response.
    await read(10)  # The second reader continues.
    assert [offset for offset, _ in writer.awaits] == [0, 10, 0, 0, 0, 10]
    await trio.sleep(OWNER_WAIT_S - 1)
    await read(30)
    await trio.sleep(2)
    await read(40)
    assert [offset for offset, _ in writer.awaits[-2:]] == [10, 40], "the second one was not heard of any more"


@pytest.mark.parametrize(
    ("facts", "waits"),
    [
        ({"attached": True}, [OWNER_WAIT_S]),
        ({"kind": JobKind.SERVICE, "attached": True}, [OWNER_WAIT_S]),
        ({}, [OTHER_READER_WAIT_S]),
        ({"kind": JobKind.SERVICE}, []),
    ],
)
async def test_log_reader_that_has_not_attached_delays_task_output_only_briefly(
    tmp_path: Path, facts: dict[str, object], waits: list[float]
) -> None:
    writer = Writer()
    reader = reader_of(writer, tmp_path, **facts)
    await reader.read(ID, "stdout", 0, 10, 0.0, whole=True)
    await reader.read(ID, "stdout", 0, 10, 0.0, whole=False)
    assert [wait_s for _, wait_s in writer.awaits] == pytest.approx(waits, abs=0.1)


class FileLogs:
    """A fake runtime that stores a container's output streams as files."""

    def __init__(self, directory: Path, stdout: bytes, stderr: bytes) -> None:
        self.directory = directory
        (directory / "stdout").write_bytes(stdout)
        (directory / "stderr").write_bytes(stderr)

    def read_log(self, name: str, stream: Stream, offset: int, bytes_max: int) -> LogChunk:
        return read_log(self.directory, stream, offset, bytes_max)


@pytest.mark.parametrize(
    ("stdout", "stderr", "said"),
    [
        (b"FATAL\n", b"", "FATAL"),
        (b"1\n2\n3\n", b"\n\nwhy\nit ended\n\n", "1\n2\n3\nwhy\nit ended"),
        (b"1\n2\n3\n", b"a\nb\nc\nd\ne\nf", "b\nc\nd\ne\nf"),
        (b"", b"\x1b[31mFATAL\x1b[0m\x07 \xff\xe2\x80\xae!\tx\r\n", "FATAL \ufffd! x"),
        (b"", b"y" * 5000, "y" * 157 + "..."),
        (b"", b"why\n10%\r20%\r30%\r40%\r50%\r\x1b[K\r\nfailed", "why\n50%\nfailed"),
        (b"", b"", ""),
    ],
)
def test_last_lines_are_truncated_and_sanitized(tmp_path: Path, stdout: bytes, stderr: bytes, said: str) -> None:
    assert last_lines(FileLogs(tmp_path, stdout, stderr).read_log, "1.0.1") == said


def test_output_gap_distinguishes_full_disk_from_size_limit(tmp_path: Path) -> None:
    for name, size in (("stdout", 80), ("stdout.200", 40), ("stdout.240", 7)):
        (tmp_path / name).write_bytes(b"x" * size)
    assert not read_log(tmp_path, "stdout", 80, 10).refused
    (tmp_path / "stdout").write_bytes(b"x" * 50)  # A short head means the disk was full.
    assert read_log(tmp_path, "stdout", 80, 10).refused
    assert not read_log(tmp_path, "stdout", 10, 10).refused
