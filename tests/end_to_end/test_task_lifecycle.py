"""Test health checks, freezing, signals and log following with real containers, through any node of a lab."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.end_to_end.command_line import CommandLine, eventually, stop

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.lxc]

SMALL = ("--cpu", "50m", "--memory", "16M", "--image", "busybox")
WEB = "mkdir -p /tmp/www && touch /tmp/www/ok && exec httpd -f -p 8080 -h /tmp/www"
UNTIL_DONE = "until [ -e /tmp/done ]; do sleep 0.1; done"


@pytest.fixture(scope="module", autouse=True)
def lab(fofoca: CommandLine) -> Iterator[None]:
    fofoca.ok("lab", "up", "--nodes", 3)
    yield
    fofoca("lab", "down")


def task(fofoca: CommandLine, id: int) -> dict[str, Any]:
    task: dict[str, Any] = fofoca.ok("job", id, "--json").json["tasks"][0]
    return task


def wait_for_task(fofoca: CommandLine, id: int, **wanted: object) -> dict[str, Any]:
    """Wait until the task has these field values, and return it."""

    def matching_task() -> dict[str, Any] | None:
        current = task(fofoca, id)
        return current if wanted.items() <= current.items() else None

    reached: dict[str, Any] = eventually(f"job {id} is {wanted}", matching_task)
    return reached


def test_unhealthy_service_is_restarted_with_reason(fofoca: CommandLine) -> None:
    checks = ("--health-http", "8080/ok", "--health-interval", "500ms", "--health-failures", "2")
    policy = ("--kind", "service", "--restart", "on-failure", "--restart-backoff", "500ms", "--constraint", "node=n3")
    id = fofoca.submit(*SMALL, *checks, *policy, "--", "sh", "-c", WEB)
    wait_for_task(fofoca, id, state="running", health="healthy", attempt=1)
    assert "healthy" in fofoca.ok("job", id).out
    fofoca.ok("cordon", "n3")  # This keeps the task pending until the test has seen it.
    try:
        fofoca.ok("exec", id, "--", "rm", "/tmp/www/ok")
        ended = wait_for_task(fofoca, id, state="pending", attempt=1)
    finally:
        fofoca.ok("uncordon", "n3")
    assert ended["reason"].startswith("unhealthy: GET /ok: status 404 Not Found, expected 200 to 399")
    wait_for_task(fofoca, id, state="running", health="healthy", attempt=2)
    fofoca.ok("cancel", id)


def test_command_health_check_can_be_report_only_and_updated(fofoca: CommandLine) -> None:
    checks = ("--health-command", "sh -c 'echo no file; test -e /tmp/ready'", "--health-interval", "500ms")
    id = fofoca.submit(
        *SMALL, *checks, "--health-start", "0s", "--unhealthy", "report", "--network", "none", "--", "sleep", "600"
    )
    unhealthy = wait_for_task(fofoca, id, state="running", health="unhealthy")
    assert unhealthy["health_reason"] == "exit code 1: no file"
    (line,) = [job for job in fofoca.ok("jobs", "--json").json if job["id"] == id]
    assert line["unhealthy"] == 1
    assert "1 running, 1 unhealthy" in fofoca.ok("jobs").out
    fofoca.ok("exec", id, "--", "touch", "/tmp/ready")
    wait_for_task(fofoca, id, state="running", health="healthy", attempt=1)
    other = ("--health-command", "sh -c 'exit 4'", "--health-start", "0s", "--health-failures", "1")
    fofoca.ok("update", id, *other, "--unhealthy", "report")
    wait_for_task(fofoca, id, state="running", health="unhealthy", health_reason="exit code 4")
    fofoca.ok("update", id, "--no-health")
    wait_for_task(fofoca, id, state="running", health="", attempt=1)
    fofoca.ok("cancel", id)


def test_frozen_state_survives_kill_of_home_and_executing_agent(fofoca: CommandLine) -> None:
    id = fofoca.submit(*SMALL, "--constraint", "node=n1", "--", "sleep", "600")
    assert wait_for_task(fofoca, id, state="running")["node"] == fofoca.ok("job", id, "--json").json["home"] == "n1"
    fofoca.ok("pause", id)
    wait_for_task(fofoca, id, state="running", frozen=True)
    assert "frozen" in fofoca.ok("job", id).out
    assert "1 running, 1 frozen" in fofoca.ok("jobs").out
    fofoca.ok("lab", "kill", "n1")
    fofoca.ok("lab", "start", "n1")
    eventually("n1 answers for its job", lambda: fofoca("job", id).code == 0)
    wait_for_task(fofoca, id, state="running", frozen=True)
    fofoca.ok("unpause", id)
    wait_for_task(fofoca, id, state="running", frozen=False)
    fofoca.ok("cancel", id)


def test_task_gets_requested_warning_and_stop_signals(fofoca: CommandLine) -> None:
    line = "trap 'echo warned' USR1; trap 'echo asked; exit 0' INT; echo ready; while :; do sleep 0.1; done"
    signals = ("--time", "60s", "--signal", "B:USR1@54", "--stop-signal", "INT")
    id = fofoca.submit(*SMALL, *signals, "--", "sh", "-c", line)
    eventually("it is warned", lambda: fofoca.ok("logs", id).out == "ready\nwarned\n")
    fofoca.ok("cancel", id)
    eventually("it is asked", lambda: fofoca.ok("logs", id).out == "ready\nwarned\nasked\n")


def test_task_result_is_shown_in_full(fofoca: CommandLine) -> None:
    bomb = "x=0123456789abcdef; while :; do x=$x$x; done"
    killed = fofoca.submit(*SMALL, "--init", "--", "sh", "-c", "kill -9 $$")
    hungry = fofoca.submit(*SMALL, "--attempts", "1", "--", "sh", "-c", bomb)
    for init in ((), ("--init",)):
        exited = fofoca.submit(*SMALL, *init, "--", "sh", "-c", "exit 137")
        assert wait_for_task(fofoca, exited, state="failed", exit_code=137)["reason"] == "exit code 137"
    failed = wait_for_task(fofoca, killed, state="failed", exit_code=137)
    assert (failed["reason"], failed["result"]["signal"], failed["result"]["oom_killed"]) == ("signal 9", 9, False)
    failed = wait_for_task(fofoca, hungry, state="failed", exit_code=137)
    assert (failed["reason"], failed["result"]["oom_killed"]) == ("out of memory", True)
    assert (15 << 20) < failed["result"]["memory_peak_bytes"] <= (16 << 20)
    assert failed["result"]["cpu_ns"] > 0
    _, last_failure, head, line, runs = fofoca.ok("job", hungry).out.splitlines()
    assert last_failure.endswith("out of memory")
    assert "PEAK" in head.split()
    assert re.search(r" 1[56](\.\d+)?M ", line), line
    assert runs.startswith(f"Command: sh -c '{bomb}'. Image: busybox. ")


BURST = 3 << 20
LINE = 64
WRITER = f"""
n=0
while [ $n -lt 7 ]; do
    n=$((n + 1))
    awk -v b=$n 'BEGIN {{ for (i = 0; i < {BURST // LINE}; i++) printf "%03d %059d\\n", b, i }}'
    while [ ! -e /tmp/go$n ]; do sleep 0.05; done
