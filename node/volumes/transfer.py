"""One export, import, move or copy of a volume, and the worker processes that read and write its files."""

import enum
import secrets
import subprocess
import sys
from collections.abc import AsyncIterable, Awaitable, Callable
from contextlib import suppress
from pathlib import Path

import msgspec
import trio

from node.base.errors import Conflict
from node.base.processes import Process, start_process
from scheduler.model.job_warning import WarningText, as_cost

NO_TRANSFER = "The transfer does not exist. It has expired, or the node's agent was restarted."
CHUNK_BYTES = 1 << 20
WAIT_S = 5.0
"""How long a request waits for data or for the result. It is below the timeout of forwarded requests."""
UNDO_S = 600.0
"""How long a cancelled merge may take to restore the volume's files."""
WORKER = Path(__file__).with_name("archive_worker.py")


class TransferState(enum.StrEnum):
    """The state of a volume transfer."""

    RUNNING = "running"
    SUCCEEDED = "succeeded"
    FAILED = "failed"


class TransferDocument(msgspec.Struct, kw_only=True):
    """An export, import, move or copy of a volume, which runs on `node`.

    `bytes` counts the archive's bytes so far. `has_files` is true if an import's volume was not empty. `target` is
    the destination node of a move. `error` is set if the state is `failed`, and `is_temporary` if another attempt may
    succeed.
    """

    id: str
    node: str
    owner: str
    volume: str
    state: TransferState = TransferState.RUNNING
    bytes: int = 0
    has_files: bool = False
    target: str = ""
    error: str = ""
    is_temporary: bool = False
    warnings: list[WarningText] = []


class Transfer:
    """The state of one transfer. Its client reads or writes the archive by offset, so that it can repeat a request."""

    def __init__(self, node: str, owner: str, volume: str) -> None:
        self.status = TransferDocument(id=secrets.token_hex(16), node=node, owner=owner, volume=volume)
        self.scope = trio.CancelScope()
        self.finished = trio.Event()
        self.sender, self.receiver = trio.open_memory_channel[bytes](1)
        self._last_read = b""
        self._lock = trio.Lock()

    async def read(self, offset: int) -> bytes | None:
        """Return the archive's next chunk, b"" if none is ready yet, or None at its end. May raise Conflict."""
        with trio.move_on_after(WAIT_S):
            async with self._lock:
                if self._last_read and offset == self.status.bytes - len(self._last_read):
                    return self._last_read
                self._require_offset(offset)
                try:
                    self._last_read = await self.receiver.receive()
                except trio.EndOfChannel, trio.ClosedResourceError:
                    return None
                self.status.bytes += len(self._last_read)
                return self._last_read
        return b""

    async def write(self, offset: int, chunk: bytes, *, is_last: bool) -> None:
        """Append a chunk to the archive. `status.bytes` stays unchanged if the worker is busy or has failed."""
        with trio.move_on_after(WAIT_S):
            async with self._lock:
                is_repeated = bool(chunk) and offset + len(chunk) == self.status.bytes
                if not is_repeated:
                    self._require_offset(offset)
                    try:
                        await self.sender.send(chunk)
                    except trio.BrokenResourceError, trio.ClosedResourceError:
                        await self.finished.wait()
                        return
                    self.status.bytes += len(chunk)
                if is_last:
                    self.sender.close()

    def _require_offset(self, offset: int) -> None:
        if offset != self.status.bytes:
            raise Conflict(f"The transfer is at byte {self.status.bytes}, but the request has the offset {offset}.")

    async def wait(self) -> None:
        """Wait a few seconds for the transfer to finish."""
        with trio.move_on_after(WAIT_S):
            await self.finished.wait()


async def pack(directory: Path, send: Callable[[bytes], Awaitable[object]], advice: str = "") -> list[WarningText]:
    """Pass a directory's archive to `send` in chunks, and return the warnings. Raises Conflict on failure.

    With `advice`, which ends the error, an inexact copy is a failure.
    """

    async def forward(process: Process) -> None:
        assert process.stdout is not None
        chunk = bytearray()
        while block := await process.stdout.receive_some(CHUNK_BYTES - len(chunk)):
            chunk += block
            if len(chunk) == CHUNK_BYTES:
                await send(bytes(chunk))
                chunk.clear()
        if chunk:
            await send(bytes(chunk))

    return await _run([sys.executable, "-I", "-S", str(WORKER), "pack", str(directory), advice], forward)


async def unpack(directory: Path, chunks: AsyncIterable[bytes], advice: str = "") -> list[WarningText]:
    """Extract an archive into a new directory, and return the warnings. Raises Conflict on failure."""
    return await _extract("unpack", directory, chunks, advice)


async def merge(directory: Path, chunks: AsyncIterable[bytes], advice: str = "") -> list[WarningText]:
    """Like `unpack`, but for an existing volume. A failure or cancellation leaves its files unchanged."""
    return await _extract("merge", directory, chunks, advice)


async def _extract(action: str, directory: Path, chunks: AsyncIterable[bytes], advice: str) -> list[WarningText]:
    async def feed(process: Process) -> None:
        assert process.stdin is not None
        with suppress(trio.BrokenResourceError):  # the worker has failed, and reports the reason
            async for chunk in chunks:
                await process.stdin.send_all(chunk)

    return await _run([sys.executable, "-I", "-S", str(WORKER), action, str(directory), advice], feed)


async def copy(source: Path, target: Path) -> None:
    """Copy a directory that no task uses, and flush the copy. Raises Conflict on failure."""
    await _run(["cp", "-aT", "--reflink=auto", "--", str(source), str(target)])
    await flush(target)


async def flush(directory: Path) -> None:
    """Make the files in a directory durable. Raises Conflict on failure."""
    await _run(["sync", "--file-system", str(directory)])


async def _run(
    command: list[str], communicate: Callable[[Process], Awaitable[None]] | None = None
) -> list[WarningText]:
    """Run a worker, and return the lines of its stderr. Raises Conflict with the last line if the worker fails."""
    pipe = subprocess.PIPE
    process = await start_process(command, stdin=pipe, stdout=pipe, stderr=pipe, env={"LC_ALL": "C.UTF-8"})
    assert process.stdin is not None
    assert process.stdout is not None
    assert process.stderr is not None
    try:
        if communicate is not None:
            await communicate(process)
        await process.stdin.aclose()
        stderr = b"".join([chunk async for chunk in process.stderr])
        lines = stderr.decode(errors="replace").splitlines()
        if code := await process.wait():
            raise Conflict(lines[-1] if lines else f"its worker process failed with status {code}")
        return list(map(as_cost, lines))
    finally:
        with trio.CancelScope(shield=True):
            process.terminate()  # first, or a merge would take the end of its input for a complete archive
            await process.stdout.aclose()
            await process.stdin.aclose()
            with trio.move_on_after(UNDO_S if "merge" in command else 0):
                await process.wait()
            await process.aclose()
