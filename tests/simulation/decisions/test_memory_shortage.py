"""On an overcommitted node, batch tasks yield to services, and evicted tasks wait for headroom without starving."""

from dataclasses import replace

import pytest

from node.containers.runtime.protocol import Exit
from scheduler.model.job import JobKind, JobSpec
from scheduler.model.resources import Resources
from scheduler.model.spec.limits import Limits
from scheduler.model.spec.service import ServiceMember
from scheduler.overcommit.relief import task_kernel_score
from tests.simulation.cluster import IMAGE, HostSpec
from tests.simulation.commands.shell import Shell, with_shell
from tests.start_paths import START_PATHS

SMALL = ("--image", IMAGE, "--cpu", "100m", "--stop-grace", "0")
MIB = 1 << 20
NODE_BYTES = 400 * MIB
HOST = HostSpec(memory_bytes=NODE_BYTES, config={"resources": {"overcommit_memory": 2.0}})
PROTECTING_HOST = HostSpec(
    memory_bytes=NODE_BYTES, config={"resources": {"overcommit_memory": 2.0, "protect_evicted": True}}
)


def runs_of(shell: Shell, job: int) -> list:
    return [run for run in shell.cluster.runs() if run.job == job]


def oom_badness(run, process_bytes: int) -> int:
    """Return the kernel's rating of one of a container's processes. The highest rating is killed first."""
    return process_bytes + run.spec.oom_score * NODE_BYTES // 1000


def deploy_services(shell: Shell) -> list:
    """Start a small, a large and a burstable service that use their whole requests, and return their runs."""
    shell.start_cluster([HOST])
    shell.ok("service", "deploy", "small", *SMALL, "--memory", "16M", "--", "idle")
    shell.ok("service", "deploy", "large", *SMALL, "--memory", "250M", "--", "idle")
    shell.ok("service", "deploy", "bursts", *SMALL, "--memory", "32M", "--limit-memory", "300M", "--", "idle")
    services = list(shell.cluster.runs())
    for run in services:
        run.used_bytes = run.allocation.spec.request.memory_bytes
    return services


@pytest.mark.parametrize("path", START_PATHS, ids=lambda path: path.name)
@with_shell
def test_kernel_kills_evictable_tasks_before_services_and_gangs(shell: Shell, path) -> None:
    services = deploy_services(shell)
    body = {"image": IMAGE, "argv": ["sleep", str(path.run_s)], "memory_bytes": 24 * MIB}
    job = shell.api().submit_job(body | path.fields).json()["id"]
    shell.ok("wait", job)
    highest = max(oom_badness(run, run.used_bytes) for run in services)
    is_evictable = "gang" not in path.fields
    assert {oom_badness(run, MIB) > highest for run in runs_of(shell, job)} == {is_evictable}


@with_shell
def test_adopted_containers_get_the_current_order_of_victims(shell: Shell) -> None:
    services = deploy_services(shell)
    job = shell.submit(*SMALL, "--memory", "190M", "--", "idle")
    shell.advance(2)
    host = shell.cluster.hosts["n1"]
    host.crash()
    for container in host.workloads.running():
        container.spec = replace(container.spec, oom_score=500)
    host.start()
    shell.advance(20)
    (batch,) = runs_of(shell, job)
    assert oom_badness(batch, MIB) > max(oom_badness(run, run.used_bytes) for run in services)


@with_shell
def test_evicted_task_waits_with_a_reason_until_a_node_has_headroom(shell: Shell) -> None:
    shell.start_cluster([HOST])
    shell.ok("service", "deploy", "cache", *SMALL, "--memory", "250M", "--", "hog")
    job = shell.submit(*SMALL, "--memory", "200M", "--", "hog", 30)
    shell.advance(90)
    assert len(runs_of(shell, job)) == 1
    assert "insufficient memory headroom" in shell.ok("job", "explain", job).out
    assert shell.nodes()["n1"]["headroom"]["memory_bytes"] == 150 * MIB
    assert "HEADROOM" not in shell.ok("node", "ls", "--overcommit").out
    shell.ok("wait", shell.submit(*SMALL, "--memory", "32M", "--", "sleep", 1))
    shell.ok("service", "rm", "cache")
    shell.advance(10)
    assert "n1 had a headroom of 4 cores and 400M" in shell.job(job)["tasks"][0]["reason"]
    shell.ok("wait", job)


