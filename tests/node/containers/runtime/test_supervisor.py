"""Tests for the supervisor in isolation: exit records, output retention, termination and cleanup."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from datetime import datetime
from pathlib import Path

import psutil
import pytest
import trio

from node.config.agent import AgentConfig
from node.containers.runtime import shutdown, supervisor
from node.containers.runtime.directory import ContainerDirectory
from node.containers.runtime.log_times import TimeMark, add_timestamps, offset_of_last, offset_since, time_marks_between
from node.containers.runtime.logs import await_reader, link_logs, read_log
from node.containers.runtime.protocol import Exit
from node.containers.runtime.spec import ContainerSpec
from node.containers.runtime.supervisor import SpawnedSupervisor, spawn, wait_gone
from tests.end_to_end.agents import is_running
from tests.waiting import eventually, until, until_exists

Start = Callable[..., ContainerDirectory]


@pytest.fixture
def start(program: tuple[str, ...], tmp_path: Path) -> Iterator[Start]:
    """Yield a function that runs a shell command under a supervisor. All supervisors are killed after the test."""
    spawned: list[SpawnedSupervisor] = []

    def start_supervisor(line: str, by: tuple[str, ...] = (), **orders: object) -> ContainerDirectory:
        directory = ContainerDirectory(tmp_path / f"c{len(spawned)}")
        directory.create(ContainerSpec(name="c", argv=("sh",)))
        directory.write_directives({"kind": "process", **orders}.items())
        spawned.append(
            spawn((*by, *program, str(directory.path), "/bin/sh", "-c", line), directory, {"PATH": os.environ["PATH"]})
        )
        return directory

    yield start_supervisor
    for one in spawned:
        one.close()
        try:
            os.kill(one.pid, signal.SIGKILL)
            os.waitpid(one.pid, 0)
        except ProcessLookupError, ChildProcessError:
            pass


async def exit_of(directory: ContainerDirectory) -> Exit:
    with trio.fail_after(20):
        await wait_gone(directory)
    ending = directory.exit()
    assert ending is not None
    return ending


async def output(directory: ContainerDirectory, size: int = 1) -> bytes:
    await until(lambda: len(read_log(directory.path, "stdout", 0, 1 << 20).data) >= size)
    return read_log(directory.path, "stdout", 0, 1 << 20).data


def now_ms() -> int:
    return time.time_ns() // 1_000_000


async def test_short_output_is_stored_completely(start: Start) -> None:
    directory = start("for i in 1 2 3; do echo line $i; done; echo oops >&2", log_bytes=16384)
    assert (await exit_of(directory)).exit_code == 0
    assert read_log(directory.path, "stdout", 0, 1000).data == b"line 1\nline 2\nline 3\n"
    assert read_log(directory.path, "stderr", 0, 1000).data == b"oops\n"


@pytest.mark.parametrize("excess", [0, 1])
async def test_output_is_complete_at_default_limit_and_has_gap_one_byte_past_it(start: Start, excess: int) -> None:
    limit = 64 << 20
    directory = start(f"head -c {limit + excess} /dev/zero", log_bytes=AgentConfig().runtime.log_bytes_max)
    assert (await exit_of(directory)).exit_code == 0
    after_head = read_log(directory.path, "stdout", limit // 2, 1)
    assert (after_head.size, after_head.offset) == (limit + excess, limit * 3 // 4 if excess else limit // 2)
    segments = list(directory.path.glob("stdout*"))
    assert sum(path.stat().st_size for path in segments) == (limit * 3 // 4 + 1 if excess else limit)
    for path in segments:  # pytest retains temporary directories
        path.unlink()


@pytest.mark.parametrize("lines", [100, 5_000, 30_000])
async def test_large_output_retains_head_and_tail_within_limit(start: Start, lines: int) -> None:
    bound = 16384
    total = lines * 8
    directory = start(f"seq -f %07.0f 1 {lines}", log_bytes=bound)
    await exit_of(directory)
    stored_bytes = sum(path.stat().st_size for path in directory.path.glob("stdout*"))
    assert stored_bytes <= bound
    assert stored_bytes == total or stored_bytes >= bound // 2
    seen = b""
    offset = 0
    while (chunk := read_log(directory.path, "stdout", offset, 1000)).data:
        for start_at in range(chunk.offset + (-chunk.offset % 8), chunk.offset + len(chunk.data) - 7, 8):
            line = chunk.data[start_at - chunk.offset :][:8]
            assert line == b"%07d\n" % (start_at // 8 + 1), "an offset tells the byte's place in the stream"
        seen += chunk.data
        offset = chunk.offset + len(chunk.data)
    assert offset == chunk.size == total
    assert seen.startswith(b"0000001\n")
    assert seen.endswith(b"%07d\n" % lines)


async def test_running_batch_tasks_share_the_quota_for_their_output(start: Start, tmp_path: Path) -> None:
    orders = {"log_bytes": 16384, "output_quota_bytes": 1 << 20, "output_lock": tmp_path / "lock"}
    line = "head -c 700000 /dev/zero"
    first = start(f"{line}; {until_exists(tmp_path / 'go')}", **orders)
    await output(first, 700_000)
    concurrent = start(line, **orders)
    assert (await exit_of(concurrent)).output_lost
    assert sum(path.stat().st_size for path in concurrent.path.glob("stdout*")) < 400_000
    (tmp_path / "go").touch()
    assert not (await exit_of(first)).output_lost
    assert not (await exit_of(start(line, **orders))).output_lost


async def test_slow_reader_gets_every_byte_because_command_blocks(start: Start, tmp_path: Path) -> None:
    bound = 16384
    lines = 30_000
    go = tmp_path / "go"
    directory = start(f"{until_exists(go)}; seq -f %07.0f 1 {lines}; echo end >&2", log_bytes=bound)
    await_reader(directory.path, "stdout", 0, 60)
    go.touch()
    seen = b""
    with trio.fail_after(30):
        while len(seen) < lines * 8:
            await until(lambda seen=seen: read_log(directory.path, "stdout", len(seen), 1).data)
            chunk = read_log(directory.path, "stdout", len(seen), 3000)
            assert chunk.offset == len(seen), "nothing is missing"
            seen += chunk.data
            await_reader(directory.path, "stdout", len(seen), 60)
            assert chunk.size - len(seen) <= bound + (64 << 10), "it takes no more than a pipe beyond its bound"
    assert seen == b"".join(b"%07d\n" % number for number in range(1, lines + 1))
    ending = await exit_of(directory)
    assert (ending.exit_code, ending.written) == (0, (len(seen), 4))


async def test_attached_log_reader_gets_output_left_in_pipe_at_exit(start: Start, tmp_path: Path) -> None:
    """The supervisor drains four segments between two polls.

    The reader has read those segments, but not the output that follows.
    """
    bound = 16384
    lines = 8_000
    os.mkfifo(go := tmp_path / "go")
    directory = start(f"read -r line <{go}; seq -f %07.0f 1 {lines}", log_bytes=bound)
    await_reader(directory.path, "stdout", 2 * bound, 60)
    with trio.fail_after(20):
        pid = await until(directory.supervisor_pid)
        command = await until(psutil.Process(pid).children)
        with go.open("w") as line:
            os.kill(pid, signal.SIGSTOP)
            line.write("\n")
        await until(lambda: command[0].status() == psutil.STATUS_ZOMBIE)
    os.kill(pid, signal.SIGCONT)
    assert (await exit_of(directory)).written == (lines * 8, 0)
    seen = b""
    while (chunk := read_log(directory.path, "stdout", 2 * bound + len(seen), 1 << 20)).data:
        assert chunk.offset == 2 * bound + len(seen), "nothing is missing"
        seen += chunk.data
    assert len(seen) == lines * 8 - 2 * bound


def test_reader_finds_tail_segment_after_concurrent_rotation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, content in (("stdout", b"heads..."), ("stdout.8", b"aaaa"), ("stdout.12", b"bbbb")):
        (tmp_path / name).write_bytes(content)
    listed = os.scandir

    def scandir_then_rotate(path: Path) -> Iterator[os.DirEntry[str]]:
        entries = list(listed(path))
        if (tmp_path / "stdout.8").exists():
            (tmp_path / "stdout.8").rename(tmp_path / "stdout.16")
            (tmp_path / "stdout.12").rename(tmp_path / "stdout.20")
        return iter(entries)

    monkeypatch.setattr("os.scandir", scandir_then_rotate)
    chunk = read_log(tmp_path, "stdout", 18, 100)
    assert (chunk.offset, chunk.data, chunk.size) == (18, b"aa", 24)


async def test_command_waits_for_reader_only_until_timeout(start: Start, tmp_path: Path) -> None:
    go = tmp_path / "go"
    directory = start(f"{until_exists(go)}; seq -f %07.0f 1 30000; echo end >&2", log_bytes=16384)
    await_reader(directory.path, "stdout", 0, 60)
    go.touch()
    await until(lambda: read_log(directory.path, "stdout", 0, 1).size >= 16384)
    await trio.sleep(0.5)
    assert directory.exit() is None
    assert read_log(directory.path, "stdout", 0, 1).size == 16384
    await_reader(directory.path, "stdout", 0, 0.3)
    assert (await exit_of(directory)).written == (240_000, 4)


async def test_leftover_processes_are_killed_when_command_exits(start: Start) -> None:
    nap = f"sleep {10_000_000 + os.getpid()}"
    directory = start(f"{nap} & setsid {nap} & (setsid {nap} &) ; sleep 0.1; exit 3")
    ending = await exit_of(directory)
    assert ending.exit_code == 3
    assert not [process for process in psutil.process_iter(["cmdline"]) if nap.split() == process.info["cmdline"]]


async def test_killing_supervisor_kills_its_command(start: Start) -> None:
    directory = start("echo $$; exec sleep 654")
    pid = int(await output(directory))
    supervisor.send_signal(directory, signal.SIGKILL)
    with trio.fail_after(10):
        await wait_gone(directory)
        await until(lambda: not is_running(pid))
    assert directory.exit() is None


async def test_command_inherits_no_descriptors_or_variables_from_agent(start: Start, tmp_path: Path) -> None:
    secret = os.open(tmp_path, os.O_RDONLY)
    os.set_inheritable(secret, True)
    try:
        directory = start("ls /proc/self/fd | wc -l; env | cut -d= -f1 | sort")
        await exit_of(directory)
    finally:
        os.close(secret)
    words = read_log(directory.path, "stdout", 0, 1000).data.split()
    assert words[0] == b"4", "stdin, stdout, stderr, and the directory that ls reads"
    assert set(words[1:]) <= {b"PATH", b"PWD", b"SHLVL", b"_", b"OLDPWD"}


async def test_lock_is_held_exactly_while_supervisor_runs(start: Start, tmp_path: Path) -> None:
    directory = start(until_exists(tmp_path / "end"))
    assert directory.is_locked()
    assert directory.is_locked(), "asking does not take it"
    with pytest.raises(BlockingIOError):
        directory.lock()
    (tmp_path / "end").touch()
    await exit_of(directory)
    assert not directory.is_locked()


async def test_silent_command_and_command_that_closes_pipes_both_exit(start: Start) -> None:
    quiet = start("exec >&- 2>&-; exit 5")
    closing = start("exit 6")
    assert (await exit_of(quiet)).exit_code == 5
    assert (await exit_of(closing)).exit_code == 6


async def test_death_by_signal_is_reported_like_a_shell(start: Start) -> None:
    ending = await exit_of(start("kill -SEGV $$"))
    assert (ending.exit_code, ending.signal) == (139, 11)


async def test_stop_requested_before_command_starts_is_not_lost(start: Start) -> None:
    directory = start("trap '' TERM; sleep 60")
    directory.write("stop", b"0")
    with trio.fail_after(10):
        # It may already have exited.
        await until(lambda: not (not supervisor.send_signal(directory, signal.SIGHUP) and directory.is_locked()))
        assert (await exit_of(directory)).exit_code in (None, 137)


async def test_peak_memory_and_cpu_time_are_measured(start: Start) -> None:
    ending = await exit_of(start("head -c 3000000 /dev/urandom | wc -c"))
    assert ending.cpu_ns > 1_000_000
    assert ending.memory_peak_bytes > 100_000


async def test_already_expired_lease_stops_command_immediately(start: Start) -> None:
    directory = start("sleep 0.2; exec sleep 60")
    directory.write("lease", b"1")
    supervisor.send_signal(directory, signal.SIGHUP)
    assert (await exit_of(directory)).lease_expired


async def test_missing_working_directory_is_reported(start: Start) -> None:
    ending = await exit_of(start("true", workdir="/no/such/place"))
    assert ending.exit_code is None
    assert ending.error is not None
    assert "No such file" in ending.error


async def test_supervisor_runs_in_its_own_session_and_process_group(start: Start) -> None:
    directory = start("sleep 60")
    pid = directory_pid(directory)
    assert os.getsid(pid) != os.getsid(0)
    assert os.getpgid(pid) == pid


async def test_ctrl_c_for_agent_does_not_stop_starting_container(start: Start) -> None:
    typed = "import os, sys; os.kill(os.getpid(), 2); os.execv(sys.argv[1], sys.argv[1:])"
    assert (await exit_of(start("sleep 0.1; exit 3", by=(sys.executable, "-c", typed)))).exit_code == 3


def directory_pid(directory: ContainerDirectory) -> int:
    return eventually("the supervisor starts", directory.supervisor_pid)


async def test_supervisor_uses_less_than_a_megabyte(program: tuple[str, ...], tmp_path: Path) -> None:
    directory = ContainerDirectory(tmp_path / "c")
    directory.create(ContainerSpec(name="c", argv=("sh",)))
    directory.write_directives([("kind", "process")])
    spawned = spawn((*program, str(directory.path), "/bin/sleep", "60"), directory, {})
    try:
        assert await spawned.started()
        rollup = Path(f"/proc/{spawned.pid}/smaps_rollup").read_text()
        pss_kb = next(int(line.split()[1]) for line in rollup.splitlines() if line.startswith("Pss:"))
        assert pss_kb < 1024
    finally:
        os.kill(spawned.pid, signal.SIGKILL)
        os.waitpid(spawned.pid, 0)


@pytest.mark.parametrize(
    "line", ["trap 'echo saved; exit 0' TERM; echo on; while :; do sleep 0.05; done", "echo on; sleep 60"]
)
async def test_host_shutdown_stops_command_gracefully_and_records_no_exit_code(start: Start, line: str) -> None:
    directories = [start(line), start(line)]
    for directory in directories:
        await output(directory)
    running = shutdown.running_containers(directories[0].path.parent)
    assert [container.name for container in running] == ["c0", "c1"]
    await shutdown.stop_all(running)
    assert shutdown.running_containers(directories[0].path.parent) == []
    for directory in directories:
        ending = await exit_of(directory)
        assert (ending.exit_code, ending.signal, ending.error) == (None, None, "its host was shut down")
        assert ending.started_unix_s is not None, "so it was lost, and did not fail to start"
        assert (b"saved" in await output(directory)) == ("saved" in line)


async def test_command_already_stopping_keeps_its_exit_code_on_shutdown(start: Start, tmp_path: Path) -> None:
    gate = tmp_path / "gate"
    directory = start(f"trap 'echo stopping; {until_exists(gate)}; exit 4' TERM; echo on; while :; do sleep 0.05; done")
    await output(directory)
    directory.write("stop", b"600000")
    assert supervisor.send_signal(directory, signal.SIGHUP)
    await output(directory, len("on\nstopping\n"))
    assert supervisor.send_signal(directory, signal.SIGTERM)
    gate.touch()
    assert (await exit_of(directory)).exit_code == 4


def test_supervisor_in_another_pid_namespace_is_not_signalled_by_pid(tmp_path: Path) -> None:
    """The recorded pid belongs to another process here, as when the host's shell targets an agent in its own PID
    namespace.
    """
    directory = ContainerDirectory(tmp_path / "c")
    directory.create(ContainerSpec(name="c", argv=("sh",)))
    lock = directory.lock()
    with subprocess.Popen(["sleep", "60"]) as bystander:
        try:
            boot = Path("/proc/sys/kernel/random/boot_id").read_text()
            directory.write("supervisor", f"pid {bystander.pid}\nboot {boot}".encode())
            assert shutdown.invisible_containers([directory]) == ["c"]
            assert not supervisor.send_signal(directory, signal.SIGTERM)
            assert bystander.poll() is None
        finally:
            bystander.kill()
            os.close(lock)


async def test_output_lines_are_timestamped(start: Start, tmp_path: Path) -> None:
    second = tmp_path / "second"
    third = tmp_path / "third"
    line = f"echo first; {until_exists(second)}; echo second; {until_exists(third)}; echo third; printf rest"
    earliest_ms = [now_ms()]
    latest_ms = []
    directory = start(line, log_bytes=16384)
    for printed, gate in ((b"first\n", second), (b"first\nsecond\n", third)):
        await output(directory, len(printed))
        latest_ms.append(now_ms())
        await trio.sleep(1.2)
        earliest_ms.append(now_ms())
        gate.touch()
    await exit_of(directory)
    latest_ms.append(now_ms())
    data = read_log(directory.path, "stdout", 0, 1000).data
    lines, used = add_timestamps(data, 0, time_marks_between(directory.path, "stdout", 0, len(data)), 1000, last=True)
    assert used == len(data)
    entries = [line.split(b" ", 1) for line in lines.splitlines()]
    assert [text for _, text in entries] == [b"first", b"second", b"third", b"rest"]
    for (at, text), phase in zip(entries, (0, 1, 2, 2), strict=True):
        at_ms = round(datetime.fromisoformat(at.decode()).timestamp() * 1000)
        assert earliest_ms[phase] <= at_ms <= latest_ms[phase], text
    assert offset_since(directory.path, "stdout", latest_ms[0] + 600) == len(b"first\n")
    assert offset_since(directory.path, "stdout", latest_ms[2] + 600) == len(data)


async def test_timestamp_files_rotate_with_output_and_use_an_eighth_of_limit(start: Start) -> None:
    directory = start("sleep 1.1; for i in $(seq 3000); do echo $i 123456789; done", log_bytes=16384)
    await exit_of(directory)
    names = {path.name for path in directory.path.glob("stdout*")}
    assert {path.name for path in directory.path.glob("times.*")} == {f"times.{name}" for name in names}
    assert sum(path.stat().st_size for path in directory.path.glob("times.*")) <= 16384 // 8 + 48
    link_logs(directory.path, directory.path.parent)
    assert (directory.path.parent / "times.stdout").exists()


def test_offset_of_last_lines_is_found_from_end(tmp_path: Path) -> None:
    lines = [b"%d\n" % number for number in range(40_000)]
    (tmp_path / "stdout").write_bytes(b"".join(lines[:30_000]))
    head = len(b"".join(lines[:30_000]))
    (tmp_path / f"stdout.{head}").write_bytes(b"".join(lines[30_000:]) + b"rest")
    end = len(b"".join(lines)) + 4
    for count in (0, 1, 2, 9_999, 10_001, 25_000, 50_000):
        wanted = b"".join([*lines, b"rest"][max(0, 40_001 - count) :])
        assert offset_of_last(tmp_path, "stdout", count) == end - len(wanted), count


def test_incomplete_line_is_withheld_unless_it_is_last() -> None:
    notes = [TimeMark(0, 1000), TimeMark(4, 61_000)]
    assert add_timestamps(b"one\ntwo", 0, notes, 1000, last=False) == (b"1970-01-01T00:00:01.000Z one\n", 4)
    assert add_timestamps(b"two", 4, notes, 1000, last=True) == (b"1970-01-01T00:01:01.000Z two\n", 3)


@pytest.mark.parametrize(("size", "count"), [(1_000_000, 1), (1_100_000, 2)])
def test_timestamps_split_only_lines_above_the_limit(size: int, count: int) -> None:
    text, used = add_timestamps(b"x" * size + b"\n", 0, [], 4 << 20, last=False)
    assert (text.count(b"\n"), text.count(b"x"), used) == (count, size, size + 1)
