"""Test `exec`, `cp`, `freeze`, `thaw`, `run`, shared uploads and warm Python workers in a real lab."""

import hashlib
import os
import pty
import re
import select
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import fofoca as library
from node.host.mounts.staged_mounts import scratch_unavailable_reason
from tests.end_to_end.command_line import FOFOCA, CommandLine, eventually, stop

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.lxc]
TIMEOUT_S = 120


@pytest.fixture(scope="module")
def task(fofoca: CommandLine) -> Iterator[int]:
    """Yield a job that runs on n2. Commands go to n1, which is also the job's home node."""
    fofoca.ok("lab", "up", "--nodes", 2)
    id = fofoca.submit(
        "--cpu", "100m", "--memory", "32M", "--constraint", "node=n2", "--image", "busybox", "--", "sleep", "600"
    )
    eventually("the task runs", lambda: fofoca.ok("job", id, "--json").json["state"] == "running")
    yield id
    fofoca("lab", "down")


@pytest.fixture
def client(fofoca: CommandLine, task: int, monkeypatch: pytest.MonkeyPatch) -> library.Client:
    for name in [name for name in os.environ if name.startswith("FOFOCA_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("FOFOCA_LAB", fofoca.lab)
    return library.Client()


def test_tasks_share_an_upload_without_seeing_each_others_writes(client: library.Client, tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    for name, content in (("large", bytes(2 << 20)), ("text", b"original")):
        (tmp_path / "data" / name).write_bytes(content)
    script = "stat -c %y data/large; cat data/text; mv data moved && echo changed > moved/text && rm moved/large"
    options: Any = {"cpu": 0.1, "upload": [tmp_path / "data"], "artifacts": ["moved"], "constraint": ["node=n2"]}
    first, second = (client.submit(script, **options) for _ in range(2))
    for job in (first, second):
        job.wait(TIMEOUT_S, check=True)
    assert first.logs() == second.logs()  # The file has the time of one extraction.
    assert first.logs().endswith("original")
    assert [path.read_text() for path in first.download(tmp_path)] == ["changed\n"]
    if not scratch_unavailable_reason():
        limited = client.submit("dd if=/dev/zero of=data/large bs=1M count=40", root_size="16M", **options)
        limited.wait(TIMEOUT_S)
        assert "No space left" in limited.logs()


def test_gang_has_the_variables_of_pytorch(client: library.Client) -> None:
    job = client.submit('echo $RANK $WORLD_SIZE; test "$MASTER_ADDR" = ${FOFOCA_PEERS%,*}', cpu=0.1, nodes=2)
    job.wait(TIMEOUT_S, check=True)
    assert [job.logs(rank) for rank in range(2)] == ["0 2\n", "1 2\n"]


def test_warm_worker_retains_its_state_and_receives_large_objects(client: library.Client) -> None:
    script: dict[str, Any] = {"__name__": "__main__"}
    exec("seen = None\ndef load(n):\n global seen; seen = [n]\ndef use(n):\n seen.append(n); return seen", script)
    data, options = os.urandom(3 << 20), {"initializer": script["load"], "initargs": [0], "keep_warm": "5m"}
    with library.Executor(client, cpu=0.1, parallelism=1, **options) as pool:
        first = pool.submit(script["use"], 1)
        assert pool.submit(script["use"], pool.submit(len, first)).result(TIMEOUT_S) == [0, 1, 2]
        values = pool.map(lambda data, n: data * (1 // n), [pool.put(data)] * 2, [0, 1], return_exceptions=True)
        assert (type(next(values)), next(values) == data) == (ZeroDivisionError, True)
    assert first.job.wait(TIMEOUT_S).state == "succeeded"


def test_call_of_a_failed_worker_runs_on_another(client: library.Client) -> None:
    with library.Executor(client, cpu=0.1, parallelism=1, keep_warm="5m") as pool:
        first = pool.submit(os.getenv, "FOFOCA_JOB_ID").result(TIMEOUT_S)
        with pytest.warns(library.ClusterWarning, match=f"worker {first} is lost.*exit code 1"):
            moved = pool.submit(lambda: os.getenv("FOFOCA_JOB_ID") != first or os._exit(1)).result(TIMEOUT_S)
        assert moved
        assert "signal 6" in str(pool.submit(os.abort).exception(TIMEOUT_S))
        running = pool.submit(time.sleep, 999)
        eventually("the call runs", running.running)
        assert (running.cancel(), running.job.wait(TIMEOUT_S).state) == (True, "cancelled")


def test_task_submits_jobs_with_a_credential_that_ends_with_it(client: library.Client) -> None:
    def nested() -> tuple[str, str, int]:
        inner = library.Client()
        job = inner.submit("true", cpu=0.1, image="busybox")
        return inner.whoami().role, os.environ["FOFOCA_TOKEN"], job.id

    options: Any = {"cpu": 0.1, "api_access": True, "constraint": ["node=n1"]}
    with library.Executor(client, **options) as pool:
        role, token, job_id = pool.submit(nested).result(TIMEOUT_S)
        other = pool.submit(
            lambda token: library.Client(token=token).whoami(), client._operations.cluster.agents()._token
        )
        assert isinstance(other.exception(TIMEOUT_S), library.PermissionDenied)
    status = client.job(job_id).wait(TIMEOUT_S)
    assert (role, status.owner, status.state) == ("user", client.whoami().user, "succeeded")
    with pytest.raises(library.PermissionDenied, match="no running task"):
        library.Client(token=token).whoami()


def test_idle_worker_yields_to_a_waiting_job(client: library.Client) -> None:
    options: Any = {"cpu": 1.5, "constraint": ["node=n1"]}
    with library.Executor(client, keep_warm="1h", **options) as pool:
        call = pool.submit(abs, -1)
        assert call.result(TIMEOUT_S) == 1
        assert client.submit("true", **options).wait(TIMEOUT_S).state == "succeeded"
        assert call.job.wait(TIMEOUT_S).state == "succeeded"
        with pytest.warns(library.ClusterWarning, match="yielded"):
            assert pool.submit(abs, -2).result(TIMEOUT_S) == 2


def test_warm_worker_leaves_a_cordoned_node(client: library.Client, fofoca: CommandLine) -> None:
    with library.Executor(client, cpu=0.1, parallelism=1, keep_warm="1h") as pool:
        call = pool.submit(os.getenv, "FOFOCA_NODE")
        fofoca.ok("cordon", node := call.result(TIMEOUT_S))
        try:
            assert call.job.wait(TIMEOUT_S).state == "succeeded"
            assert pool.submit(os.getenv, "FOFOCA_NODE").result(TIMEOUT_S) != node
        finally:
            fofoca.ok("uncordon", node)


def test_exec_relays_stdout_stderr_and_exit_code(fofoca: CommandLine, task: int) -> None:
    ran = fofoca("exec", task, "--", "sh", "-c", "echo out; echo err >&2; exit 7")
    assert (ran.code, ran.out, ran.err) == (7, "out\n", "err\n")
    assert fofoca("exec", task, "--", "sh", "-c", "kill -9 $$").code == 137
    unknown = fofoca("exec", task, "--", "no-such-command")
    assert (unknown.code, unknown.err.strip()) == (127, "fofoca: the container has no command no-such-command")


def test_exec_relays_stdin_and_eof(fofoca: CommandLine, task: int) -> None:
    text = "some words\n" * 100_000
    ran = fofoca.ok("exec", "-i", task, "--", "md5sum", stdin=text)
    assert ran.out.split()[0] == hashlib.md5(text.encode(), usedforsecurity=False).hexdigest()


def test_exec_allocates_terminal_and_returns_exit_code(fofoca: CommandLine, task: int) -> None:
    pid, terminal = pty.fork()
    if pid == 0:
        os.execve(FOFOCA, ["fofoca", "exec", "-it", str(task), "--", "sh"], fofoca.full_environment())
    seen = b""
    deadline = time.monotonic() + TIMEOUT_S
    typed = False
    while time.monotonic() < deadline:
        if select.select([terminal], [], [], 0.1)[0]:
            try:
                seen += os.read(terminal, 4096)
            except OSError:
                break
        if b"#" in seen and not typed:
            os.write(terminal, b"test -t 0 && exit 5\r")
            typed = True
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 5, seen


def test_cp_round_trips_files(fofoca: CommandLine, task: int, tmp_path: Path) -> None:
    directory = tmp_path / "folder"
    directory.mkdir()
    (directory / "data").write_bytes(os.urandom(3_000_000))
    (directory / "link").symlink_to("data")
    (directory / "away").symlink_to("/etc/passwd")
    assert fofoca.ok("exec", task, "--", "sh", "-c", "umask").out == "0022\n"
    fofoca.ok("cp", directory, f"{task}:/inside")
    fofoca.ok("cp", directory / "away", f"{task}:/inside/away")
    assert "/inside/away" in fofoca.ok("exec", task, "--", "find", "/inside", "-type", "l").out
    assert (
        "point outside the copied directory: back/away\n" in fofoca.ok("cp", f"{task}:/inside", tmp_path / "back").err
    )
    assert (tmp_path / "back" / "data").read_bytes() == (directory / "data").read_bytes()
    assert os.readlink(tmp_path / "back" / "link") == "data"
    assert "not a regular file or directory" in fofoca("cp", f"{task}:/dev/null", tmp_path).err
    missing = fofoca("cp", f"{task}:/missing", tmp_path)
    assert missing.code == 1
    assert "/missing: No such file" in missing.err


def test_exec_is_refused_until_frozen_task_is_thawed(fofoca: CommandLine, task: int) -> None:
    fofoca.ok("pause", task)
    refused = fofoca("exec", task, "--", "true")
    assert refused.code == 2
    assert "frozen" in refused.err
    fofoca.ok("unpause", f"{task}.0")
    fofoca.ok("exec", task, "--", "true")


def test_exec_reports_unknown_job_or_task(fofoca: CommandLine, task: int) -> None:
    assert "Job 99001 not found" in fofoca("exec", 99001, "--", "true").err
    assert "no task 7" in fofoca("exec", f"{task}.7", "--", "true").err
    assert "is not a valid task" in fofoca("exec", "../x", "--", "true").err


@pytest.mark.usefixtures("task")
def test_run_relays_output_and_exit_code(fofoca: CommandLine) -> None:
    small = ("--image", "busybox", "--cpu", "100m", "--memory", "32M")
    ran = fofoca("run", *small, "--", "sh", "-c", "echo out; echo err >&2; exit 7")
    assert (ran.code, ran.out) == (7, "out\n")
    *waiting, stderr_line, last_line = ran.err.splitlines()
    assert all(line.startswith("fofoca: job") for line in waiting), "a slow start is told"
    assert stderr_line == "err"
    assert "exit code 7" in last_line


@pytest.mark.usefixtures("task")
def test_terminating_run_cancels_its_job(fofoca: CommandLine) -> None:
    """The test sends SIGTERM, because SIGINT is ignored when the tests run in the background."""
    words = [FOFOCA, "run", "--image", "busybox", "--cpu", "100m", "--memory", "32M", "--name", "endless"]
    words += ["--", "sh", "-c", "while :; do echo here; sleep 1; done"]
    process = subprocess.Popen(words, stdout=subprocess.PIPE, env=fofoca.full_environment())
    try:
        assert process.stdout is not None
        assert process.stdout.readline() == b"here\n"
        process.terminate()
        assert process.wait(60) == 130
    finally:
        process.kill()
        process.wait()
        process.stdout.close()
    assert [job["state"] for job in fofoca.ok("jobs", "--json").json if job["name"] == "endless"] == ["cancelled"]


def test_exec_survives_agent_restart_and_forwards_signals(fofoca: CommandLine, task: int) -> None:
    script = "trap 'echo told; exit 3' TERM; echo ready; while :; do sleep 0.1; done"
    process = fofoca.start("exec", task, "--", "sh", "-c", script)
    try:
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
        fofoca.ok("lab", "kill", "n2")
        fofoca.ok("lab", "start", "n2")
        assert process.poll() is None
        process.terminate()
        assert (process.stdout.readline(), process.wait(60)) == ("told\n", 3)
        assert fofoca.job(task)["state"] == "running"
    finally:
        stop(process)


def test_run_provides_stdin_or_terminal(fofoca: CommandLine, task: int) -> None:
    counted = fofoca(
        "run", "-i", "--name", "counting", "--image", "busybox", "--", "sh", "-c", "wc -l; exit 3", stdin="a\nb\n"
    )
    assert (counted.code, counted.out.split(), counted.err) == (3, ["2"], "")
    job = next(job for job in fofoca.ok("jobs", "--json").json if job["name"] == "counting")
    assert (job["state"], fofoca.task(job["id"])["exit_code"]) == ("failed", 3)
    assert fofoca.ok("run", "-it", "--image", "busybox", "--", "tty").out.startswith("/dev/pts/")
    refused = fofoca("run", "-i", "--image", "busybox", "--array", "0-3", "--", "sh")
    assert (refused.code, "one task" in refused.err) == (2, True)


def test_exec_stops_when_its_token_is_revoked(fofoca: CommandLine, task: int) -> None:
    made = fofoca.ok("token", "create", "ben", "--role", "operator")
    ben = CommandLine(fofoca.lab, {"FOFOCA_TOKEN": made.out.strip()})
    entered = ben.start("exec", task, "--", "sleep", 987)
    followed = ben.start("logs", "-f", task)

    def runs() -> bool:
        return "sleep 987" in fofoca.ok("exec", task, "--", "ps").out

    try:
        eventually("it runs", runs)
        fofoca.ok("token", "revoke", *re.findall(r"[0-9a-f]{12}", made.err))
        eventually("the command has ended", lambda: not runs())
        assert (entered.wait(20), followed.wait(20)) == (2, 2)
    finally:
        stop(entered)
        stop(followed)
