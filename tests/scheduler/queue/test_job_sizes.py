"""Placement, limits and updates of jobs whose tasks get other amounts than the job's request."""

import dataclasses
import itertools
import random

import pytest
from msgspec import to_builtins
from msgspec.structs import replace

from fofoca_cli.slurm.job_listing import lines
from fofoca_cli.slurm.jobs import JobRow
from fofoca_cli.slurm.output.job_columns import allocated
from node.api.schema import render
from scheduler.core.effects import Effects
from scheduler.home.history import ended_tasks
from scheduler.model.errors import InvalidSpec, JobBusy, OperationNotAllowed
from scheduler.model.events import CancelJob, UpdateJob
from scheduler.model.job import ArrayRange, Constraint, JobSpec, Operator
from scheduler.model.ranges import Ranges
from scheduler.model.resources import Resources
from scheduler.model.settings import AnySetting, Partition, Preemption, PreemptMode, Qos, Ranking, User
from scheduler.model.spec.gang import Gang, GangComponent
from scheduler.model.task_range import RANGES, RANGES_FOR_ALL
from scheduler.model.validate import validate
from scheduler.placement.components import assign_nodes
from scheduler.placement.node import Node
from scheduler.placement.requirements import ACCOUNTING, LIMITS, TIME, requirements
from scheduler.queries.job_list import JobFilter, ShownTasks
from sim.faults.world import World
from tests.scheduler.cluster import MIB, plan
from tests.scheduler.queue.rule_cluster import SHAPES, TASK, RuleCluster, queued

CAPACITIES = (Resources(4000, 1024 * MIB), Resources(4000, 1024 * MIB), Resources(1000, 1024 * MIB, (("gpu", 2),)))
ON_GPU = GangComponent(cpu_milli=1000, memory_bytes=64 * MIB, extra={"gpu": 1})
ON_CPUS = GangComponent(nodes=2, cpu_milli=4000, memory_bytes=128 * MIB)
MIXED = replace(TASK, gang=Gang(nodes=3, components=(ON_GPU, ON_CPUS)))
EXCLUSIVE = queued(TASK, exclusive=True)
SCRIPT = replace(SHAPES["heterogeneous"], gang=None)


class MixedCluster(RuleCluster):
    """Two nodes with four cores, and one with a single core and two GPUs."""

    def __init__(self, settings: dict[str, AnySetting]) -> None:
        needs = ((requirement.label, requirement.values[0]) for requirement in requirements(SCRIPT))
        labels = (*needs, (RANGES, RANGES_FOR_ALL), (LIMITS, f"{TIME},{ACCOUNTING}"))
        self.world = World(dataclasses.replace(plan(3, 1e9), labels=(labels,) * 3, capacities=CAPACITIES))
        self.world.begin()
        self.run(5.0)
        self.set(settings)

    def running(self, job: int) -> dict[str, int]:
        """Map the job's nodes, in rank order, to the millicores that each has allocated to it."""
        self.run(5.0)
        held = ((allocation, node) for node in self.world.hosts for allocation in self.agent(node).allocations())
        ranked = sorted(
            (allocation.id.index, node, allocation.spec.request.cpu_milli)
            for allocation, node in held
            if allocation.id.job == job
        )
        return {node: cpu_milli for _, node, cpu_milli in ranked}

    def row(self, job: int) -> JobRow:
        summaries = self.agent("n1").jobs(JobFilter(tasks=ShownTasks.ALL))
        return next(lines(to_builtins(render.summary(next(summary for summary in summaries if summary.id == job)))))

    def update(self, job: int, tasks: Ranges = (), **fields: object) -> None:
        parts = self.agent("n1")._parts
        spec = replace(parts.home.job(job).spec, **fields)
        parts.home.on_update_job(Effects(parts.clock.now), UpdateJob(job, spec, tasks))


def on(node: str, spec: JobSpec = TASK) -> JobSpec:
    return replace(spec, constraints=(Constraint("node", Operator.IN, (node,)),))


