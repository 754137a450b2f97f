"""A submission rule changes only the future of a study, and the jobs that it harms count as rejected."""

import os

import pytest

from sim.planning.submit_rule import OUT_OF_MEMORY, TIMED_OUT, with_submit_rule
from sim.replay.workload import JobUsage
from tests.end_to_end.transcript import run_example
from tests.sim.engine_cases import ANA, BEN, changed, scenario_of

TWO_USERS = scenario_of([(0, 3000, 2, ANA), (10, 3000, 2, BEN)])


def test_limits_apply_to_the_routed_job_and_the_past_is_unchanged():
    past = changed(TWO_USERS, "partition/p", time_limit_max_s=1000)
    future = with_submit_rule(past, lambda job: setattr(job, "partition", "main" if job.user == "ana" else "p"))
    assert (list(past.replay().dropped), list(future.replay().dropped)) == ([0], [1])


def test_refusal_is_reported_with_its_message_even_if_a_planner_was_chosen():
    def rule(job):
        if job.user == "ben":
            job.refuse("Not today.")

    future = with_submit_rule(TWO_USERS._replace(policy="easy", settings=()), rule)
    assert future.replay().dropped == {1: "the submission rule refused it: Not today."}


@pytest.mark.parametrize(
    ("field", "value", "reasons"),
    [("time_limit_s", 60, [TIMED_OUT] * 2), ("time_limit_s", 4000, []), ("memory_bytes", 768 << 20, [OUT_OF_MEMORY])],
)
def test_job_that_the_rule_leaves_too_little_is_not_a_gain(field, value, reasons):
    past = scenario_of([(0, 3000, 2, ANA), (10, 3000, 2, BEN)])
    past.source.workload.usage = [JobUsage(1.0, 0.5)] * 2
    future = with_submit_rule(past, lambda job: setattr(job, field, value))
    assert list(future.replay().dropped.values()) == reasons


def test_example_has_the_documented_result(tmp_path):
    assert "rises from 89 min to 2.1 h" in run_example("submission-rule", tmp_path, dict(os.environ))


@pytest.mark.parametrize(
    ("used", "limit_s", "run_s", "is_lost"),
    [(0.5, 4000, 3000, False), (0.75, 5000, 4500, False), (0.75, 4000, 4500, True), (None, 5000, 6000, True)],
)
def test_job_with_fewer_cores_than_it_used_runs_longer(used, limit_s, run_s, is_lost):
    def rule(job):
        job.cpus = 1
        job.time_limit_s = limit_s

    past = scenario_of([(0, 3000, 2, ANA)])
    past.source.workload.usage = [JobUsage(used)] if used else []
    future = with_submit_rule(past, rule)
    assert (past.source.workload.run_s, future.source.workload.run_s) == ([3000], [run_s])
    assert bool(future.replay().dropped) == is_lost


def test_cluster_without_partitions_refuses_a_routed_job():
    future = with_submit_rule(TWO_USERS._replace(settings=()), lambda job: setattr(job, "partition", "bacth"))
    assert list(future.replay().dropped) == [0, 1]
