"""For each placement policy, real agents and the simulator choose the same nodes."""

import re
from pathlib import Path
from random import Random

import pytest

import sim
from scheduler.model.config import PLACEMENT_POLICIES
from tests.end_to_end.command_line import CommandLine, eventually

pytestmark = pytest.mark.slow

EXAMPLE = Path(__file__).parents[2] / "examples/placement-policy"
NODES = [sim.NodeSpec("n1", 4000, 1024), sim.NodeSpec("n2", 2000, 2000), sim.NodeSpec("n3", 3000, 1500)]
POLICIES = [*PLACEMENT_POLICIES, "stranded:score"]
JOBS = 30


def demands() -> list[sim.Demand]:
    rng = Random(3)
    return [sim.Demand(rng.randrange(50, 400, 10), rng.randrange(32, 160)) for _ in range(JOBS)]


def simulated_nodes(policy: str) -> list[str]:
    return [task.node for task in sim.place(NODES, demands(), f"fofoca-{policy}", landed=True).tasks]


def configure(lab: CommandLine, node: sim.NodeSpec, policy: str) -> None:
    path = Path(f"/run/fofoca-lab-{lab.lab}/{node.name}.toml")
    text = re.sub(r"(?m)^cpu_milli = .*", f"cpu_milli = {node.cpu_milli}", path.read_text())
    text = re.sub(r"(?m)^memory_bytes = .*", f"memory_bytes = {node.memory_mib << 20}", text)
    section = f'[scheduler]\npolicy = "{policy}"\npolicy_directory = "{EXAMPLE}"\n'
    path.write_text(text.replace("[scheduler]\n", section))
    lab.ok("lab", "kill", node.name)
    lab.ok("lab", "start", node.name)


def start_job(lab: CommandLine, demand: sim.Demand) -> str:
    """Submit a job, and return its node once it runs."""
    size = ("--cpu", f"{demand.cpu_milli}m", "--memory", f"{demand.memory_mib}M")
    job = int(lab.ok("submit", *size, "--", "sleep", 600).out)

    def running_on() -> list[str]:
        return [task["node"] for task in lab.ok("job", job, "--json").json["tasks"] if task["state"] == "running"]

    return eventually("the job runs", running_on)[0]


@pytest.mark.parametrize("policy", POLICIES)
def test_lab_and_simulator_choose_the_same_nodes(
    fofoca: CommandLine, policy: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def sizes() -> dict[str, int]:
        nodes = fofoca.ok("nodes", "--json").json
        return {node["name"]: node["allocatable"]["memory_bytes"] >> 20 for node in nodes if node["state"] == "alive"}

    # Job IDs break ties, so each policy needs a new cluster.
    fofoca.ok("lab", "up", "--nodes", len(NODES), "--no-ha", "--runtime", "process")
    try:
        for node in NODES:
            configure(fofoca, node, policy)
        eventually("all nodes have their size", lambda: sizes() == {node.name: node.memory_mib for node in NODES})
        chosen = [start_job(fofoca, demand) for demand in demands()]
    finally:
        fofoca("lab", "down")
    monkeypatch.chdir(EXAMPLE)
    assert chosen == simulated_nodes(policy)


def test_jobs_distinguish_the_policies(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(EXAMPLE)
    assert len({tuple(simulated_nodes(policy)) for policy in POLICIES}) == len(POLICIES)
