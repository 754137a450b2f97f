"""Root's lab runs work in the real directory, and a running lab can grow."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.end_to_end.command_line import DEFAULT_LAB, FOFOCA, CommandLine, eventually, stop
from tests.waiting import HANG_S

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.lxc]


@pytest.fixture(scope="module")
def lab(fofoca: CommandLine) -> Iterator[CommandLine]:
    fofoca.environment |= DEFAULT_LAB
    fofoca.ok("lab", "up", "--nodes", 1)
    yield fofoca
    fofoca("lab", "down")


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "my project").mkdir(mode=0o700)
    monkeypatch.chdir(tmp_path / "my project")


def test_command_has_the_directory_and_environment_of_their_owner(lab: CommandLine, tmp_path: Path, monkeypatch):
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "env"], check=True, umask=0o077)
    monkeypatch.setenv("VIRTUAL_ENV", str(tmp_path / "env"))
    Path("data").touch(mode=0o600)
    for path in (".", "data"):
        os.chown(path, 4321, 4322)
    result = lab.ok("run", "sh", "-c", "pwd; $VIRTUAL_ENV/bin/python -c 'import sys; print(sys.prefix)'; cp data out")
    assert result.out.splitlines() == [os.getcwd(), str(tmp_path / "env")]
    assert "warning" not in result.err
    assert (Path("out").stat().st_uid, Path("out").stat().st_gid) == (4321, 4322)


def test_task_cannot_gain_root(lab: CommandLine, monkeypatch) -> None:
    Path("program").touch()
    attempts = (
        "chmod u+s program", "chmod g+s program", "unshare --user true", "test -w /etc/passwd", "test -w ~root/.bashrc",
        f"{sys.executable} -c 'import os; os.open(\"new\", os.O_CREAT, 0o4755)'", "test -r /etc/shadow",
    )  # fmt: skip
    script = "".join(f"{attempt} && echo {number}; " for number, attempt in enumerate(attempts))
    assert lab.ok("run", "sh", "-c", f"exec 2>/dev/null; {script} id -un").out == "nobody\n"
    monkeypatch.chdir("/etc")
    result = lab("run", "test", "-w", ".")
    assert result.code == 1
    assert "can only read /etc" in result.err


def test_array_script_schedule_and_service_write_to_the_directory(lab: CommandLine) -> None:
    Path("job.sh").write_text("#!/bin/sh\necho $SLURM_ARRAY_TASK_ID\n")
    job = int(lab.ok("submit", "--wait", "--array", "1-5", "job.sh").out)
    assert [Path(f"slurm-{job}_{index}.out").read_text() for index in range(1, 6)] == [f"{n}\n" for n in range(1, 6)]
    lab.ok("schedule", "create", "cron", "--every", "5s", "--", "touch", "scheduled")
    lab.ok("service", "deploy", "web", "--cpu", "100m", "--", "bash", "-c", "touch served; sleep 600")
    eventually("both have written their files", lambda: Path("scheduled").exists() and Path("served").exists())
    lab.ok("schedule", "rm", "cron")
    lab.ok("service", "rm", "web")


def test_rows_share_containers_but_no_state(lab: CommandLine) -> None:
    """The directory is below /tmp, of which the rest is emptied between tasks."""
    values = ["long", "a b; $(id)", "fail", *(f"row {number}" for number in range(57))]
    Path("rows").write_text("\n".join(values))
    line = """printf '[%s]' "$@" "$FOFOCA_ROW_line" $FOFOCA_TASK_INDEX; echo; ls /tmp/left /dev/shm/left 2>/dev/null
        grep -l '^tail' /proc/[0-9]*/comm; readlink /proc/self/ns/pid >namespace.$FOFOCA_TASK_INDEX
        stat -c %z /run/job >>namespace.$FOFOCA_TASK_INDEX; touch /tmp/left /dev/shm/left; tail -f /dev/null &
        case $1 in long) until [ -e go ]; do sleep 0.1; done;; fail) exit 3;; esac"""
    job = lab.submit("--each-line", "rows", "--", "sh", "-c", line, "sh", "{}", "end")
    eventually("the long task runs", lambda: lab.task(job, 1)["state"] == "running")
    assert lab.ok("exec", f"{job}.1", "--", "sh", "-c", "echo $FOFOCA_ROW_line; touch go").out == "long\n"
    lab("wait", job)
    assert [task["exit_code"] for task in lab.job(job)["tasks"]] == [3 * (value == "fail") for value in values]
    for index in (1, 2, 3, 30, 60):
        value = values[index - 1]
        assert lab.ok("logs", f"{job}.{index}").out == f"[{value}][end][{value}][{index}]\n"
    containers = [path.read_text() for path in Path().glob("namespace.*")]
    assert len(set(containers)) < len(containers) == len(values)


def shell(lab: CommandLine, line: str) -> subprocess.CompletedProcess[str]:
    command = ["bash", "-c", f"PATH={Path(FOFOCA).parent}:$PATH; {line}"]
    environment = lab.full_environment()
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=HANG_S, check=False)


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("seq 5 >lines; fofoca run --image busybox wc -l <lines", "5"),
        ("seq 900000 | fofoca run sh -c 'tail -1 /dev/stdin'", "900000"),
        ("(until [ -e started ]; do sleep 0.1; done; echo late) | fofoca run sh -c 'touch started; cat'", "late"),
        ("yes | fofoca run head -1", "y"),
        ("seq 3 | fofoca run --array 1-2 wc -l | cut -d' ' -f2", "3 3"),
        ("seq 3 | fofoca run --retries 1 sh -c 'wc -l; [ $FOFOCA_ATTEMPT = 2 ]'", "3 3"),
        ('seq 2 | while read n; do fofoca run -n sh -c "cat; echo $n"; done', "1 2"),
        ("seq 2 >lines; while read n; do fofoca run echo $n; done <lines", "1 2"),
    ],
    ids=["file", "large", "slow", "endless", "array", "retry", "loop", "file-loop"],
)
def test_every_attempt_receives_the_redirected_input(lab: CommandLine, line: str, expected: str) -> None:
    done = shell(lab, line)
    assert (done.returncode, done.stdout.split()) == (0, expected.split()), done.stderr


def test_run_does_not_wait_for_a_silent_pipe(lab: CommandLine) -> None:
    process = lab.start("run", "true", stdin=subprocess.PIPE)
    try:
        assert process.wait(HANG_S) == 0
    finally:
        stop(process)


def test_job_is_cancelled_if_a_retry_cannot_get_the_whole_input(lab: CommandLine) -> None:
    done = shell(lab, "head -c 70M /dev/zero | fofoca run --retries 1 sh -c 'wc -c; [ $FOFOCA_ATTEMPT = 2 ]'")
    assert (done.returncode, done.stdout) == (74, f"{70 << 20}\n")
    assert "Redirect it from a file" in done.stderr
    assert "--no-input" in shell(lab, "yes | fofoca run --reuse --array 1-2 cat").stderr


def test_prints_of_python_survive_a_signal(lab: CommandLine, monkeypatch) -> None:
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    program = "import os; print('partial'); os.kill(os.getpid(), 15)"
    assert lab("run", "--", sys.executable, "-c", program).out == "partial\n"
    assert lab("run", "--env", "PYTHONUNBUFFERED=", "--", sys.executable, "-c", program).out == ""


def test_output_file_outside_the_shared_directory_is_refused(lab: CommandLine) -> None:
    assert "private /tmp" in lab("run", "--output", "/tmp/result", "true").err


def test_containers_have_ids_above_those_of_etc_subuid(lab: CommandLine) -> None:
    assert int(lab.ok("run", "--image", "busybox", "cat", "/proc/self/uid_map").out.split()[1]) >= 1_900_000_000


def test_added_node_runs_jobs(lab: CommandLine) -> None:
    assert lab.ok("lab", "add-node").out == "Added n2.\n"
    lab.ok("run", "--include-node", "n2", "sh", "-c", "hostname >node")
    assert Path("node").read_text() == "n2\n"
