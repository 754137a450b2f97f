"""Simulations run a user's placement policy or planner, and stop if it is faulty."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from msgspec.structs import replace

import sim
from sim.planning.what_if import list_assumptions
from sim.replay.backfill import Easy
from sim.replay.policies import placement_config
from sim.text_files import Findings
from sim.traces.batch_trace import BatchTrace
from tests.end_to_end.transcript import run_example
from tests.sim.planning.live_cluster import Cluster


@pytest.fixture(autouse=True)
def policy_module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("mine.py").write_text(
        "open('imported', 'w').close()\n"
        "def last(request, node): return int(node.name[-1])\n"
        "def faulty(request, node): return 1 / 0\n"
    )


@pytest.mark.parametrize(("policy", "node_count"), [("best-fit", 1), ("spread", 3), ("mine:last", 1)])
def test_batch_and_task_replays_follow_the_same_policy(policy: str, node_count: int) -> None:
    cluster = sim.Cluster((sim.NodeType("n", 4, "4G", count=3),))
    work = sim.Workload("three")
    for number in range(3):
        work.append(sim.Job(number, number, 100, 100, 1, 1))
    scenario = sim.Scenario(BatchTrace(work, 12, Findings("three"), {}), cluster, config=placement_config(policy))
    chosen = []
    scenario.replay(on_start=lambda _job, nodes: chosen.extend(nodes))
    placed = sim.place(cluster.specs, [sim.Demand(1000, 1)] * 3, f"fofoca-{policy}", landed=True)
    assert chosen == [task.node for task in placed.tasks]
    assert len(set(chosen)) == node_count
    assert policy != "mine:last" or chosen[0] == "n-3"


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), ("--policy", "fcfs"), ("--homes", "1")])
def test_faulty_policy_stops_the_command_with_its_traceback(options: tuple[str, ...]) -> None:
    Path("cluster.toml").write_text('[[node]]\nname = "n"\ncount = 2\ncpu = 4\nmemory = "4G"\n')
    Path("jobs.swf").write_text("1 0 0 10 1 -1 -1 1 10 -1 1 1 1 -1 1 -1 -1 -1\n")
    arguments = ["sim", "run", "jobs.swf", "--cluster", "cluster.toml", "--placement", "mine:faulty", *options]
    done = subprocess.run([sys.executable, "-m", "fofoca_cli", *arguments], capture_output=True, text=True, check=False)
    assert done.returncode == 2
    assert 'mine.py", line 3, in faulty' in done.stderr


def test_snapshot_loads_no_code_and_an_argument_does() -> None:
    cluster = Cluster(4)
    cluster.submit("job", time_limit_s=600.0)
    live = cluster.snapshot()
    nodes = tuple(replace(node, rules=replace(node.rules, policy="mine:last")) for node in live.nodes)
    live = replace(live, nodes=nodes)
    specs = [job.record.spec for _, job in live.jobs()]
    (default,) = sim.what_if(live, sim.Changes(jobs=specs)).then.new_jobs
    assert not Path("imported").exists()
    assert "never loads code" in " ".join(list_assumptions(live, sim.Changes()))
    (own,) = sim.what_if(live, sim.Changes(jobs=specs, placement="mine:last")).then.new_jobs
    assert own.nodes == ("n4",) != default.nodes


def test_own_planner_is_checked_and_named() -> None:
    class Mine(Easy):
        pass

    class Repeats(Easy):
        def ended(self, now_s, job):
            return [job]

    work = sim.lublin(jobs=100, processors=64, seed=1, load=1.5)
    schedule = sim.replay_jobs(work, 64, planner=Mine(64))
    assert (schedule.policy, schedule.starts_s) == ("Mine", sim.replay_jobs(work, 64).starts_s)
    assert sim.replay_jobs(work, 64, planner=Easy(64)).policy == "easy"
    with pytest.raises(sim.BadValue, match="were free"):
        sim.replay_jobs(work, 64, planner=Mine(128))
    with pytest.raises(sim.BadValue, match="was not waiting"):
        sim.replay_jobs(work, 64, planner=Repeats(64))


@pytest.mark.slow
def test_example_policy_has_the_documented_result(tmp_path: Path) -> None:
    output = run_example("placement-policy", tmp_path, dict(os.environ))
    assert "allocated_fraction 0.8018 0.8044 0.9512" in " ".join(output.split())
