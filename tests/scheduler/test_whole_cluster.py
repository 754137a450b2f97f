"""Tests for a job's path from submission to completion in a simulated cluster without fault injection, including the
reasons for pending jobs.
"""

import msgspec

from scheduler.model.events import CancelJob, SetAccepting, SubmitJob
from scheduler.model.job import ArrayRange, Constraint, JobKind, Operator, State
from scheduler.model.job_id import element_id
from scheduler.model.resources import Resources
from scheduler.model.spec.gang import Gang
from scheduler.model.timeline import ZERO_UNIX_S
from scheduler.queries.job_list import JobFilter, ShownTasks
from tests.scheduler.cluster import MIB, SPEC, Cluster, replace_spec


def test_job_submitted_at_any_node_runs_to_completion():
    cluster = Cluster()
    job = cluster.submit("n2")
    assert job % 1000 == 2
    cluster.run(30)
    (task,) = cluster.agent("n2").job(job).tasks
    assert (task.state, task.attempt, task.exit_code) == (State.SUCCEEDED, 1, 0)
    assert cluster.agent("n2").explain(job).summary == "the job has finished: succeeded"


def test_job_starts_within_milliseconds_when_queue_is_empty():
    cluster = Cluster(run_mean_s=50.0)
    job = cluster.submit("n3")
    cluster.run(0.3)
    assert cluster.agent("n3").job_state(job) is State.RUNNING


def test_best_fit_packs_one_node_and_spread_uses_all():
    for policy, nodes in (("best-fit", 1), ("spread", 3)):
        cluster = Cluster(run_mean_s=500.0, policy=policy)
        jobs = [cluster.submit("n1") for _ in range(3)]
        assert len({cluster.agent("n1").job(job).tasks[0].node for job in jobs}) == nodes


def test_work_beyond_capacity_is_queued_and_completes():
    cluster = Cluster()
    jobs = [cluster.submit(f"n{home}", replace_spec(array=ArrayRange(0, 9))) for home in (1, 2, 3)]
    assert any(cluster.agent(f"n{job % 1000}").job(job).counts[State.PENDING] for job in jobs)
    cluster.run(120)
    assert [cluster.agent(f"n{job % 1000}").job_state(job) for job in jobs] == [State.SUCCEEDED] * 3


def test_jobs_of_different_homes_start_in_submission_order():
    cluster = Cluster(nodes=2, run_mean_s=1.0)
    whole = replace_spec(request=Resources(1000, 64 * MIB))
    jobs = [cluster.submit(f"n{1 + number % 2}", whole) for number in range(8)]
    cluster.run(60)
    started = [id_.job for id_ in cluster.world.checks.started]
    assert started == jobs


def test_explanation_names_dimension_amounts_and_node_count():
    cluster = Cluster(run_mean_s=500.0)
    for _ in range(12):
        cluster.submit("n1")
    job = cluster.submit("n2")
    explanation = cluster.agent("n2").explain(job)
    assert [
        (shortage.dimension, shortage.need, shortage.most_free, shortage.nodes, shortage.never)
        for shortage in explanation.short
    ] == [("cpu", 250, 0, 3, 0)]
    assert "insufficient cpu on 3 of 3 nodes (requested 0.25 cores, at most 0 cores free)" in explanation.summary
    assert explanation.leader == "n1"
    assert explanation.position == 0
    assert explanation.summary in cluster.agent("n2").job(job).tasks[0].reason


def test_explanation_concludes_that_a_job_is_unschedulable_only_if_waiting_cannot_help():
    cluster = Cluster()
    zone_a, zone_c = ((Constraint("zone", Operator.IN, (zone,)),) for zone in "ac")
    expected = {
        "the job requests 64 cores, and the largest node has 1": replace_spec(request=Resources(64_000, MIB)),
        "the job requests 2G of memory, and the largest eligible node has 1G": replace_spec(
            request=Resources(10, 2048 * MIB), constraints=zone_a
        ),
        "no node meets the job's requirements": replace_spec(constraints=zone_c),
        "the job needs 5 nodes, and only 3 can run it": replace_spec(gang=Gang(nodes=5)),
        "": replace_spec(request=Resources(1000, MIB), array=ArrayRange(0, 999)),
    }
    jobs = {reason: cluster.submit("n2", spec) for reason, spec in expected.items()}
    cluster.run(1)
    for reason, job in jobs.items():
        explanation = cluster.agent("n2").explain(job)
        assert (explanation.pending_tasks > 0, explanation.unschedulable) == (True, reason)


