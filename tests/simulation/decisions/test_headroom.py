"""Whole agents place tasks by the memory that nodes really have, and by the peaks of evicted tasks."""

from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell
from tests.waiting import eventually

SMALL = ("--image", "busybox", "--cpu", "100m", "--stop-grace", "0")


def host(memory_mib: int, **resources: object) -> HostSpec:
    return HostSpec(memory_bytes=memory_mib << 20, config={"resources": resources})


def running_task(shell: Shell, job: int) -> dict:
    eventually("the task runs", lambda: shell.job(job)["state"] == "running")
    return shell.job(job)["tasks"][0]


def instance(shell: Shell) -> dict:
    (only,) = shell.ok("service", "show", "web", "--json").json["instances"]
    return only


@with_shell
def test_growing_tasks_avoid_a_full_node_and_share_an_idle_one(shell: Shell) -> None:
    shell.start_cluster([host(1000, overcommit_memory=2.0)] * 3)
    shell.submit(*SMALL, "--memory", "900M", "--constraint", "node=n1", "--", "hog")
    shell.submit(*SMALL, "--memory", "800M", "--constraint", "node=n2", "--", "idle")
    shell.advance(70)
    jobs = [shell.submit(*SMALL, "--memory", "400M", "--", "hog") for _ in range(3)]
    shell.advance(70)
    tasks = [running_task(shell, job) for job in jobs]
    assert [(task["node"], task["attempt"]) for task in tasks] == [("n2", 1), ("n2", 1), ("n3", 1)]


@with_shell
def test_service_is_placed_by_its_peak_after_a_shortage_and_after_a_restart(shell: Shell) -> None:
    shell.start_cluster([host(1000), host(1000), host(2000)], ha=True)
    for node in ("n1", "n2"):
        shell.submit(*SMALL, "--memory", "800M", "--constraint", f"node={node}", "--", "hog")
    shell.advance(70)
    shell.ok("service", "deploy", "web", *SMALL, "--memory", "32M", "--limit-memory", "500M", "--", "hog")
    first = instance(shell)
    assert first["node"] != "n3"
    shell.advance(70)
    task = running_task(shell, first["job"])
    assert (task["node"], task["attempt"]) == ("n3", 2)
    for command in ("show", "explain"):
        output = shell.ok("job", command, first["job"]).out
        assert f"attempt 1 was evicted from {first['node']} at a peak of" in output

    shell.cluster.hosts["n1"].power_cut()
    shell.advance(90)
    shell.ok("service", "restart", "web")
    replacement = instance(shell)
    assert replacement["job"] != first["job"]
    task = running_task(shell, replacement["job"])
    assert (task["node"], task["attempt"]) == ("n3", 1)


@with_shell
def test_cpu_jobs_use_gpu_nodes_last_and_their_reserves_after_that(shell: Shell) -> None:
    gpus = {"extra": {"gpu": "2"}}
    reserving = [host(1000, gpu_reserve_cpu_milli=1000, **gpus), host(2000, gpu_reserve_cpu_milli=100, **gpus)]
    shell.start_cluster([*reserving, host(16_000)])
    nodes = []
    for _ in range(3):
        job = shell.submit("--image", "busybox", "--cpu", 3, "--memory", "16M", "--", "idle")
        nodes.append(running_task(shell, job)["node"])
    assert nodes == ["n3", "n2", "n1"]
