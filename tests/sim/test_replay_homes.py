"""Replay batch traces through complete agent state machines. Every job finishes even when hosts fail."""

import json
from collections import Counter
from pathlib import Path

import pytest
from click.testing import CliRunner

from fofoca_cli.sim.run import run
from scheduler.core.records import JOBS
from scheduler.model.job_id import home_number
from sim.agents.many_homes import ManyHomes, ManyHomesConfig, replay_homes
from sim.replay.jobs import replay_jobs
from sim.replay.outages import Outage, by_rate
from sim.replay.workload import Job, Workload, lublin

pytestmark = pytest.mark.slow


def small() -> Workload:
    work = Workload("small")
    for number in range(4):
        work.append(Job(number + 1, 10 * number, 500, 600, 2, 1))
    return work


def test_jobs_of_failed_host_restart_when_capacity_is_free() -> None:
    """Job 2 has a rank on n4, which is down from 100 s to 400 s. The job restarts when n4 is back."""
    config = ManyHomesConfig(homes=2, home_first=1)
    calm = replay_homes(small(), 4, config)
    hit = replay_homes(small(), 4, ManyHomesConfig(homes=2, home_first=1, outages=(Outage(3, 100.0, 400.0),)))
    assert [round(at_s or 0) for at_s in calm.starts_s] == [0, 10, 500, 510]
    assert hit.policy == "easy, 2 homes, 1 failure"
    assert [round(at_s or 0) for at_s in hit.starts_s] == [0, 401, 500, 901]


def test_central_planner_and_agents_produce_same_schedule() -> None:
    """docs/reference/simulator.md states that the fast planner predicts the agents' schedule."""
    work = lublin(jobs=1_000, processors=16, seed=5, load=0.8)
    agents = replay_homes(work, 16, ManyHomesConfig(homes=1)).starts_s
    planner = replay_jobs(work, 16, "easy").starts_s
    assert sum(start_s > submit_s for start_s, submit_s in zip(planner, work.submit_s, strict=True) if start_s) > 500
    assert agents == pytest.approx(planner, abs=2), "seconds of the trace, which runs for months"


def test_1500_nodes_run_jobs_of_homes_with_three_and_four_digit_numbers() -> None:
    work = Workload("small")
    for number in range(10):
        work.append(Job(number + 1, number, 50, 60, 1, 1))
    cluster = ManyHomes(work, ManyHomesConfig(nodes=1500, homes=2, home_first=999, faster=100))
    cluster.run()
    assert None not in cluster.starts_s
    ids = [int(job) for host in cluster.hosts.values() for job in host.disk[JOBS]]
    assert Counter(map(home_number, ids)) == {999: 5, 1000: 5}
    assert min(cluster.hosts["n1000"].disk[JOBS]) == "11000000"


@pytest.mark.parametrize("seed", range(2))
def test_every_job_runs_and_same_seed_gives_same_starts(seed: int) -> None:
    work = lublin(jobs=40, processors=8, seed=seed, load=0.6)
    outages = tuple(by_rate(8, work.submit_s[-1], 20_000, 600, seed))
    config = ManyHomesConfig(homes=2, loss=0.05, seed=seed, outages=outages)
    first = replay_homes(work, 8, config)
    assert len(outages) > 3, f"seed {seed}"
    assert first.complete, f"seed {seed}"
    assert None not in first.starts_s, f"seed {seed}"
    assert replay_homes(work, 8, config).starts_s == first.starts_s, f"seed {seed}"


def test_replay_can_be_stopped_after_last_submission() -> None:
    progress = []

    def watch(done: int, _now_s: float) -> bool:
        progress.append(done)
        return done < 4

    run = replay_homes(small(), 4, ManyHomesConfig(homes=2, home_first=1), watch)
    assert not run.complete
    assert progress == [0, 1, 2, 3, 4]


@pytest.mark.parametrize(
    ("lost", "homes"), [((0, 1, 2), 2), ((7, 8, 9), 2), ((0, 1, 2, 3, 4, 5), 3)], ids=["leaders", "homes", "most"]
)
def test_surviving_nodes_lead_queue_and_accept_jobs(lost: tuple[int, ...], homes: int) -> None:
    """Nodes fail permanently while the cluster is idle. Jobs submitted later start immediately on the other nodes."""
    work = Workload("later")
    for number in range(6):
        work.append(Job(number + 1, 1000 + 700 * number, 600, 600, 4 if number % 2 else 1, 1))
    outages = tuple(Outage(node, 100.0 + node, 1e6) for node in lost)
    run = replay_homes(work, 10, ManyHomesConfig(homes=homes, outages=outages))
    assert run.starts_s == pytest.approx(work.submit_s, abs=1)