def test_oversized_job_is_accepted_and_explained_and_blocks_nothing():
    cluster = Cluster()
    giant = cluster.submit("n2", replace_spec(request=Resources(10, 1 << 45)))
    after = cluster.submit("n2")
    cluster.run(30)
    assert cluster.agent("n2").job_state(after) is State.SUCCEEDED
    explanation = cluster.agent("n2").explain(giant)
    assert [(shortage.dimension, shortage.never) for shortage in explanation.short] == [("memory", 3)]
    assert "and 3 of those nodes could never fit the task" in explanation.summary
    assert explanation.short[0].describe(explanation.nodes) in explanation.summary, "so that nobody reads it twice"


def test_throttled_array_reports_throttle_as_reason():
    cluster = Cluster(run_mean_s=500.0)
    job = cluster.submit("n1", replace_spec(array=ArrayRange(0, 9, throttle=1)))
    (summary,) = cluster.agent("n1").jobs()
    assert (summary.waits_for, summary.why) == ("throttle", "the array is limited to 1 running task at a time")
    assert summary.why in cluster.agent("n1").explain(job).summary


def test_explanation_names_excluding_constraint():
    cluster = Cluster()
    nowhere = cluster.submit("n1", replace_spec(constraints=(Constraint("zone", Operator.IN, ("z",)),)))
    assert "3 nodes excluded: the constraint zone=z is not satisfied" in cluster.agent("n1").explain(nowhere).summary
    there = cluster.submit("n1", replace_spec(constraints=(Constraint("zone", Operator.IN, ("b",)),)))
    assert cluster.agent("n1").job(there).tasks[0].node == "n2"


def test_oversized_job_is_unschedulable_even_if_all_nodes_are_cordoned():
    cluster = Cluster(nodes=1)
    cluster.world.hosts["n1"].post(SetAccepting(False))
    small = cluster.submit("n1")
    giant = cluster.submit("n1", replace_spec(request=Resources(64_000, MIB)))
    assert cluster.agent("n1").explain(small).unschedulable == ""
    assert cluster.agent("n1").explain(giant).unschedulable == "the job requests 64 cores, and the largest node has 1"


def test_cordoned_node_is_reported_and_runs_nothing_until_uncordoned():
    cluster = Cluster(nodes=1)
    cluster.world.hosts["n1"].post(SetAccepting(False))
    job = cluster.submit("n1")
    assert "1 node cordoned" in cluster.agent("n1").explain(job).summary
    cluster.world.hosts["n1"].post(SetAccepting(True))
    cluster.run(20)
    assert cluster.agent("n1").job_state(job) is State.SUCCEEDED


def test_cancel_stops_running_service():
    cluster = Cluster(run_mean_s=500.0)
    job = cluster.submit("n3", replace_spec(kind=JobKind.SERVICE, stop_grace_s=0.5))
    cluster.run(1)
    cluster.world.hosts["n3"].request(CancelJob(job, 0.0), lambda _: None)
    cluster.run(5)
    assert cluster.agent("n3").job_state(job) is State.CANCELLED
    assert not any(host.containers for host in cluster.world.hosts.values())


def test_every_node_sees_all_nodes_with_reports():
    cluster = Cluster()
    for name in ("n1", "n2", "n3"):
        seen = cluster.agent(name).nodes()
        assert [node.name for node in seen] == ["n1", "n2", "n3"]
        assert all(node.report is not None and node.state == "alive" for node in seen)


def test_leader_failure_stops_neither_submission_nor_placement():
    cluster = Cluster(run_mean_s=1.0, lost_grace_s=2.0)
    cluster.world.hosts["n1"].lose_power()
    cluster.run(8)
    jobs = [cluster.submit("n2", replace_spec(array=ArrayRange(0, 19))), cluster.submit("n3")]
    cluster.run(60)
    assert [cluster.agent(f"n{job % 1000}").job_state(job) for job in jobs] == [State.SUCCEEDED] * 2
    assert cluster.agent("n3").leader == "n2"


