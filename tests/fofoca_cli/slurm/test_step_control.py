"""Test the signals, streams and limits of a step. Each rule that C and Python both implement runs against both."""

import os
import pty
import re
import select
import signal
import subprocess
from functools import partial
from pathlib import Path

import pytest

from fofoca_cli.slurm.commands.output_files import (
    open_shared_files,
    shared_file_directives,
    shared_patterns,
    truncate_output_files,
)
from fofoca_cli.slurm.commands.scancel import EXIT_NO_STEP
from fofoca_cli.slurm.commands.scontrol_steps import JobProcess, job_processes
from fofoca_cli.slurm.commands.step_input import PartInput, copy_input
from fofoca_cli.slurm.commands.step_output import EVENT, MESSAGE, LineJoiner, atomic_pieces
from fofoca_cli.slurm.options.programs import with_prolog_and_epilog
from fofoca_cli.slurm.options.sbatch_options import SRUN
from fofoca_cli.slurm.options.steps import StepRequest, encode_launch_spec
from node.containers.runtime import steps
from tests.waiting import eventually

WITH_WORKER = "sleep 600 & echo $!; wait"


@pytest.fixture(params=[(), ("--open-mode=truncate",)], ids=["c", "python"])
def options(request):
    """Return options that select an implementation and change nothing else."""
    return request.param


@pytest.fixture
def start(job, options):
    return partial(job.start, *options)


def is_alive(pid):
    try:
        return ") Z " not in Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return False


@pytest.mark.parametrize(
    ("pattern", "name"),
    [
        ("%3a-%3A-%3j-%2t%2n%2s", "004-007-009-000000"),
        ("%5J-%5u-%5N-%x", "9.0-ana-n1-fit"),
        ("%99a", "0000000004"),
        ("%%t-%3%-%q-%3q-%", "%t-%-%q-%3q-%"),
        ("a%3", "a%3"),
        ("\\%j-%t", "%j-%t"),
    ],
)
def test_file_patterns_expand_alike(job, pattern, name):
    job.environment |= {
        "SLURM_ARRAY_JOB_ID": "7",
        "SLURM_ARRAY_TASK_ID": "4",
        "SLURM_JOB_ID": "9",
        "SLURM_JOB_NAME": "fit",
    }
    job("-o", pattern, "true")
    (job.directory / name).unlink()
    request = StepRequest(tasks=1, node_count=1)
    truncate_output_files(SRUN.parse(["-o", pattern]), request, 0, ["n1"], job.environment, str(job.directory))
    assert os.listdir(job.directory) == [name]


def test_ctrl_c_reaches_the_tasks(job, start):
    step = start("-X", "env", "--default-signal", "sh", "-c", "echo; exec sleep 600")
    step.stdout.readline()
    step.send_signal(signal.SIGINT)
    assert step.wait(30) == 130


def test_ctrl_c_prints_the_status_and_aborts_when_repeated(job, start):
    step = start("sh", "-c", WITH_WORKER)
    step.stdout.readline()
    step.send_signal(signal.SIGINT)
    assert {step.stderr.readline(), step.stderr.readline()} == {
        "srun: interrupt (one more within 1 sec to abort)\n",
        "srun: StepId=7.0 task 0: running\n",
    }
    eventually("the step is aborted", lambda: step.send_signal(signal.SIGINT) or step.poll() is not None)
    assert "forcing job termination" in step.stderr.read()


@pytest.mark.parametrize("flags", [(), ("--task-epilog=true",)])
def test_warning_reaches_the_task_and_spares_its_worker(job, start, flags):
    step = start(*flags, "sh", "-c", f"trap : USR1; {WITH_WORKER}; read line; kill $!; wait $!")
    step.stdout.readline()
    assert job("--signal", "1", str(signal.SIGUSR1.value))[0] == EXIT_NO_STEP
    assert job("--signal", "0", str(signal.SIGUSR1.value))[0] == 0
    step.communicate("\n", timeout=30)
    assert step.returncode == 128 + signal.SIGTERM


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGUSR1])
def test_workers_end_with_their_step(start, number):
    # A labelled line shows that the launcher has finished starting the tasks.
    step = start("-l", "sh", "-c", WITH_WORKER)
    worker = int(step.stdout.readline().split()[1])
    step.send_signal(number)
    eventually("the worker has exited", lambda: not is_alive(worker))


def test_changed_time_limit_is_recorded_and_enforced(job, start):
    step = start("sh", "-c", WITH_WORKER)
    step.stdout.readline()
    job("--limit", "0", "300")
    assert [record.time_limit_s for record in steps.read(job.list)] == [300]
    job("--limit", "0", "1")
    assert re.search(r"STEP 7\.0 ON n1 CANCELLED AT \S+ DUE TO TIME LIMIT", step.communicate(timeout=30)[1])
    assert [(record.timed_out, record.code) for record in steps.read(job.list)] == [(True, 143)]


def test_step_fails_at_its_time_limit_even_if_its_tasks_exit_with_zero(job, start):
    step = start("sh", "-c", f"trap 'exit 0' TERM; {WITH_WORKER}")
    step.stdout.readline()
    job("--limit", "0", "1")
    assert step.wait(timeout=30) == 1