@pytest.mark.parametrize("memory", ["300M", "380M"])
@with_shell
def test_later_jobs_neither_starve_nor_evict_an_evicted_task(shell: Shell, memory: str) -> None:
    shell.start_cluster([PROTECTING_HOST])
    shell.submit(*SMALL, "--memory", "200M", "--", "hog", 40)
    shell.advance(5)
    job = shell.submit(*SMALL, "--memory", memory, "--", "hog", 25)
    for _ in range(9):
        shell.advance(12)
        shell.submit(*SMALL, "--memory", "120M", "--on-lost", "fail", "--", "hog", 25)
    assert shell.job(job)["state"] == "succeeded"
    assert len(runs_of(shell, job)) == 2


@with_shell
def test_evicted_task_outlasts_later_jobs_and_does_not_lower_the_ratio(shell: Shell) -> None:
    shell.start_cluster([HOST])
    shell.submit(*SMALL, "--memory", "200M", "--", "hog", 40)
    shell.advance(5)
    job = shell.submit(*SMALL, "--memory", "300M", "--", "hog", 25)
    for _ in range(9):
        shell.advance(12)
        assert shell.nodes()["n1"]["permitted"]["memory"] == 2
        shell.submit(*SMALL, "--cpu", "1", "--memory", "120M", "--", "hog", 25)
    assert shell.job(job)["state"] == "succeeded"
    assert len(runs_of(shell, job)) == 2


@with_shell
def test_evicted_task_whose_request_exceeds_all_headroom_runs_alone(shell: Shell) -> None:
    shell.start_cluster([HOST])
    shell.submit(*SMALL, "--memory", "250M", "--", "hog", 40)
    shell.advance(5)
    job = shell.submit(*SMALL, "--memory", "500M", "--", "sleep", 30)
    shell.advance(90)
    assert shell.job(job)["state"] == "succeeded"
    assert len(runs_of(shell, job)) == 2


@pytest.mark.parametrize("tasks", [1, 3])
@with_shell
def test_request_above_physical_memory_gets_a_warning_and_one_attempt_per_task(shell: Shell, tasks: int) -> None:
    shell.start_cluster([HOST])
    array = ("--array", f"1-{tasks}") if tasks > 1 else ()
    submitted = shell.ok("submit", *SMALL, *array, "--strict", "--memory", "500M", "--", "hog")
    job = int(submitted.out)
    shell.advance(100)
    assert [run.attempt for run in runs_of(shell, job)] == [1] * tasks
    assert "physical memory" in submitted.err
    assert "memory headroom" in shell.ok("job", "explain", job).out


@with_shell
def test_growing_tasks_are_evicted_at_most_once(shell: Shell) -> None:
    shell.start_cluster([HOST] * 2)
    jobs = [shell.submit(*SMALL, "--memory", "180M", "--array", "1-5", "--", "hog", 22) for _ in range(3)]
    shell.ok("wait", *jobs)
    tasks = [(run.job, run.index) for run in shell.cluster.runs()]
    assert max(map(tasks.count, tasks)) == 2


@with_shell
def test_service_that_outgrew_physical_memory_waits(shell: Shell) -> None:
    shell.start_cluster([HOST])
    shell.ok("service", "deploy", "huge", *SMALL, "--memory", "500M", "--", "idle")
    (run,) = shell.cluster.runs()
    run.used_bytes = NODE_BYTES
    (container,) = shell.cluster.hosts["n1"].workloads.running()
    container.plan(shell.cluster.clock.now_s + 1, Exit(exit_code=137, killed_for_others=True))
    shell.advance(60)
    assert len(shell.cluster.runs()) == 1
    assert "memory headroom" in shell.ok("job", "explain", run.job).out