def test_placement_by_leader_is_explained():
    cluster = Cluster(nodes=2, run_mean_s=1e6)
    whole = replace_spec(request=Resources(1000, 64 * MIB), time_limit_s=10.0)
    for _ in range(2):
        cluster.submit("n1", whole)
    waiting = cluster.submit("n2", whole)
    cluster.run(1)
    wide = cluster.submit("n2", replace_spec(request=Resources(1000, 64 * MIB), gang=Gang(nodes=2)))
    cluster.run(15)
    placed = cluster.agent("n2").explain(waiting).placed[0]
    prefix = f"placed on {placed.node} by queue leader n1: the fullest node with enough capacity (best-fit), "
    assert placed.reason.removeprefix(prefix) in (
        "no other eligible node had capacity",
        "preferred over n1",
        "preferred over n2",
    )
    short = cluster.submit("n2", replace_spec(request=Resources(1000, 64 * MIB), time_limit_s=1.0))
    cluster.run(0.5)
    (backfilled,) = cluster.agent("n2").explain(short).placed
    assert (
        f"by queue leader n1: backfilled past job {wide} without delaying it, no other eligible node had capacity"
        in backfilled.reason
    )
    cluster.run(30)
    assert ": the fullest node with enough capacity (best-fit), " in cluster.agent("n2").explain(wide).placed[0].reason


def test_placement_by_home_is_explained_with_alternative_nodes():
    cluster = Cluster(run_mean_s=50.0)
    job = cluster.submit("n2")
    cluster.run(1)
    (placed,) = cluster.agent("n2").explain(job).placed
    others = " and ".join(sorted({"n1", "n2", "n3"} - {placed.node}))
    swapped = " and ".join(reversed(others.split(" and ")))
    prefix = (
        f"placed on {placed.node} by its home node: the fullest node with enough capacity (best-fit), preferred over "
    )
    assert placed.reason in (prefix + others, prefix + swapped)


def test_node_lists_jobs_that_it_runs_for_other_homes() -> None:
    """While a home is unreachable, this list is the only information about its jobs."""
    cluster = Cluster(run_mean_s=500.0)
    job_ids = list[int]()
    array = msgspec.structs.replace(SPEC, array=ArrayRange(0, 2))
    cluster.world.hosts["n1"].request(SubmitJob("user", array, ZERO_UNIX_S + 10**7), job_ids.append)
    cluster.run(1)
    (job,) = job_ids
    wanted = JobFilter(ids=frozenset({element_id(job, 1, 3)}), tasks=ShownTasks.ALL, states=frozenset({State.RUNNING}))
    held = [held_job for name in ("n1", "n2", "n3") for held_job in cluster.agent(name).held_jobs(["n1"], wanted)]
    assert [
        (held_job.id, held_job.home, held_job.state, [task.index for task in held_job.tasks]) for held_job in held
    ] == [(job, "n1", State.RUNNING, [1])]
    assert not any(cluster.agent(name).held_jobs(["n2"], JobFilter()) for name in ("n1", "n2", "n3"))
    assert not cluster.agent(held[0].tasks[0].node).held_jobs(["n1"], JobFilter(owner="another"))


def test_unsatisfiable_dimension_is_listed_before_temporary_shortage():
    cluster = Cluster(nodes=1, run_mean_s=500.0)
    cluster.submit("n1", replace_spec(request=Resources(1000, MIB)))
    job = cluster.submit("n1", replace_spec(request=Resources(500, 8192 * MIB)))
    assert [shortage.dimension for shortage in cluster.agent("n1").explain(job).short] == ["memory", "cpu"]


def test_queue_positions_at_homes_match_leader():
    """This also holds after a job overtakes all others, and beyond the first hundred positions, which homes receive in
    batches.
    """
    cluster = Cluster(run_mean_s=1e6)
    for _ in range(12 + 110):
        cluster.submit("n2")
    cluster.submit("n3", replace_spec(priority=5))
    cluster.run(4.0)
    queue = cluster.agent("n1").waiting()
    explained = [cluster.agent(entry.home).explain(entry.job) for entry in queue]
    assert [(explanation.position, explanation.waiting) for explanation in explained] == [
        (position, 111) for position in range(111)
    ]
