"""Tests for affinity, anti-affinity, per-node limits and spread, both on a single view and in clusters with stale
views.
"""

import random
from collections import Counter
from dataclasses import replace

import pytest

from scheduler.model.config import PLACEMENT_POLICIES, SchedulerConfig
from scheduler.model.errors import InvalidSpec
from scheduler.model.events import CancelJob, SubmitJob
from scheduler.model.job import ArrayRange, Constraint, JobSpec, Operator, State
from scheduler.model.report import Report
from scheduler.model.resources import Resources
from scheduler.model.spec.gang import Gang
from scheduler.model.spec.placement import Placement
from scheduler.model.task import AllocationId
from scheduler.model.validate import validate
from scheduler.placement.affinity import (
    RUNNING_TAGS,
    TAGS_MAX,
    RunningTags,
    affinity_constraints,
    at_most_constraint,
    is_satisfied,
    merge_tags,
    tag,
    tag_count,
    tags,
    tags_in_flight,
)
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.node import Membership
from scheduler.placement.score import POLICIES
from sim.faults.drawn_plan import draw_plan
from sim.faults.plan import FaultKinds, Plan
from sim.faults.world import World
from sim.network import Link

MIB = 1 << 20
SIZE = Resources(1000, 1024 * MIB)
SPEC = JobSpec("web", ("true",), Resources(100, 64 * MIB))


def spec(name: str = "web", tasks: int = 1, **placement: object) -> JobSpec:
    array = ArrayRange(0, tasks - 1) if tasks > 1 else None
    return JobSpec(name, ("true",), SPEC.request, array=array, placement=Placement(**placement))


# --- Rule syntax and tags


def test_affinity_tag_counts_follow_started_and_finished_tasks():
    running_tags = RunningTags()
    others = spec("db", labels=("tier=db",))
    for index in range(3):
        running_tags.add(AllocationId(1001, index, 1), 1001, SPEC)
    running_tags.add(AllocationId(2001, 0, 1), 2001, others)
    assert tag_count(running_tags.as_label(), tag("name:web")) == 3
    assert tag_count(running_tags.as_label(), tag("label:tier=db")) == 1
    running_tags.drop(AllocationId(1001, 0, 1))
    assert tag_count(running_tags.as_label(), tag("id:1001")) == 2
    for index in (1, 2):
        running_tags.drop(AllocationId(1001, index, 1))
    running_tags.drop(AllocationId(2001, 0, 1))
    assert running_tags.as_label() == running_tags.for_report() == ""


def test_node_report_limits_affinity_tags_and_prefers_those_used_by_rules():
    running_tags = RunningTags()
    running_tags.add(AllocationId(1, 0, 1), 1, spec("first", per_node=1))
    for job in range(2, 500):
        running_tags.add(AllocationId(job, 0, 1), job, JobSpec(f"job{job}", ("true",), SPEC.request))
    assert running_tags.for_report().count(":") == TAGS_MAX
    assert len(running_tags.for_report()) < 512
    assert tag_count(running_tags.for_report(), tag("id:1")) == 1
    assert tag_count(running_tags.for_report(), tag("name:job499")) == 1


def test_affinity_tags_of_in_flight_tasks_are_added_to_reported_tags():
    runs = merge_tags(",aaaaaa:2,", {"aaaaaa": 1, "bbbbbb": 4})
    assert (tag_count(runs, "aaaaaa"), tag_count(runs, "bbbbbb"), tag_count(runs, "cccccc")) == (3, 4, 0)


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("near", ("db",)),
        ("apart", ("id:0",)),
        ("prefer_near", ("name:",)),
        ("labels", ("a,b",)),
        ("per_node", -1),
        ("spread", "~runs"),
        ("near", tuple(f"id:{job_id}" for job_id in range(1, 10))),
    ],
)
def test_invalid_rule_is_rejected_with_field_name(field: str, value: object):
    with pytest.raises(InvalidSpec, match=f"placement.{field}"):
        validate(spec_with_rules(**{field: value}))


def test_gang_rejects_hard_rules():
    job = JobSpec("gang", ("true",), SPEC.request, gang=Gang(nodes=2), placement=Placement(apart=("name:db",)))
    with pytest.raises(InvalidSpec, match="placement"):
        validate(job)


def spec_with_rules(**placement: object) -> JobSpec:
    return JobSpec("web", ("true",), SPEC.request, placement=Placement(**placement))


# --- Placement on a single view


