"""`GET /v1/capacity` reports what a cluster has, commits and uses, and the usage graphs survive a restart."""

from typing import Any

import pytest

from tests.simulation.cluster import IMAGE, HostSpec
from tests.simulation.commands.shell import Shell, with_shell
from tests.simulation.commands.test_gpu_parts import SharedGpus, gpus, start
from tests.simulation.edges.power import CONFIG
from tests.simulation.edges.runtime import IDLE

__all__ = ["gpus"]


def capacity(shell: Shell) -> dict[str, Any]:
    return dict(shell.api().get("/v1/capacity").json())


def submit(shell: Shell, options: str, command: str = IDLE) -> int:
    return shell.submit(
        "--image", IMAGE, *([] if "--memory" in options else ["--memory", "32M"]), *options.split(), "--", command
    )


@with_shell
def test_overcommit_waits_and_unused_requests(shell: Shell) -> None:
    shell.start_cluster([HostSpec(cpus=2, config={"resources": {"overcommit_cpu": 3}})] * 2)
    shell.ok("settings", "set", "partition/first", "constraints=node=n1")
    ana, eve = shell.with_token("ana"), shell.with_token("eve")
    for user, options in ((ana, "--cpu 2"), (eve, "--cpu 1"), (ana, "--cpu 99"), (eve, "--cpu 1 --hold --array 0-4")):
        submit(user, f"--partition first {options}")
    submit(shell.with_token("busy"), "--cpu 990m --constraint node=n2", "serve")
    submit(shell.with_token("large"), "--cpu 10m --memory 6G --constraint node=n2")
    shell.advance(130)

    figures = capacity(shell.at("n2"))
    everything, first = figures["partitions"]
    assert (first["name"], first["waiting_jobs"], everything["waiting_jobs"]) == ("first", 2, 0)
    assert {"physical": 2000, "requested": 3000, "permitted": 6000, "ratio": 1.5}.items() <= first["cpu"].items()
    assert everything["cpu"]["ratio"] == figures["total"]["cpu"]["ratio"] == 1.0
    assert (first["gpus"]["used"], first["gpus"]["ratio"]) == (None, None)
    held = {"reason": "hold", "lacks": "", "jobs": 1, "tasks": 5, "unschedulable": 0}
    oversized = {"reason": "resources", "lacks": "cpu", "jobs": 1, "tasks": 1, "unschedulable": 1}
    assert figures["waiting"] == [held, oversized]
    assert [(user["name"], user["cpu"]["requested"]) for user in figures["underusing"]] == [
        ("ana", 2000),
        ("large", 10),
        ("eve", 1000),
    ]
    assert shell.api().get("/v1/trends").json()["steps"][-1]["waiting"] == 1, "an unschedulable job is queued too"

    own = capacity(eve)
    assert (own["waiting"], [user["name"] for user in own["underusing"]]) == ([held], ["eve"])
    assert own["total"]["waiting_jobs"] == 1


@pytest.mark.slow
@with_shell
def test_failed_and_sleeping_hosts_are_counted_separately(shell: Shell) -> None:
    shell.start_cluster([HostSpec(config=CONFIG)] * 5, ha=True)
    size = capacity(shell)["total"]["cpu"]["physical"] / 5
    shell.ok("settings", "set", "power/default", "enabled=true", "idle=20s", "stop_timeout=5s")
    shell.advance(60)
    shell.cluster.hosts["n3"].power_cut()
    shell.advance(90)
    response = shell.api().get("/v1/capacity")
    (partition,) = response.json()["partitions"]
    assert partition["nodes"] == {
        state: sum(node["state"] in states for node in shell.nodes().values())
        for state, states in {"running": ["alive"], "asleep": ["asleep", "starting"], "unreachable": ["failed"]}.items()
    }
    assert partition["nodes"]["asleep"] > 0
    assert partition["cpu"]["asleep"] == size * partition["nodes"]["asleep"]
    assert partition["cpu"]["physical"] == size * partition["nodes"]["running"]
    assert partition["cpu"]["unreachable"] == size
    assert response.headers["x-fofoca-missing"] == "n3"