def test_failure_list_applies_to_agent_replay_and_central_planner(tmp_path: Path) -> None:
    trace = tmp_path / "trace.swf"
    failures = tmp_path / "failures.csv"
    trace.write_text("; MaxProcs: 2\n" + "".join(f"{n} 0 -1 50 1 -1 -1 1 60 -1 1 1 1 1 1 1 -1 -1\n" for n in (1, 2)))
    failures.write_text("node,down_s,up_s\nn1,20,200\n")
    words = [str(trace), "--failures", str(failures)]
    for more in (["--homes", "1"], [], ["--policy", "sjbf"], ["--policy", "conservative"], ["--policy", "fcfs"]):
        done = CliRunner().invoke(run, [*words, *more, "--json"])
        assert json.loads(done.stdout)["max_wait_s"] == pytest.approx(50, abs=2), done.output


def test_real_gossip_detects_failed_and_returning_node() -> None:
    """Jobs start as with modelled gossip. n4 fails at 100 s and is used again after it returns at 400 s."""
    outages = (Outage(3, 100.0, 400.0),)
    modelled = replay_homes(small(), 4, ManyHomesConfig(homes=2, home_first=1))
    real = replay_homes(small(), 4, ManyHomesConfig(homes=2, home_first=1, real_gossip=True))
    assert [round(at_s or 0) for at_s in real.starts_s] == [round(at_s or 0) for at_s in modelled.starts_s]
    assert real.policy == "easy, 2 homes, real gossip"
    hit = replay_homes(small(), 4, ManyHomesConfig(homes=2, home_first=1, real_gossip=True, outages=outages))
    assert None not in hit.starts_s
    lost = max(interval.end_s for interval in hit.ran if interval.node == 3 and interval.start_s < 100)
    back = min(interval.start_s for interval in hit.ran if interval.node == 3 and interval.start_s > 100)
    assert lost == 100
    assert 400 < back < 420
    assert (
        replay_homes(small(), 4, ManyHomesConfig(homes=2, home_first=1, real_gossip=True, outages=outages)).starts_s
        == hit.starts_s
    ), "same seed, same run"


def test_accelerated_replay_reports_original_trace_times() -> None:
    calm = replay_homes(small(), 4, ManyHomesConfig(homes=2, home_first=1))
    accelerated = replay_homes(small(), 4, ManyHomesConfig(homes=2, home_first=1, faster=10.0))
    assert accelerated.starts_s == pytest.approx(calm.starts_s, abs=10)
    assert max(interval.end_s for interval in accelerated.ran) == pytest.approx(1010, abs=20)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--gossip", "2"], "--gossip can only be used with --homes"),
        (["--loss", "0.1"], "--loss can only be used with --homes"),
        (["--homes", "1", "--gossip", "soon"], "--gossip: 'soon' is not valid. Use 0 to 3600 seconds, or 'real'"),
        (["--homes", "1", "--gossip", "-1"], "--gossip: '-1' is not valid"),
        (["--homes", "1", "--faster", "0"], "faster: 0.0 is not valid"),
    ],
)
def test_agent_replay_options_are_validated_and_require_homes_option(
    tmp_path: Path, words: list[str], message: str
) -> None:
    trace = tmp_path / "trace.swf"
    trace.write_text("; MaxProcs: 2\n1 0 -1 50 1 -1 -1 1 60 -1 1 1 1 1 1 1 -1 -1\n")
    refused = CliRunner().invoke(run, [str(trace), *words])
    assert message in str(refused.exception)


def test_jobs_of_a_failed_home_start_before_it_is_repaired() -> None:
    work = Workload("queue")
    for number in range(6):
        work.append(Job(number, 0, 100, 100, 1, 1))
    config = ManyHomesConfig(homes=1, home_first=3, outages=(Outage(2, 50, 50_000),))
    assert all(start_s is not None and start_s < 1000 for start_s in replay_homes(work, 3, config).starts_s)