@pytest.mark.parametrize("memory", ["--mem=1G", "--mem=1024", "--mem-per-cpu=1024mb"])
def test_steps_take_turns_with_memory(job, start, memory):
    job.environment |= {"SLURM_MEM_PER_NODE": "1030"}
    first = start(memory, "sh", "-c", "echo; cat")
    first.stdout.readline()
    assert job("--mem=6", "true") == (0, [], "")
    second = job.start("--mem=7", "true")
    eventually("the second step waits", lambda: "nanosleep" in Path(f"/proc/{second.pid}/wchan").read_text())
    first.communicate(timeout=30)
    assert second.wait(30) == 0


def test_large_input_does_not_deadlock(job, options):
    text = f"{'x' * 999}\n" * 600
    assert len(job(*options, "-n2", "-l", "sed", "p", text=text)[1]) == 2400
    script = "if [ $SLURM_PROCID = 0 ]; then wc -l >done; else cat done; fi"
    os.mkfifo(job.directory / "done")
    assert job(*options, "-n2", "sh", "-c", script, text=text)[1] == ["600"]


def test_input_larger_than_the_buffer_arrives_intact(job):
    text = os.urandom(10 << 20).hex()
    (job.directory / "expected").write_text(text)
    assert job("-n2", "sh", "-c", "sleep 0.$((SLURM_PROCID * 3)); cmp expected", text=text) == (0, [], "")


def test_exited_part_does_not_hold_up_the_input_of_others(tmp_path):
    (tmp_path / "input").write_bytes(bytes(1 << 20))
    exited = PartInput(b"")
    reading = PartInput(b"")
    with open(tmp_path / "input") as file:
        copy_input(file.fileno(), [exited, reading])
        eventually("the queue is full", exited.pieces.full)
        exited.close()
        assert sum(map(len, iter(partial(reading.pieces.get, timeout=30), b""))) == 1 << 20


def test_unread_output_does_not_block_signals(job):
    step = job.start("-l", "yes")
    with open(f"/proc/{step.pid}/fd/1", "w") as pipe:
        eventually("the pipe is full", lambda: not select.select([], [pipe], [], 0)[1])
    step.terminate()
    assert step.wait(30) == 143


def test_background_step_reads_the_terminal_only_in_the_foreground(job, options):
    os.mkfifo(job.directory / "started")
    script = 'set -m; "$@" & cat started; read own; fg; echo $own $? >>lines'
    words = [job.program, *options, "sh", "-c", "echo >started; head -n1 >lines"]
    keyboard, terminal = pty.openpty()
    try:
        os.write(keyboard, b"shell\ntask\n")
        subprocess.run(
            ["setsid", "--ctty", "bash", "-c", script, "bash", *words],
            stdin=terminal,
            stderr=terminal,
            cwd=job.directory,
            env=job.environment,
            timeout=30,
            check=True,
        )
    finally:
        os.close(keyboard)
        os.close(terminal)
    assert (job.directory / "lines").read_text() == "task\nshell 0\n"


def test_wait_lists_the_tasks_that_it_ends(job):
    errors = job("-O", "-n4", "-W1", "sh", "-c", "[ $SLURM_PROCID = 1 ] || exec sleep 600")[2]
    assert "StepId=7.0 tasks 0,2-3: running\nsrun: StepId=7.0 task 1: exited\n" in errors


def test_users_variable_makes_a_failed_task_stop_its_step(job):
    job.environment |= {"SLURM_KILL_BAD_EXIT": "1"}
    step = job.start("-n2", "sh", "-c", 'test "$SLURM_PROCID" = 0 || exit 3; exec sleep 600')
    assert step.wait(30) != 0


@pytest.mark.slow
def test_hanging_task_epilog_is_killed(tmp_path):
    epilog = tmp_path / "epilog"
    epilog.write_text("#!/bin/sh\nsleep 60\n")
    epilog.chmod(0o755)
    words = with_prolog_and_epilog(["true"], "", str(epilog))
    assert b"TaskEpilog failed" in subprocess.run(words, capture_output=True, timeout=30, check=True).stderr


def test_processes_are_listed_with_their_step_and_rank(job):
    job("true")
    task, worker = map(int, job.start("sh", "-c", "env -i sleep 600 & echo $$ $!; wait").stdout.readline().split())
    assert {JobProcess(task, "7", "1", "0", "0"), JobProcess(worker, "7", "1")} <= set(job_processes())


def test_export_all_needs_no_interpreter(job):
    job.environment["SLURM_EXPORT_ENV"] = "NONE"
    step = job.start("--export=ALL", "sh", "-c", "echo $PPID $USER")
    assert step.communicate(timeout=30) == (f"{step.pid} ana\n", "")


def test_claim_takes_the_first_candidate_with_enough_gpus(job):
    job.environment |= {"FOFOCA_NODES": "n1,n2,n3", "SLURM_FOFOCA_GPUS_PER_NODE": "4,0,2"}
    claims = (job.start("--claim", "0", "1", "1", "1", "2", "name", "1", "2", "0") for _ in range(3))
    assert [claim.stdout.readline() for claim in claims] == ["0 3 2\n", "1 3 0\n", "2 12 0\n"]