@pytest.mark.parametrize("path", START_PATHS, ids=lambda path: path.name)
@with_shell
def test_task_that_lost_a_child_to_the_kernel_is_retried_despite_exit_code_0(shell: Shell, path) -> None:
    shell.start_cluster([HOST])
    body = {"image": IMAGE, "argv": ["sleep", str(path.run_s)], "memory_bytes": 24 * MIB}
    job = shell.api().submit_job(body | path.fields).json()["id"]
    while not runs_of(shell, job):
        shell.advance(0.05)
    container, *_ = shell.cluster.hosts["n1"].workloads.running()
    container.plan(container.started_s + 0.9 * path.run_s, Exit(exit_code=0, killed_for_others=True))
    shell.ok("wait", job)
    assert len(runs_of(shell, job)) > path.tasks
    assert "its node ran out of memory" in shell.ok("job", "explain", job).out
    assert "evicted from n1" in shell.ok("events", job).out


# --- The whole order

COMPOSE_DEFAULTS = ("--limit-memory", "2G")


def run_named(shell: Shell, name: str):
    (run,) = (run for run in shell.cluster.runs() if run.allocation.spec.name == name)
    return run


@pytest.mark.parametrize("ratio", [1.0, 2.0])
@with_shell
def test_batch_tasks_yield_to_a_service_without_a_request(shell: Shell, ratio: float) -> None:
    shell.start_cluster([HostSpec(memory_bytes=1000 * MIB, config={"resources": {"overcommit_memory": ratio}})])
    shell.ok("service", "deploy", "db", *SMALL, *COMPOSE_DEFAULTS, "--", "idle")
    database = run_named(shell, "db")
    job = shell.submit(*SMALL, "--memory", "300M", "--array", "1-2", "--", "hog", 600)
    shell.advance(30)

    database.used_bytes = 390 * MIB
    shell.advance(60)

    assert database.ended_unix_s is None
    assert database.cap_bytes > database.used_bytes + 50 * MIB
    assert [run.ended_unix_s is None for run in runs_of(shell, job)].count(True) == 1


@pytest.mark.parametrize(
    ("setting", "limit", "reserved_mib"), [("true", "2G", 608), ("true", "512M", 256), ("false", "2G", 256)]
)
@with_shell
def test_policy_reserves_the_usage_of_a_service_within_its_limits(shell: Shell, setting, limit, reserved_mib) -> None:
    shell.start_cluster([HostSpec(memory_bytes=1000 * MIB)])
    shell.ok("settings", "set", "policy/default", f"reserve_usage={setting}")
    shell.ok("service", "deploy", "db", *SMALL, *COMPOSE_DEFAULTS, "--", "idle")
    database = run_named(shell, "db")
    shell.ok("settings", "set", f"user/{database.allocation.owner}", f"resources_max=memory={limit}")

    for used_mib, expected_mib in ((600, reserved_mib), (100, 256)):
        database.used_bytes = used_mib * MIB
        shell.advance(20)
        assert shell.nodes()["n1"]["committed"]["memory_bytes"] == expected_mib * MIB


@with_shell
def test_kernel_kills_batch_tasks_before_a_service_that_fills_most_of_the_node(shell: Shell) -> None:
    shell.start_cluster([HOST])
    shell.ok("service", "deploy", "db", *SMALL, *COMPOSE_DEFAULTS, "--", "idle")
    job = shell.submit(*SMALL, "--memory", "100M", "--", "idle")
    shell.advance(2)
    assert oom_badness(*runs_of(shell, job), MIB) > oom_badness(run_named(shell, "db"), 380 * MIB)


@pytest.mark.parametrize("node_mib", [700, 1536, 64 << 10])
def test_kernel_kills_batch_tasks_then_services_then_guaranteed_tasks(node_mib: int) -> None:
    def rating(size_mib: int, request_mib: int, limit_mib: int = 0, **fields) -> float:
        request, limit = (Resources(memory_bytes=amount * MIB) for amount in (request_mib, limit_mib))
        spec = JobSpec(name="job", argv=("true",), request=request, limit=limit, **fields)
        return size_mib + task_kernel_score(spec, node_mib * MIB, overcommits=True) * node_mib / 1000

    service = {"kind": JobKind.SERVICE, "service": ServiceMember("db", 1, 1)}
    sizes = [(1, 100), (100, 100), (1, 256, 2048), (min(2048, node_mib // 2), 256, 2048)]
    services = [rating(*size, **service) for size in sizes]
    guaranteed_mib = node_mib * 45 // 100
    guaranteed = rating(guaranteed_mib, guaranteed_mib, limits=Limits(guaranteed=True), **service)

    assert rating(1, 100) > max(services)
    assert min(services) > guaranteed