@with_shell
def test_parts_count_as_fractions_and_unknown_usage_is_null(shell: Shell, gpus: SharedGpus) -> None:
    gpus.start(shell)
    start(shell, "--gpu-memory 35G")
    start(shell, "--gpus 1")
    shell.advance(30)
    figures = capacity(shell)
    assert {"physical": 2, "requested": 1.25, "used": None}.items() <= figures["total"]["gpus"].items()
    assert shell.nodes()["n1"]["committed_gpus"] == {"gpu": 1.25, "gpu/h200": 1.25}
    assert figures["underusing"] == []
    for minor in range(2):
        gpus.set(minor, utilization_percent=20)
    shell.advance(60)
    figures = capacity(shell)
    assert figures["total"]["gpus"]["used"] == 0.4
    assert [user["gpus"] for user in figures["underusing"]] == [{"requested": 1, "used": 0.2}]


@with_shell
def test_usage_graphs_survive_a_restart(shell: Shell) -> None:
    def steps(job: int) -> list[dict[str, Any]]:
        return list(shell.api().get(f"/v1/jobs/{job}/usage").json())

    shell.start_cluster([HostSpec()])
    finished, running = submit(shell, "--cpu 1"), submit(shell, "--cpu 1")
    shell.advance(60)
    shell.finish(finished)
    shell.advance(60)
    before = steps(finished), steps(running)
    assert all(before)
    shell.cluster.hosts["n1"].crash()
    shell.start_hosts("n1")
    shell.advance(30)
    assert steps(finished) == before[0]
    assert steps(running)[0] == before[1][0]
    assert before[1][-1]["end_unix_s"] < steps(running)[-1]["end_unix_s"] < before[1][-1]["end_unix_s"] + 120


@with_shell
def test_waits_are_grouped_by_what_the_nodes_lack(shell: Shell) -> None:
    shell.start_cluster([HostSpec(cpus=2)] * 4)
    shell.ok("node", "cordon", "n3")
    for node, options in {"n1": "--cpu 2", "n2": "--cpu 10m --memory 6G", "n4": "--cpu 2 --memory 6G"}.items():
        shell.wait_for_task(submit(shell, f"{options} --constraint node={node}"), "running")
    waiting = {
        "cpu": "--cpu 1 --constraint node=n1",
        "memory": "--cpu 1 --memory 6G --constraint node=n2",
        "cpu and memory": "--cpu 2 --memory 6G --constraint node=n4",
        "gpu": "--cpu 2 --gpus 1",  # More CPU would not help.
        "available nodes": "--cpu 10m --constraint node=n3",
    }
    jobs = {lacks: submit(shell.at("n2"), options) for lacks, options in waiting.items()}
    shell.advance(10)
    assert {row["lacks"]: row["jobs"] for row in capacity(shell)["waiting"]} == dict.fromkeys(waiting, 1)
    for lacks, job in jobs.items():
        assert [row["id"] for row in shell.api().search_jobs(lacks=lacks).json()["jobs"]] == [job]
    shell.ok("node", "uncordon", "n3")
    job = submit(shell, "--constraint rack=none")
    shell.advance(10)
    assert [row["id"] for row in shell.api().search_jobs(lacks="matching nodes").json()["jobs"]] == [job]


@with_shell
def test_overview_counts_parts_of_gpus(shell: Shell, gpus: SharedGpus) -> None:
    gpus.start(shell)
    start(shell, "--gpu-memory 35G")
    start(shell, "--gpus 1")
    submit(shell, "--cpu 10m --gpu-memory 14G --array 0-2")
    shell.advance(30)
    overview = shell.api().get_overview().json()
    (partition,), (user,) = overview["partitions"], overview["users"]
    assert (partition["free"]["gpus"], partition["free"]["gpu_parts_milli"]) == (0, pytest.approx(450, abs=5))
    assert (user["jobs"]["gpus"], user["jobs"]["gpu_parts_milli"]) == (1, pytest.approx(550, abs=5))
