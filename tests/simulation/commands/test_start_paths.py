"""Isolation, limits, drains, accounting and the views of a node cover every way of starting a task."""

import pytest

from tests.simulation.cluster import IMAGE, HostSpec
from tests.simulation.commands.shell import with_shell
from tests.simulation.edges.range_workers import SimulatedRange
from tests.simulation.edges.runtime import SimulatedRuntime
from tests.simulation.task_network import address, resolve
from tests.start_paths import START_PATHS

ISOLATED = """
name: shop
services:
  near: {image: busybox, command: serve, deploy: {placement: {constraints: ["node.hostname == n2"]}}}
  far: {image: busybox, command: serve, deploy: {placement: {constraints: ["node.hostname == n1"]}}}
"""


def for_paths(paths):
    return pytest.mark.parametrize("path", paths, ids=lambda path: path.name)


def start_cluster(shell):
    """Start the home n1 and the executing node n2, and give n2 the image, without which it receives no range."""
    shell.start_cluster([HostSpec()] * 2)
    shell.ok("wait", shell.submit("--image", IMAGE, "--constraint", "node=n2", "exit", "0"))
    shell.advance(10)
    return shell.with_token("ana")


def start(shell, path, **fields):
    """Submit a job for n2, and return its ID once a task runs."""
    body = {"name": "work", "image": IMAGE, "argv": ["sleep", str(path.run_s)], "constraints": ["node=n2"]}
    job = shell.api().submit_job(body | path.fields | fields).json()["id"]
    with shell.loop.time_limit(60, "the first task starts"):
        while not shell.running(job):
            shell.advance(0.02)
    return job


def runs_of(shell, *jobs):
    return [run for run in shell.cluster.runs() if run.job in jobs]


def running_at(runs, unix_s):
    return [run for run in runs if run.started_unix_s <= unix_s < run.ended_unix_s]


def peak_concurrency(runs):
    return max(len(running_at(runs, run.started_unix_s)) for run in runs)


@for_paths([path for path in START_PATHS if path.has_address])
@with_shell
def test_isolated_project_is_closed_before_a_task_starts(shell, path, monkeypatch):
    ana = start_cluster(shell)
    (ana.home / "compose.yaml").write_text(ISOLATED)
    ana.ok("compose", "up")
    shell.advance(2)
    services = [ana.ok("service", "show", name, "--json").json for name in ("shop-near", "shop-far")]
    targets = [service["address"] for service in services]
    targets += [service["instances"][0]["addresses"][0] for service in services]
    firewall = shell.cluster.hosts["n2"].firewall
    prepare = SimulatedRuntime.prepare
    reachable = []

    async def check_and_prepare(runtime, spec):
        source = spec.network.address.partition("/")[0]
        reachable.append([target for target in targets if not firewall.separates(source, target)])
        await prepare(runtime, spec)

    monkeypatch.setattr(SimulatedRuntime, "prepare", check_and_prepare)
    job = start(ana, path)
    assert shell.call(resolve, shell.cluster, shell.running(job)[0], "shop-near.fofoca") == []
    shell.advance(0.8)
    assert all(firewall.separates(address(run), target) for run in shell.running(job) for target in targets)
    ana.ok("wait", job)
    assert reachable == [[]] * path.tasks
    shell.advance(10)
    assert not any(firewall.separates(address(run), targets[0]) for run in runs_of(shell, job))


@for_paths(START_PATHS)
@with_shell
def test_running_tasks_are_visible_to_views_and_placement(shell, path):
    ana = start_cluster(shell)
    job = start(ana, path, cpu_milli=1500, priority=-100)
    listed = ana.api().list_node_tasks("n2").json()
    assert [task["job"] for task in listed] == [job] * min(2, path.tasks)
    assert {task["index"] for task in listed} >= {run.index for run in shell.running(job)}
    assert ana.api().get(f"/v1/jobs/{job}/summary").json()["nodes"] == 1
    images = ana.api().get("/v1/images").json()
    assert any(copy["used_by"] for image in images for copy in image["copies"])
    plan = shell.ok("cluster", "rebalance", "--pack", "--plan")
    assert "Batch tasks keep n2 in use" in plan.out + plan.err

    rival = ana.submit(
        "--image", IMAGE, "--constraint", "node=n2", "--apart", "name:work", "--cpu", "100m", "exit", "0"
    )
    ana.ok("wait", job, rival)
    (rival_run,) = runs_of(shell, rival)
    earlier = [run for run in runs_of(shell, job) if run.started_unix_s < rival_run.started_unix_s]
    assert running_at(earlier, rival_run.started_unix_s) == []


@for_paths(START_PATHS)
@with_shell
def test_tasks_obey_limits_and_drains_and_are_charged(shell, path, monkeypatch):
    ana = start_cluster(shell)
    started_ranges = []
    start_range = SimulatedRange.start

    def record_and_start(directory, *arguments):
        started_ranges.append(directory)
        return start_range(directory, *arguments)

    monkeypatch.setattr(SimulatedRange, "start", record_and_start)
    shell.ok("settings", "set", "user/ana", "cpu_max=2")
    job = start(ana, path, memory_bytes=64 << 20)
    assert bool(started_ranges) == path.uses_ranges
    rival = ana.submit("--image", IMAGE, "--cpu", 2, "--constraint", "node=n1", "sleep", "1")
    shell.ok("node", "drain", "n2", "--wait")
    assert shell.running(job) == []
    started_count = len(runs_of(shell, job))
    shell.advance(5)
    assert len(runs_of(shell, job)) == started_count <= 2
    shell.ok("node", "uncordon", "n2")
    ana.ok("wait", job, rival)

    runs = runs_of(shell, job)
    assert len(runs) == path.tasks
    assert peak_concurrency(runs) <= 2
    assert running_at(runs, runs_of(shell, rival)[0].started_unix_s) == []
    assert {run.spec.memory_bytes for run in runs} == {64 << 20}
    assert used_core_s(ana) == pytest.approx(path.tasks * path.run_s + 2, rel=0.01)


@for_paths([path for path in START_PATHS if path.name == "range-template"])
@with_shell
def test_exclusive_tasks_count_as_their_whole_node(shell, path):
    """Ranges count only the request, so an exclusive array must not use them."""
    ana = start_cluster(shell)
    cpu_milli = shell.nodes()["n2"]["allocatable"]["cpu_milli"]
    shell.ok("settings", "set", "user/ana", f"cpu_max={cpu_milli}m")
    job = start(ana, path, queueing={"exclusive": True})
    rival = ana.submit("--image", IMAGE, "--constraint", "node=n1", "sleep", "1")
    ana.ok("wait", job, rival)
    assert peak_concurrency(runs_of(shell, job, rival)) == 1
    assert used_core_s(ana) == pytest.approx(path.tasks * path.run_s * cpu_milli / 1000 + 1, rel=0.01)


def used_core_s(shell):
    return sum(row["core_ms"] for row in shell.api().get("/v1/usage").json()) / 1000