done
"""


def written(bursts: int) -> bytes:
    lines = (f"{burst:03d} {line:059d}\n" for burst in range(1, bursts + 1) for line in range(BURST // LINE))
    return "".join(lines).encode()


def test_output_is_followed_through_every_node_during_log_rotation(fofoca: CommandLine, tmp_path: Path) -> None:
    """The task writes 3 MiB seven times and the node retains 16 MiB. Followers that keep up miss nothing."""
    id = fofoca.submit(*SMALL, "--constraint", "node=n2", "--", "sh", "-c", WRITER)
    home = fofoca.ok("job", id, "--json").json["home"]
    nodes = {node["name"]: node["api"] for node in fofoca.ok("lab", "status", "--json").json["nodes"]}
    assert len({home, "n2", *nodes}) == 3
    files = {name: tmp_path / name for name in nodes}
    followers = [
        fofoca.start("logs", "-f", id, "--stdout", "--node-api", url, output=files[name]) for name, url in nodes.items()
    ]
    try:
        for burst in range(1, 8):
            for name, file in files.items():
                eventually(f"{name} has burst {burst}", lambda file=file, n=burst: _size(file) == n * BURST)
            fofoca.ok("exec", id, "--", "touch", f"/tmp/go{burst}")
        assert [follower.wait(40) for follower in followers] == [0] * 3
    finally:
        for follower in followers:
            stop(follower)
    expected = written(7)
    for name, file in files.items():
        assert file.read_bytes() == expected, name


def _size(file: Path) -> int:
    return file.stat().st_size


def test_output_of_next_attempt_is_followed_from_start(fofoca: CommandLine, tmp_path: Path) -> None:
    line = f'echo "attempt $FOFOCA_ATTEMPT of many"; {UNTIL_DONE}; [ $FOFOCA_ATTEMPT = 3 ]'
    policy = ("--kind", "service", "--restart", "on-failure", "--restart-backoff", "500ms")
    id = fofoca.submit(*SMALL, *policy, "--", "sh", "-c", line)
    followed = tmp_path / "followed"
    follower = fofoca.start("logs", "-f", id, "--stdout", output=followed)
    try:
        for attempt in (1, 2, 3):
            eventually(f"attempt {attempt} is followed", lambda n=attempt: f"attempt {n}" in followed.read_text())
            wait_for_task(fofoca, id, state="running", attempt=attempt)
            fofoca("exec", id, "--", "touch", "/tmp/done")  # The container may exit before this command does.
        assert follower.wait(40) == 0
    finally:
        stop(follower)
    assert followed.read_text() == "".join(f"attempt {attempt} of many\n" for attempt in (1, 2, 3))


COUNTER = "n=0; until [ -e /tmp/done ]; do n=$((n+1)); echo $n; sleep 0.1; done"


@pytest.fixture
def freezing(fofoca: CommandLine) -> Iterator[None]:
    fofoca.ok("settings", "set", "partition/urgent", "tier=10")
    fofoca.ok("settings", "set", "preemption/default", "mode=freeze", "run_min=0s")
    yield
    fofoca("settings", "remove", "preemption/default")


def test_lower_tier_is_frozen_for_higher_tier_and_finishes_in_same_attempt(
    fofoca: CommandLine, lab_name: str, freezing: None
) -> None:
    cpu = f"{_two_thirds_cpu(fofoca, 'n2')}m"
    options = ("--cpu", cpu, "--memory", "16M", "--image", "busybox", "--constraint", "node=n2")
    low = fofoca.submit(*options, "--", "sh", "-c", COUNTER)
    eventually("it counts", lambda: "2\n" in fofoca("logs", low).out)
    high = fofoca.submit(*options, "--partition", "urgent", "--", "sh", "-c", UNTIL_DONE)
    wait_for_task(fofoca, high, state="running", node="n2")
    frozen = wait_for_task(fofoca, low, state="running", frozen=True, attempt=1)
    assert frozen["reason"].startswith(f"frozen for job {high} by preemption since ")
    assert _is_frozen(lab_name, low)
    refused = fofoca("unpause", low)
    assert refused.code == 2
    assert f"was frozen because job {high} preempted it" in refused.err
    assert "frozen for a higher tier" in fofoca("update", low, "--memory", "32M").err
    counted = fofoca.ok("logs", low).out
    fofoca.ok("lab", "kill", "n2")
    assert _is_frozen(lab_name, low)
    fofoca.ok("lab", "start", "n2")
    eventually("it answers", lambda: fofoca("exec", high, "--", "true").code == 0)
    eventually("it is known again", lambda: "by preemption" in fofoca.ok("explain", low).out)
    assert _is_frozen(lab_name, low)
    assert fofoca.ok("logs", low).out == counted
    fofoca.ok("exec", high, "--", "touch", "/tmp/done")
    wait_for_task(fofoca, high, state="succeeded")
    wait_for_task(fofoca, low, state="running", frozen=False, attempt=1)
    eventually("it counts again", lambda: fofoca.ok("logs", low).out != counted)
    fofoca("exec", low, "--", "touch", "/tmp/done")  # The container may exit before this command does.
    wait_for_task(fofoca, low, state="succeeded", attempt=1)
    numbers = fofoca.ok("logs", low).out.split()
    assert numbers == [str(n) for n in range(1, len(numbers) + 1)]


def _two_thirds_cpu(fofoca: CommandLine, node: str) -> int:
    """Return a CPU request so large that two such tasks do not fit on the node."""
    (row,) = [row for row in fofoca.ok("nodes", "--json").json if row["name"] == node]
    return int(row["allocatable"]["cpu_milli"] * row["permitted"]["cpu"] * 2 / 3)


def _is_frozen(lab: str, job: int) -> bool:
    """Return whether the kernel reports the job's container in this lab as frozen."""
    hierarchies = [Path("/sys/fs/cgroup"), *Path("/sys/fs/cgroup").iterdir()]
    states = []
    for root in (hierarchy / f"fofoca-lab-{lab}" for hierarchy in hierarchies):
        states += [*root.rglob(f"{job}.0.1/payload/freezer.state"), *root.rglob(f"{job}.0.1/payload/cgroup.events")]
    assert states
    return any(state.read_text().strip() == "FROZEN" or "frozen 1" in state.read_text() for state in states)