def view_of(
    jobs_by_node: dict[str, list[tuple[int, JobSpec]]], sizes: dict[str, Resources] | None = None
) -> ClusterView:
    view = ClusterView("n1", 1, POLICIES["best-fit"], 5)
    for number, (name, jobs) in enumerate(jobs_by_node.items(), 1):
        running_tags = RunningTags()
        size = (sizes or {}).get(name, SIZE)
        for index, (job, job_spec) in enumerate(jobs):
            running_tags.add(AllocationId(job, index, 1), job, job_spec)
        view.update_report(
            Report(name, number, 1, 1, size, size, labels=(("rack", "ab"[number % 2]),), runs=running_tags.for_report())
        )
        view.set_membership(name, Membership.ALIVE, number)
    return view


def place(view: ClusterView, job_spec: JobSpec, count: int, job: int = 0) -> dict[str, int]:
    return view.place(job_spec.request, affinity_constraints(job_spec, job), count, job)


def test_affinity_and_anti_affinity_select_nodes_by_running_tasks():
    view = view_of({"n1": [], "n2": [(7, spec("db"))], "n3": [(8, spec("db", labels=("hot",)))], "n4": []})
    assert set(place(view, spec(near=("name:db",)), 20)) == {"n2", "n3"}
    assert set(place(view, spec(near=("name:db",), apart=("label:hot",)), 1)) == {"n2"}
    assert set(place(view, spec(apart=("name:db",)), 20)) == {"n1", "n4"}
    assert set(place(view, spec(near=("id:8",)), 1)) == {"n3"}
    assert place(view, spec(near=("name:nothing",)), 1) == {}


def test_soft_affinity_falls_back_when_preferred_nodes_are_full():
    view = view_of({"n1": [], "n2": [(7, spec("db"))], "n3": []})
    assert place(view, spec(prefer_near=("name:db",)), 4) == {"n2": 4}
    places = place(view, spec(prefer_near=("name:db",)), 14)
    assert places["n2"] == 10
    assert sum(places.values()) == 14
    assert set(place(view, spec(prefer_apart=("name:db",)), 20)) == {"n1", "n3"}
    assert sum(place(view, spec(prefer_near=("name:nothing",)), 3).values()) == 3


