"""No task enters its owner's isolated project, however it starts and on whichever node the project runs."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from fofoca.transport.agents import AgentAddress, Agents
from fofoca_cli.lab import state
from node.containers.runtime.factory import lxc_problems
from tests.end_to_end.command_line import CommandLine
from tests.start_paths import START_PATHS
from tests.waiting import eventually

pytestmark = pytest.mark.skipif(bool(lxc_problems()), reason="; ".join(lxc_problems()))

PROJECT = """
name: shop
x-server: &server {image: busybox, command: httpd -f -p 80, mem_limit: 32m, stop_grace_period: 0s}
services:
  near: {<<: *server, deploy: {placement: {constraints: ["node.hostname == n1"]}}}
  far: {<<: *server, deploy: {placement: {constraints: ["node.hostname == n2"]}}}
"""
SMALL = {"image": "busybox", "cpu_milli": 250, "memory_bytes": 32 << 20, "constraints": ["node=n1"]}


@pytest.fixture
def lab(fofoca: CommandLine) -> Iterator[CommandLine]:
    try:
        fofoca.ok("lab", "up", "--nodes", 2)
        yield fofoca
    finally:
        fofoca("lab", "down")


def connect(targets: str, wait_s: float) -> str:
    """Return a script that connects to all targets at once, and prints those that accept within `wait_s`."""
    attempt = f"nc $target 80 -e echo </dev/null && echo $target & sleep {wait_s}"
    return f"for target in {targets}; do ({attempt}) & done; wait"


def failing_if_connected(targets: str, wait_s: float) -> str:
    return f"({connect(targets, wait_s)}) >/tmp/reached; ! grep . /tmp/reached"


def test_isolated_project_is_closed_to_every_start_path(
    lab: CommandLine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FOFOCA_LAB", lab.lab)
    record = state.load()
    api = Agents([AgentAddress("n1", socket_path=record.nodes[0].api_socket)], record.token)

    def submit(script: str, **fields: object) -> int:
        return api.submit_job(SMALL | fields | {"argv": ["sh", "-c", script]}).json()["id"]

    def counts(job: int) -> dict[str, int]:
        return lab.job(job)["counts"]

    def finished(job: int) -> int:
        current = counts(job)
        return current.get("succeeded", 0) + current.get("failed", 0)

    # This array is older than the project, so an open service gives it the project's addresses later.
    server = ("httpd", "-f", "-p", "80", "-h", "/tmp")
    lab.ok("service", "deploy", "board", "--image", "busybox", "--cpu", "100m", "--memory", "32M", "--", *server)
    read_targets = "targets=$(wget -qO- http://board/targets) || exit 2; "
    lab.ok("exec", "board", "--", "touch", "/tmp/targets")
    earlier = submit(read_targets + failing_if_connected("$targets", 0.1), array="1-9000%2")
    eventually("the array runs", lambda: finished(earlier))

    file = tmp_path / "compose.yaml"
    file.write_text(PROJECT)
    lab.ok("compose", "-f", file, "up")
    addresses = []
    for name in ("shop-near", "shop-far"):
        service = lab.ok("service", "show", name, "--json").json
        addresses += [service["address"], service["instances"][0]["addresses"][0]]
    targets = " ".join(addresses)
    inside = ("compose", "-f", file, "exec", "-T", "near", "sh", "-c", connect(targets, 0.1))
    eventually("the project reaches itself", lambda: set(lab.ok(*inside).out.split()) == set(addresses))

    lab.ok("exec", "board", "--", "sh", "-c", f"echo {targets} >/tmp/new && mv /tmp/new /tmp/targets")
    before = finished(earlier)
    eventually("more tasks have tried to connect", lambda: finished(earlier) > before + 20)
    assert not counts(earlier).get("failed")
    lab.ok("job", "cancel", earlier)

    for path in START_PATHS:
        if path.has_address:
            wait_s = 0.6 if path.name == "range-long-running" else 0.1
            job = submit(failing_if_connected(targets, wait_s), **path.fields)
            lab("job", "wait", job)
            assert counts(job).get("succeeded") == path.tasks, path.name

    check_batch_tasks_on_two_nodes(lab, file, submit)


def check_batch_tasks_on_two_nodes(lab: CommandLine, file: Path, submit: Callable[..., int]) -> None:
    """Tasks of `compose run` on n1 and a plain job on n2 connect only to servers of their own kind."""
    serve = "httpd -f -p 80"
    in_project = {"project": "shop", "networking": {"segments": ["shop_default"]}}
    jobs = [submit(serve, constraints=["node=n2"], **fields) for fields in ({}, in_project)]
    plain, member = (
        eventually("the server runs", lambda job=job: lab.job(job)["tasks"][0]["addresses"])[0] for job in jobs
    )
    script = f"until nc {member} 80 -e echo; do sleep 0.1; done; {connect(f'{plain} {member}', 0.5)}"
    assert lab.ok("compose", "-f", file, "run", "-T", "near", "sh", "-c", script).out.split() == [member]
    script = f"nc {plain} 80 -e echo && {failing_if_connected(member, 0.5)}"
    lab.ok("job", "wait", submit(script))