def test_labelled_lines_stay_whole(job, options):
    expected = sorted(f"{rank}: {text}" for rank in (0, 1) for text in (*range(1, 30001), "end"))
    is_intact = job(*options, "-n2", "-l", "sh", "-c", "seq 30000; printf end")[1] == expected
    assert is_intact


def test_unbuffered_labelled_prompt_appears(start):
    assert start("-n2", "-lu", "sh", "-c", "printf name; cat").stdout.read(7).endswith(": name")


def test_relay_writes_whole_lines_and_releases_prompts():
    joiner = LineJoiner()
    assert [joiner.add(chunk) for chunk in (b"a\nb", b"c\nname?", b"")] == [b"a\n", b"bc\n", b"name?"]
    lines = [bytes(3000) + b"\n", bytes(3000) + b"\n", bytes(5000) + b"\n", b"end"]
    assert list(atomic_pieces(b"".join(lines))) == lines


def test_step_of_a_stopped_srun_can_be_cancelled(job, start):
    step = start("sh", "-c", WITH_WORKER)
    step.stdout.readline()
    step.send_signal(signal.SIGSTOP)
    job("--signal", "0", str(signal.SIGKILL.value))
    assert step.wait(30) == 137


def run_part(job, options, script, *, is_relayed=True):
    """Run both tasks of a step in a part that reports its events as a remote one does."""
    parsed = SRUN.parse([*options, "sh", "-c", script])
    directives = shared_file_directives(parsed, is_relayed=is_relayed)
    request = StepRequest(tasks=2, node_count=1)
    spec = encode_launch_spec(parsed, request, 0, 0, job.environment, str(job.directory), directives=directives)
    part = job.start("--part", "2" if is_relayed else "0")
    out, err = part.communicate(spec.decode(), timeout=30)
    return part.returncode, out, EVENT.sub(b"", err.encode())


@pytest.mark.parametrize(
    ("options", "out", "err", "files"),
    [
        (("-o", "f"), "o\ne\n", b"", []),
        (("-o", "f", "-e", "f"), "o\ne\n", b"", []),
        (("-o", "f", "-e", "g"), "o\n", b"e\n", []),
        (("-o", "f", "-e", "%n"), "o\n", b"", ["0"]),
        (("-o", "%N", "-e", "f"), "", b"e\n", ["n1"]),
        (("-o", "/dev/null"), "", b"", []),
    ],
)
def test_remote_part_relays_the_output_for_shared_files(job, options, out, err, files):
    script = "[ $SLURM_PROCID = 0 ] || { echo o; echo e >&2; }"
    assert run_part(job, options, script) == (0, out, err)
    assert os.listdir(job.directory) == files


def test_messages_of_a_remote_part_are_separate_from_a_shared_error_file(job):
    _, _, err = run_part(job, ("-e", "f"), "echo e >&2; exit 3")
    assert MESSAGE.sub(b"", err) == b"e\ne\n"
    assert all(message.endswith(b"Exited with exit code 3") for message in MESSAGE.findall(err))
    _, _, err = run_part(job, ("-e", "f", "-i", "missing"), "true")
    assert MESSAGE.findall(err) == [b"error: missing: No such file or directory"]


def test_shared_file_gets_whole_lines_and_no_added_bytes(job):
    run_part(job, ("-o", "f"), "printf a; sleep 0.2; echo b", is_relayed=False)
    assert (job.directory / "f").read_text() == "ab\nab\n"
    run_part(job, ("-o", "f"), "printf a", is_relayed=False)
    assert (job.directory / "f").read_text() == "aa"


def test_step_fails_if_its_copied_output_cannot_be_written(job):
    (job.directory / "f").symlink_to("/dev/full")
    code, _, err = run_part(job, ("-o", "f"), "echo a; echo b", is_relayed=False)
    assert (code, err.count(b"Lost output of the step's tasks on n1: No space left on device")) == (1, 1)


@pytest.mark.parametrize(("mode", "earlier"), [("truncate", ""), ("append", "old ")])
@pytest.mark.parametrize(("errors", "expected"), [((), "out err"), (("-e", "g"), "out ")])
def test_srun_opens_the_shared_files(tmp_path, monkeypatch, mode, earlier, errors, expected):
    monkeypatch.chdir(tmp_path)
    Path("f7.3").write_text("old ")
    parsed = SRUN.parse(["-o", "f%J", "--open-mode", mode, *errors, "true"])
    stdout, stderr = open_shared_files(parsed, 3, {"SLURM_JOB_ID": "7"})
    os.write(stdout, b"out ")
    os.write(stderr, b"err")
    for descriptor in {stdout, stderr}:
        os.close(descriptor)
    assert Path("f7.3").read_text() == earlier + expected


def test_file_for_both_streams_is_prepared_once():
    assert shared_patterns(SRUN.parse(["-o", "f", "-e", "f", "true"])) == {"output": "f"}