def test_assignment_is_found_whenever_one_exists() -> None:
    rng = random.Random(1)
    nodes = [Node(f"n{number}") for number in range(5)]
    for _ in range(300):
        members = tuple(Resources(rng.randint(1, 3)) for _ in range(rng.randint(1, 4)))
        able = {(cpu, node.name) for cpu in (1, 2, 3) for node in nodes if rng.random() < 0.4}
        valid = [
            order
            for order in itertools.permutations([node.name for node in nodes], len(members))
            if able.issuperset(zip((size.cpu_milli for size in members), order, strict=True))
        ]
        chosen = assign_nodes(members, nodes, lambda size, node, able=able: (size.cpu_milli, node.name) in able)  # type: ignore[misc]
        assert tuple(node.name for node in chosen) in (valid or [()])


def test_each_component_gets_its_own_size_and_is_reported_with_it() -> None:
    cluster = MixedCluster({})
    job = cluster.submit("n1", MIXED)
    assert list(cluster.running(job).items()) == [("n3", 1000), ("n1", 4000), ("n2", 4000)]
    cluster.cancel(job)
    cluster.run(5.0)
    assert allocated(cluster.row(job)) == "cpu=9,mem=320M,node=3,billing=9,gres/gpu=1"


def test_later_jobs_cannot_delay_a_waiting_heterogeneous_job() -> None:
    cluster = MixedCluster({})
    blocker = cluster.submit("n1", on("n2"))
    job = cluster.submit("n1", MIXED)
    later = cluster.submit("n1", on("n1", replace(TASK, time_limit_s=1e6)))
    short = cluster.submit("n1", on("n1", replace(TASK, time_limit_s=8.0)))
    assert (cluster.running(job), cluster.starts(later), cluster.starts(short)) == ({}, 0, 1)
    assert "too few such nodes are free" in cluster.agent("n1").explain(job).summary
    cluster.cancel(blocker)
    cluster.await_start(job, 15.0)
    assert (len(cluster.running(job)), cluster.starts(later)) == (3, 0)


def test_heterogeneous_job_preempts_for_each_component() -> None:
    preemption = Preemption(mode=PreemptMode.REQUEUE, run_min_s=0.2, patience_s=0.5)
    cluster = MixedCluster({"partition/urgent": Partition(tier=10), "preemption/default": preemption})
    cluster.running(cluster.submit("n1", on("n2")))
    cluster.await_start(cluster.submit("n1", queued(MIXED, partition="urgent")), 20.0)


def test_impossible_components_are_explained_and_block_nothing() -> None:
    cluster = MixedCluster({})
    spec = replace(MIXED, gang=Gang(nodes=3, components=(replace(ON_GPU, nodes=2), replace(ON_CPUS, nodes=1))))
    (warning,) = cluster.agent("n1").warnings("user", spec, 0.0)
    assert "need 2 nodes with 1 core, 64M memory, 1 gpu and 1 node with 4 cores, 128M memory" in warning
    cluster.submit("n1", spec)
    assert cluster.running(cluster.submit("n1", MIXED))


@pytest.mark.parametrize(
    "component", [replace(ON_GPU, nodes=2), replace(ON_GPU, cpu_milli=1), replace(ON_GPU, extra={"a b": 1})]
)
def test_invalid_component_is_rejected(component: GangComponent) -> None:
    with pytest.raises(InvalidSpec, match=r"gang\.components"):
        validate(replace(MIXED, gang=Gang(nodes=3, components=(component, ON_CPUS))))


def test_limit_counts_the_sum_of_the_components() -> None:
    cluster = MixedCluster({"user/user": User(resources_max={"cpu": 8})})
    job = cluster.submit("n1", MIXED)
    assert not cluster.running(job)
    cluster.set({"user/user": User(resources_max={"cpu": 9})})
    assert cluster.running(job)


def test_exclusive_jobs_count_whole_nodes_and_avoid_those_above_the_limit() -> None:
    cluster = MixedCluster({"user/user": User(resources_max={"cpu": 3})})
    first, second = (cluster.submit("n1", EXCLUSIVE) for _ in range(2))
    assert (list(cluster.running(first)), cluster.running(second)) == (["n3"], {})
    cluster.set({"user/user": User(resources_max={"cpu": 5})})
    assert cluster.running(second)
    assert not cluster.running(cluster.submit("n1", TASK))


