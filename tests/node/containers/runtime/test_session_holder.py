"""Commands that are held for their clients: real processes, asked as an agent asks them."""

from __future__ import annotations

import itertools
import signal
from pathlib import Path

import pytest
import trio

from node.base.errors import NotFound
from node.containers.allocations.sessions.exec_process import ExecRequest, Holders, Session
from node.containers.runtime.session_holder import ABOUT, BUFFER_BYTES, CONTROL, END, READ, RUNS, WRITE

SESSION = Session("ana", "7.0.1", 60, 0.0)
WAIT_S = 10.0
tokens = map("{:032x}".format, itertools.count())


class Held:
    """One of them."""

    def __init__(self, holders: Holders) -> None:
        self.holders, self.token = holders, next(tokens)

    async def start(self, *words: str, tty: bool = False) -> Held:
        await self.holders.start(self.token, words, SESSION, ExecRequest(tty=tty, rows=30, columns=90))
        return self

    async def write(self, offset: int, data: bytes, ended: bool = False) -> int:
        return (await self.holders.ask(self.token, WRITE, offset, int(ended), data=data))[0]

    async def rest(self, out: bytes = b"") -> tuple[bytes, bytes, int]:
        """All that it writes, with what was read already, and how it ends."""
        err, code = b"", RUNS
        while code == RUNS:
            code, more, errors = await self.holders.ask(self.token, READ, len(out), len(err), WAIT_S)
            out, err = out + more, err + errors
        await self.holders.ask(self.token, END)
        return out, err, code


@pytest.fixture
def holders(tmp_path: Path) -> Holders:
    return Holders(tmp_path / ("long" * 40) / "sessions")


async def test_both_streams_and_the_exit_code_arrive_whole(holders: Holders) -> None:
    held = await Held(holders).start("/bin/sh", "-c", "head -c 3000000 /dev/zero; echo why >&2; exit 5")
    out, err, code = await held.rest()
    assert (len(out), err, code) == (3_000_000, b"why\n", 5)
    assert (await (await Held(holders).start("/nowhere")).rest())[2] == 127


async def test_a_piece_that_comes_again_counts_once(holders: Holders) -> None:
    held = await Held(holders).start("/bin/cat")
    assert [await held.write(0, b"abc"), await held.write(0, b"abc"), await held.write(2, b"cd")] == [3, 3, 4]
    assert await held.write(4, b"e", ended=True) == 5
    assert await held.rest() == (b"abcde", b"", 0)


async def test_input_waits_for_a_slow_reader_and_is_dropped_for_one_that_reads_no_more(holders: Holders) -> None:
    held = await Held(holders).start("/bin/sh", "-c", "sleep 0.3; wc -c")
    size = 4 * BUFFER_BYTES
    assert await held.write(0, bytes(size), ended=True) == size
    assert (await held.rest())[0].split() == [str(size).encode()]
    held = await Held(holders).start("/bin/sh", "-c", "exec <&-; sleep 0.3")
    assert await held.write(0, bytes(size), ended=True) == size
    assert await held.rest() == (b"", b"", 0)


async def test_the_next_agent_finds_what_runs_and_what_nobody_has_read(holders: Holders, tmp_path: Path) -> None:
    held = await Held(holders).start("/bin/sh", "-c", "echo before; read line; echo $line")
    await holders.ask(held.token, READ, 0, 0, WAIT_S)
    held.holders = Holders(next(tmp_path.iterdir()) / "sessions")
    assert held.holders.tokens() == [held.token]
    _, about, _ = await held.holders.ask(held.token, ABOUT)
    assert Session.read(about.decode(), 0.0) == SESSION
    await held.write(0, b"after\n")
    assert await held.rest() == (b"before\nafter\n", b"", 0)


async def test_a_terminal_has_a_size_and_passes_keys_on(holders: Holders) -> None:
    former = signal.signal(signal.SIGINT, signal.SIG_IGN)  # as a shell's `&` leaves it to an agent
    try:
        held = await Held(holders).start("/bin/sh", "-c", "stty size; read key; stty size; read more", tty=True)
    finally:
        signal.signal(signal.SIGINT, former)
    assert (await holders.ask(held.token, READ, 0, 0, WAIT_S))[1] == b"30 90\r\n"
    await holders.ask(held.token, CONTROL, 40, 100)
    await held.write(0, b"x\r")
    out = b""
    while b"40 100" not in out:
        out += (await holders.ask(held.token, READ, len(out), 0, WAIT_S))[1]
    await held.write(2, b"\x03")
    assert (await held.rest(out))[2] == 128 + signal.SIGINT


async def test_what_a_command_left_behind_holds_nobody_up(holders: Holders) -> None:
    held = await Held(holders).start("/bin/sh", "-c", "sleep 3 & echo ready")
    with trio.fail_after(2.5):
        assert await held.rest() == (b"ready\n", b"", 0)


async def test_the_end_kills_and_leaves_nothing(holders: Holders) -> None:
    held = await Held(holders).start("/bin/sh", "-c", "echo $$; exec sleep 60")
    _, out, _ = await holders.ask(held.token, READ, 0, 0, WAIT_S)
    await holders.ask(held.token, END)
    with trio.fail_after(WAIT_S):
        while Path(f"/proc/{int(out)}").exists() or holders.tokens():
            await trio.sleep(0.02)
    with pytest.raises(NotFound):
        await holders.ask(held.token, ABOUT)
