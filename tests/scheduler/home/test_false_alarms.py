"""Arrays whose elements fail at random blame no node, and a repaired node is used again."""

import random

import pytest
from msgspec.structs import replace

from scheduler.home import broken_nodes
from scheduler.home.failure_streaks import FailureStreaks
from scheduler.model.job import ArrayRange
from scheduler.model.resources import Resources
from scheduler.model.task import Result
from tests.scheduler.cluster import SPEC, Cluster


def start_array(nodes, elements, fails_on):
    """Start an array on nodes with four slots. Failures are ten times as fast as successes, which causes streaks."""
    cluster = Cluster(nodes=nodes)
    for host in cluster.world.hosts.values():

        def draw_run(allocation, host=host):
            exit_code = int(fails_on(host.name))
            run_s = 0.1 if exit_code else 1.0
            return run_s, Result(exit_code=exit_code, started_unix_s=host.unix(), ended_unix_s=host.unix() + run_s)

        host.draw_run = draw_run
    job = cluster.submit("n1", replace(SPEC, request=Resources(250, 1 << 20), array=ArrayRange(1, elements)))
    return cluster, cluster.agent("n1")._parts.home.job(job)


@pytest.mark.long
@pytest.mark.parametrize("rate", [0.1, 0.3, 0.5, 0.9])
def test_random_failures_raise_no_alarm(rate):
    rng = random.Random(rate)
    avoided = []
    cluster, job = start_array(10, 1000, lambda _node: rng.random() < rate)
    while not job.finished:
        cluster.run(0.25)
        avoided.append(len(job.avoided_nodes) / 10)
    cluster.run(3)
    assert not any(node.report.failing for node in cluster.agent("n1").nodes())
    share = sum(avoided) / len(avoided)
    print(f"failure rate {rate:.0%}: nodes were avoided for {share:.2%} of the time")
    assert share < 0.05


def test_repaired_node_is_used_again_after_a_probe(monkeypatch):
    monkeypatch.setattr(broken_nodes, "PROBE_S", 10.0)
    broken = {"n2"}
    cluster, job = start_array(2, 300, broken.__contains__)
    cluster.run(5)
    assert "n2 is avoided after" in cluster.agent("n1").explain(job.id).summary
    broken.clear()
    cluster.run(15)
    assert sum(job.tasks[index].node == "n2" for index in job.succeeded()) > 4


@pytest.mark.parametrize("rate", [0.01, 0.1, 0.3, 0.5, 0.9])
def test_evidence_for_a_report_rarely_arises_by_chance(rate):
    rng = random.Random(rate)

    def is_reported():
        streaks = FailureStreaks()
        for element in range(1000):
            node = f"n{element % 10}"
            if rng.random() >= rate:
                streaks.succeeded(node)
                continue
            streak = streaks.failed(node, slots=4)
            successes = element + 1 - streaks.failures
            if node in streaks.long and streaks.expected_by_chance(streak, successes) < broken_nodes.REPORT_BELOW:
                return True
        return False

    reports = sum(is_reported() for _ in range(200))
    print(f"failure rate {rate:.0%}: {reports} of 200 arrays reported a node")
    assert reports <= 2