def test_exclusive_script_counts_all_gpus_of_its_node() -> None:
    cluster = MixedCluster({"user/user": User(resources_max={"gpu": 1})})
    job = cluster.submit("n1", on("n3", queued(SCRIPT, exclusive=True)))
    assert not cluster.running(job)
    assert "requests 2 of gpu, but the limit of user user is 1" in cluster.agent("n1").explain(job).summary


def test_update_cannot_bypass_deny_on_limit() -> None:
    cluster = MixedCluster({"qos/normal": Qos(job_time_max_s=900.0, deny_on_limit=True)})
    job = cluster.submit("n1", queued(TASK, hold=True))
    with pytest.raises(OperationNotAllowed, match="limit of qos normal"):
        cluster.update(job, time_limit_s=901.0)
    cluster.update(job, time_limit_s=900.0)


def test_time_limit_of_an_array_of_short_tasks_can_be_changed() -> None:
    cluster = MixedCluster({})
    job = cluster.submit("n1", SHAPES["range"])
    cluster.wait(lambda: bool(cluster.agent("n1")._parts.home.job(job).ranges), 5.0)

    def is_updated() -> bool:
        try:
            cluster.update(job, time_limit_s=1.5)
        except JobBusy:
            return False
        return True

    cluster.wait(is_updated, 5.0)
    starts = cluster.starts(job)
    cluster.wait(lambda: cluster.starts(job) > starts, 5.0)


def test_pending_element_gets_its_own_time_limit_within_the_limits() -> None:
    cluster = MixedCluster({"user/user": User(job_time_max_s=900.0)})
    job = cluster.submit("n1", replace(TASK, array=ArrayRange(0, 3, throttle=1), time_limit_s=3.0))
    with pytest.raises(OperationNotAllowed, match="limit of user user"):
        cluster.update(job, ((2, 2),), time_limit_s=901.0)
    cluster.update(job, ((2, 2),), time_limit_s=800.0)
    assert (cluster.row(job).index, cluster.row(job).asked["time_limit_s"]) == (2, 800.0)
    assert cluster.agent("n1")._parts.home.job(job).planning_spec.time_limit_s == 800.0
    cluster.run(30.0)
    (held,) = (allocation for node in cluster.world.hosts for allocation in cluster.agent(node).allocations())
    assert (held.id.index, held.spec.time_limit_s) == (2, 800.0)


def test_listings_include_qos_priority_and_billing_weights() -> None:
    ranking = Ranking(billing={"cpu": 2, "gpu": 16})
    cluster = MixedCluster({"qos/normal": Qos(priority=10), "ranking/default": ranking})
    job = cluster.submit("n1", replace(MIXED, priority=-3))
    cluster.run(5.0)
    row = cluster.row(job)
    assert (row.priority, allocated(row).split(",")[3]) == (7, "billing=34")


def run_and_cancel(cluster: MixedCluster) -> int:
    job = cluster.submit("n1", MIXED)
    cluster.run(5.0)
    cluster.world.hosts["n1"].request(CancelJob(job, 0.0), lambda _: None)
    cluster.run(10.0)
    return job


@pytest.mark.parametrize(("weights", "billing"), [({}, "billing=9"), ({"cpu": 2, "gpu": 16}, "billing=34")])
def test_new_billing_weights_do_not_change_finished_jobs(weights: dict[str, float], billing: str) -> None:
    cluster = MixedCluster({"ranking/default": Ranking(billing=weights)})
    job = run_and_cancel(cluster)
    cluster.set({"ranking/default": Ranking(billing={"cpu": 100})})
    assert billing in allocated(cluster.row(job)).split(",")


def test_history_has_the_gpus_of_each_component() -> None:
    cluster = MixedCluster({})
    run_and_cancel(cluster)
    rows, _ = ended_tasks(cluster.agent("n1")._parts.home.jobs, None, (0, 0), 10)
    assert [row.gpus for row in rows] == [1, 0, 0]
