"""A task's output arrives complete through a real agent, however small its log limit, or the missing part is
reported.
"""

import fcntl
import re
import struct
import subprocess
import termios
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.end_to_end.agents import Agents
from tests.end_to_end.command_line import FOFOCA, CommandLine, eventually

LOG_LIMIT_BYTES = 16 << 10
QUOTA_BYTES = 1 << 20
LINES = 200_000
PIPE_BYTES = 60 << 10
WRITTEN = "".join(f"{number}\n" for number in range(1, LINES + 1)).encode()
SMALL = ("--cpu", "100m", "--memory", "16M")


@pytest.fixture(scope="module")
def agents(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agents]:
    agents = Agents(tmp_path_factory.mktemp("agents"), 1)
    config = agents["n1"].config
    limits = f"[files]\noutput_bytes = {QUOTA_BYTES}\n[runtime]\nlog_bytes_max = {LOG_LIMIT_BYTES}\n"
    config.write_text(config.read_text().replace("[runtime]\n", limits))
    try:
        agents.start()
        yield agents
    finally:
        agents.end()


@pytest.fixture
def fofoca(agents: Agents) -> CommandLine:
    return CommandLine("none", {"FOFOCA_API": agents["n1"].url, "FOFOCA_TOKEN": agents["n1"].token})


def test_slow_reader_gets_all_output_and_late_reader_is_warned_of_gap(fofoca: CommandLine, agents: Agents) -> None:
    words = [FOFOCA, "run", "--name", "slow", *SMALL, "--", "seq", "1", str(LINES)]
    with subprocess.Popen(words, stdout=subprocess.PIPE, bufsize=0, env=fofoca.full_environment()) as run:
        assert run.stdout is not None
        eventually("the pipe is full, and all behind it waits", lambda: _unread(run) >= PIPE_BYTES)
        assert b"".join(iter(lambda: run.stdout.read(1 << 20), b"")) == WRITTEN
    assert run.returncode == 0
    (job,) = (job["id"] for job in agents["n1"].get("/v1/jobs") if job["name"] == "slow")
    late = fofoca("logs", job)
    assert late.code == 74
    (missing,) = re.findall(r"^fofoca: ([\d,]+) bytes of stdout between byte 1,056,768 and", late.err)
    assert len(late.out) + int(missing.replace(",", "")) == len(WRITTEN)
    assert len(late.out) >= LOG_LIMIT_BYTES * 3 // 4
    assert late.out.endswith(f"{LINES}\n")


@pytest.mark.parametrize("array", [(), ("--array", "0-2", "--reuse")])
def test_batch_output_is_whole_or_its_task_fails(fofoca: CommandLine, array: tuple[str, ...]) -> None:
    within = fofoca.ok("submit", "--wait", *SMALL, *array, "--", "seq", 20_000).out.strip()
    assert fofoca.ok("logs", f"{within}.0").out.split() == [str(number) for number in range(1, 20_001)]
    beyond = fofoca("submit", "--wait", *SMALL, *array, "--", "seq", 60_000 if array else LINES)
    assert beyond.code == 1
    assert "output exceeds your quota of 1" in beyond.err


def _unread(run: subprocess.Popen[bytes]) -> int:
    assert run.stdout is not None
    return int(struct.unpack("i", fcntl.ioctl(run.stdout, termios.FIONREAD, b"    "))[0])


def test_run_cancels_job_when_its_reader_closes(fofoca: CommandLine, agents: Agents) -> None:
    words = [FOFOCA, "run", "--name", "unread", *SMALL, "--", "yes"]
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=fofoca.full_environment()) as run:
        assert run.stdout is not None
        assert run.stdout.readline() == b"y\n"
        run.stdout.close()
        assert run.wait(40) == 141
        assert run.stderr is not None
        assert run.stderr.read() == b""
    states = [job["state"] for job in agents["n1"].get("/v1/jobs") if job["name"] == "unread"]
    assert states == ["cancelled"]


def test_last_output_of_crashing_service_is_available(fofoca: CommandLine, agents: Agents) -> None:
    job = int(fofoca.ok("submit", *SMALL, "--kind", "service", "--", "sh", "-c", "echo FATAL; exit 1").out)
    eventually("it crashed twice", lambda: len(agents["n1"].task(job)["previous"]) > 1)
    for words in (("logs", job), ("logs", "--previous", job), ("logs", "--attempt", 1, job)):
        assert fofoca.ok(*words).out == "FATAL\n"
    first, second, *_ = fofoca.ok("explain", job).out.splitlines()
    assert first.endswith("exit code 1")
    assert second.strip() == "FATAL"
    fofoca.ok("cancel", job)


def test_run_survives_restart_of_its_agent(fofoca: CommandLine, agents: Agents) -> None:
    line = "for i in 1 2 3 4 5 6; do echo $i; sleep 0.5; done"
    with subprocess.Popen(
        [FOFOCA, "run", "--name", "long", *SMALL, "--", "sh", "-c", line],
        stdout=subprocess.PIPE,
        env=fofoca.full_environment(),
    ) as run:
        assert run.stdout is not None
        assert run.stdout.readline() == b"1\n"
        agents["n1"].kill()
        agents["n1"].start()
        assert run.stdout.read() == b"2\n3\n4\n5\n6\n"
        assert run.wait(60) == 0
    eventually("it is back", agents["n1"].is_responding)


@pytest.mark.parametrize("words", [("run", *SMALL, "--", "echo", "x"), ("jobs",)])
def test_stdout_write_error_is_reported(words: tuple[str, ...], fofoca: CommandLine, agents: Agents) -> None:
    with Path("/dev/full").open("wb") as full:
        done = subprocess.run([FOFOCA, *words], stdout=full, stderr=subprocess.PIPE, env=fofoca.full_environment())
    assert done.returncode == 74
    assert (b"Cannot write stdout" if words[0] == "run" else b"Cannot write the output") in done.stderr
    assert b"No space left on device" in done.stderr


def test_run_works_with_closed_standard_streams(fofoca: CommandLine, agents: Agents) -> None:
    """Otherwise sockets would reuse the closed file descriptors and receive the output."""
    line = f"{FOFOCA} run --name closed {' '.join(SMALL)} -- echo hello <&- >&-"
    done = subprocess.run(["sh", "-c", line], stderr=subprocess.PIPE, env=fofoca.full_environment())
    assert (done.returncode, done.stderr) == (0, b"")
