"""Tests for the holder processes that run exec sessions for clients.

The tests use real processes and the agent's protocol.
"""

import itertools
import signal
from pathlib import Path

import pytest
import trio

from node.base.errors import NotFound
from node.containers.allocations.sessions.exec_process import ExecRequest, ExecSession, SessionHolders
from node.containers.runtime.session_holder import BUFFER_BYTES, CONTROL, END, METADATA, READ, RUNNING, WRITE
from tests.waiting import until

SESSION = ExecSession("ana", "7.0.1", 60, 0.0)
WAIT_S = 10.0
tokens = map("{:032x}".format, itertools.count())


class SessionClient:
    """A client for one session."""

    def __init__(self, holders: SessionHolders) -> None:
        self.holders = holders
        self.token = next(tokens)

    async def start(self, *argv: str, tty: bool = False) -> SessionClient:
        await self.holders.start(self.token, argv, SESSION, ExecRequest(tty=tty, rows=30, columns=90))
        return self

    async def write(self, offset: int, data: bytes, ended: bool = False) -> int:
        return (await self.holders.request(self.token, WRITE, offset, int(ended), data=data))[0]

    async def read_to_exit(self, out: bytes = b"") -> tuple[bytes, bytes, int]:
        """Read until the command exits, and return its stdout, stderr and exit code.

        `out` is the part of stdout that the caller has already read.
        """
        err = b""
        code = RUNNING
        while code == RUNNING:
            code, more, errors = await self.holders.request(self.token, READ, len(out), len(err), WAIT_S)
            out = out + more
            err = err + errors
        await self.holders.request(self.token, END)
        return out, err, code


@pytest.fixture
def holders(tmp_path: Path) -> SessionHolders:
    return SessionHolders(tmp_path / ("long" * 40) / "sessions")


async def test_stdout_stderr_and_exit_code_are_delivered_completely(holders: SessionHolders) -> None:
    client = await SessionClient(holders).start("/bin/sh", "-c", "head -c 3000000 /dev/zero; echo why >&2; exit 5")
    out, err, code = await client.read_to_exit()
    assert (len(out), err, code) == (3_000_000, b"why\n", 5)
    assert (await (await SessionClient(holders).start("/nowhere")).read_to_exit())[2] == 127


async def test_repeated_input_is_written_once(holders: SessionHolders) -> None:
    client = await SessionClient(holders).start("/bin/cat")
    assert [await client.write(0, b"abc"), await client.write(0, b"abc"), await client.write(2, b"cd")] == [3, 3, 4]
    assert await client.write(4, b"e", ended=True) == 5
    assert await client.read_to_exit() == (b"abcde", b"", 0)


async def test_input_blocks_for_slow_reader_and_is_dropped_after_stdin_closes(holders: SessionHolders) -> None:
    client = await SessionClient(holders).start("/bin/sh", "-c", "sleep 0.3; wc -c")
    size = 4 * BUFFER_BYTES
    assert await client.write(0, bytes(size), ended=True) == size
    assert (await client.read_to_exit())[0].split() == [str(size).encode()]
    client = await SessionClient(holders).start("/bin/sh", "-c", "exec <&-; sleep 0.3")
    assert await client.write(0, bytes(size), ended=True) == size
    assert await client.read_to_exit() == (b"", b"", 0)


async def test_restarted_agent_finds_running_session_and_unread_output(holders: SessionHolders, tmp_path: Path) -> None:
    client = await SessionClient(holders).start("/bin/sh", "-c", "echo before; read line; echo $line")
    await holders.request(client.token, READ, 0, 0, WAIT_S)
    client.holders = SessionHolders(next(tmp_path.iterdir()) / "sessions")
    assert client.holders.tokens() == [client.token]
    _, about, _ = await client.holders.request(client.token, METADATA)
    assert ExecSession.from_metadata(about.decode(), 0.0) == SESSION
    await client.write(0, b"after\n")
    assert await client.read_to_exit() == (b"before\nafter\n", b"", 0)


async def test_terminal_supports_resizing_and_forwards_keys(holders: SessionHolders) -> None:
    former = signal.signal(signal.SIGINT, signal.SIG_IGN)  # as for an agent started with `&`
    try:
        client = await SessionClient(holders).start(
            "/bin/sh", "-c", "stty size; read key; stty size; read more", tty=True
        )
    finally:
        signal.signal(signal.SIGINT, former)
    out = b""
    with trio.fail_after(3 * WAIT_S):
        while b"\n" not in out:  # The terminal passes on the text and the line ending separately.
            out += (await holders.request(client.token, READ, len(out), 0, WAIT_S))[1]
    assert out == b"30 90\r\n"
    await holders.request(client.token, CONTROL, 40, 100)
    await client.write(0, b"x\r")
    while b"40 100" not in out:
        out += (await holders.request(client.token, READ, len(out), 0, WAIT_S))[1]
    await client.write(2, b"\x03")
    assert (await client.read_to_exit(out))[2] == 128 + signal.SIGINT


async def test_background_process_does_not_delay_session_exit(holders: SessionHolders, tmp_path: Path) -> None:
    (running := tmp_path / "running").touch()
    line = f"while [ -e {running} ]; do sleep 0.05; done & echo ready"
    try:
        client = await SessionClient(holders).start("/bin/sh", "-c", line)
        with trio.fail_after(WAIT_S):
            assert await client.read_to_exit() == (b"ready\n", b"", 0)
    finally:
        running.unlink()


async def test_closing_session_kills_command_and_cleans_up(holders: SessionHolders) -> None:
    client = await SessionClient(holders).start("/bin/sh", "-c", "echo $$; exec sleep 60")
    _, out, _ = await holders.request(client.token, READ, 0, 0, WAIT_S)
    await holders.request(client.token, END)
    await until(lambda: not Path(f"/proc/{int(out)}").exists() and not holders.tokens(), WAIT_S)
    with pytest.raises(NotFound):
        await holders.request(client.token, METADATA)