@pytest.mark.parametrize("seed", range(20))
def test_per_node_limit_includes_running_tasks(seed: int):
    rng = random.Random(seed)
    limit = rng.randrange(1, 4)
    job = 42
    job_spec = spec(per_node=limit)
    existing = {f"n{number}": [(job, job_spec)] * rng.randrange(0, limit + 1) for number in range(1, 8)}
    sizes = {name: Resources(rng.choice((150, 250, 1000)), 1024 * MIB) for name in existing}
    view = view_of(existing, sizes)
    for _ in range(3):
        places = place(view, job_spec, rng.randrange(1, 30), job)
        for name, count in places.items():
            assert len(existing[name]) + count <= limit, f"seed {seed}"
            assert count * 100 <= sizes[name].cpu_milli, f"seed {seed}"
    free_slots = sum(min(limit - len(jobs), sizes[name].cpu_milli // 100) for name, jobs in existing.items())
    assert sum(place(view, job_spec, 100, job).values()) == free_slots, f"seed {seed}"


def test_in_flight_task_counts_until_claim_is_released():
    view = view_of({"n1": [], "n2": []})
    job_spec = spec(per_node=1)
    view.claim("a", "n1", job_spec.request, tags=tags_in_flight(5, job_spec))
    assert place(view, job_spec, 9, 5) == {"n2": 1}
    view.release("a")
    assert place(view, job_spec, 9, 5) == {"n1": 1, "n2": 1}
    assert tag_count(view.get("n1").labels[RUNNING_TAGS], tags(5, job_spec)[0]) == 0


def test_placement_rules_of_many_jobs_share_one_index():
    """Rules differ between jobs, and building an index requires a scan of every node."""
    view = view_of({f"n{number}": [] for number in range(1, 5)})
    for job in range(1, 50):
        place(view, spec(per_node=1), 1, job)
    assert len(view._engine._with_headroom.engine._candidates) == 1


def test_affinity_rules_do_not_affect_feasibility():
    view = view_of({"n1": [(3, SPEC)]})
    assert view.is_feasible(SPEC.request, affinity_constraints(spec(near=("name:nothing",), apart=("name:web",))))
    assert view.label_values("rack", SPEC.request, affinity_constraints(spec(apart=("name:web",)))) == ("b",)
    assert not is_satisfied(at_most_constraint(0, "name:web", counts_self=False), view.get("n1").labels[RUNNING_TAGS])


def test_soft_label_constraint_is_a_preference():
    view = view_of({"n1": [], "n2": []})
    preference = Constraint("rack", Operator.IN, ("a",), soft=True)
    assert view.place(SPEC.request, (preference,), 3, 1) == {"n2": 3}
    assert sum(view.place(SPEC.request, (preference,), 15, 1).values()) == 15


# --- Whole clusters with stale views


def plan(nodes: int, link: Link) -> Plan:
    drawn = draw_plan(1, nodes=nodes, homes=nodes, jobs=1, features=FaultKinds())
    return replace(
        drawn,
        config=SchedulerConfig(),
        link=link,
        faults=(),
        requests=(),
        slow=(),
        run_mean_s=1000.0,
        capacities=(SIZE,) * nodes,
        labels=tuple((("rack", "abc"[position % 3]),) for position in range(nodes)),
    )


class Cluster:
    def __init__(self, nodes: int) -> None:
        self.world = World(plan(nodes, Link()))
        self.world.begin()
        self.run(5.0)

    def run(self, seconds: float) -> None:
        self.world.run_until(self.world.kernel.now + seconds)
        assert not self.world.checks.violations

    def submit(self, home: str, job_spec: JobSpec) -> int:
        responses: list[object] = []
        self.world.hosts[home].request(SubmitJob("user", job_spec, 0.0), responses.append)
        self.run(0.1)
        (job,) = responses
        assert isinstance(job, int)
        return job

    def tasks_per_node(self, home: str, job: int) -> Counter[str]:
        tasks = self.world.hosts[home].agent.job(job).tasks
        return Counter(task.node for task in tasks if task.state is State.RUNNING)

    def explained(self, home: str, job: int) -> str:
        return self.world.hosts[home].agent.explain(job).summary


def test_per_node_limit_fills_nodes_and_leaves_rest_pending_with_reason():
    cluster = Cluster(3)
    job = cluster.submit("n2", spec(tasks=5, per_node=1))
    cluster.run(20)
    assert cluster.tasks_per_node("n2", job) == {"n1": 1, "n2": 1, "n3": 1}
    assert "3 nodes excluded: at the limit of 1 of the job's tasks per node" in cluster.explained("n2", job)


def test_anti_affinity_holds_for_concurrent_submissions_at_different_homes():
    cluster = Cluster(3)
    job_spec = spec("solo", apart=("name:solo",))
    responses: list[object] = []
    for home in ("n1", "n2", "n3"):
        cluster.world.hosts[home].request(SubmitJob("user", job_spec, 0.0), responses.append)
    cluster.run(20)
    places: Counter[str] = Counter()
    for home, job in zip(("n1", "n2", "n3"), sorted(responses, key=lambda job_id: job_id % 1000), strict=True):
        places += cluster.tasks_per_node(home, job)
    assert places == {"n1": 1, "n2": 1, "n3": 1}


def test_job_with_affinity_waits_for_target_and_joins_its_node():
    cluster = Cluster(3)
    near = cluster.submit("n1", spec("client", near=("label:tier=db",)))
    cluster.run(10)
    assert not cluster.tasks_per_node("n1", near)
    assert "not running label:tier=db, which the job must be near" in cluster.explained("n1", near)
    database = cluster.submit("n3", spec("db", labels=("tier=db",)))
    cluster.run(10)
    assert cluster.tasks_per_node("n1", near).keys() == cluster.tasks_per_node("n3", database).keys() != set()


@pytest.mark.parametrize("rule", ["spread", "prefer_spread"])
def test_tasks_are_spread_over_racks(rule: str):
    cluster = Cluster(6)
    job = cluster.submit("n2", spec(tasks=10, **{rule: "rack"}))
    cluster.run(20)
    racks: Counter[str] = Counter()
    for node, count in cluster.tasks_per_node("n2", job).items():
        racks["abc"[(int(node[1:]) - 1) % 3]] += count
    assert sorted(racks.values()) == [3, 3, 4]


def test_home_enforces_even_spread_regardless_of_leader_placements():
    cluster = Cluster(6)
    filler = cluster.submit("n3", JobSpec("filler", ("true",), Resources(950, 64 * MIB), array=ArrayRange(0, 5)))
    job = cluster.submit("n2", spec(tasks=9, spread="rack"))
    cluster.run(5)
    assert (sum(cluster.tasks_per_node("n3", filler).values()), cluster.tasks_per_node("n2", job)) == (6, {})
    cluster.world.hosts["n3"].request(CancelJob(filler, 0.0), lambda _: None)
    for _ in range(100):
        cluster.run(0.2)
        racks = Counter({"a": 0, "b": 0, "c": 0})
        live = (task.node for task in cluster.world.hosts["n2"].agent.job(job).tasks if not task.state.final)
        racks.update("abc"[(int(node[1:]) - 1) % 3] for node in live if node)
        assert max(racks.values()) - min(racks.values()) <= 1
    assert sorted(racks.values()) == [3, 3, 3]


def test_every_configurable_policy_is_implemented() -> None:
    assert tuple(POLICIES) == PLACEMENT_POLICIES
