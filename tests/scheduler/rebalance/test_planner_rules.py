"""The rules of the planner that the random clusters of the exact solver do not have."""

import pytest
from msgspec.structs import replace

from scheduler.model.job import Constraint, Operator
from scheduler.model.rebalance import STAYS_AWAKE, Demand, Inventory, Resident
from scheduler.model.resources import NOTHING, WHOLE, Resources
from scheduler.placement.affinity import RUNNING_TAGS, tag
from scheduler.rebalance.automatic import HOUR_S, MEMORY_S, History, plan_automatically
from scheduler.rebalance.planner import plan_balance, plan_packing, plan_room

UNIT = Resources(1, 1)
SIZE = UNIT * 4
GPU = Resources(0, 0, (("gpu", 1),))


def web(job, **fields):
    return Resident(job, UNIT, UNIT, "ana/web", tags=(tag("name:web"),), spread_label="rack", **fields)


def host(name, *residents, rack="a", **fields):
    free = SIZE - sum((resident.request for resident in residents), NOTHING)
    return replace(Inventory(name, {"node": name, "rack": rack}, SIZE + WHOLE, free, free, free, residents), **fields)


@pytest.mark.parametrize(
    "fields",
    [
        {"accepting": False},
        {"headroom": NOTHING},
        {"margin": NOTHING},
        {"held": {7: SIZE}},
        {"held": {7: UNIT + WHOLE}},
        {"free": SIZE + GPU, "gpu_reserve": SIZE},
    ],
)
def test_unsuitable_host_is_no_target(fields):
    crowded = host("n1", web(1), web(2))
    assert plan_balance([crowded, host("n2")]).moves
    assert not plan_balance([crowded, host("n2", **fields)]).moves


def test_host_remains_a_target_if_its_waiting_job_lacks_only_a_gpu():
    crowded = host("n1", web(1), web(2))
    assert plan_balance([crowded, host("n2", held={7: UNIT + GPU})]).moves


def test_spreading_respects_the_owners_preference():
    preferences = (Constraint("node", Operator.IN, ("n1",), soft=True),)
    crowded = host("n1", web(1, preferences=preferences), web(2, preferences=preferences))
    assert not plan_balance([crowded, host("n2")]).moves


def test_packing_respects_a_mandatory_spread():
    hosts = [host(f"n{job}", web(job, must_spread=True), rack=rack) for job, rack in enumerate("aabb")]
    assert plan_packing(hosts).empty_hosts == ("n0", "n2")


def test_instance_stays_with_a_task_that_must_be_near_it():
    follower = Resident(5, UNIT, rules=(Constraint(RUNNING_TAGS, Operator.NEAR, (tag("name:web"), "name:web")),))
    plan = plan_room([host("n1", web(1), follower), host("n2", largest=UNIT)], [Demand(7, SIZE)])
    assert plan.is_blocked
    assert [instance.reason for instance in plan.unmoved] == ["job 5 must be near it"]


def test_room_is_made_beside_batch_tasks_that_will_finish():
    plan = plan_room([host("n1", web(1), Resident(5, UNIT)), host("n2", largest=UNIT)], [Demand(7, SIZE)])
    assert plan.summary == "After 1 move, job 7 fits on n1 once batch tasks have finished there."


def test_gang_gets_room_within_one_rack():
    hosts = [host("n1"), host("n2", web(1), rack="b"), host("n3", web(2), rack="b")]
    plan = plan_room(hosts, [Demand(7, SIZE, (Constraint("rack", Operator.DOMAINS, ("1",)),), nodes=2)])
    assert plan.room.nodes == ("n2", "n3")


def test_automatic_budget_returns_after_an_hour():
    hosts = [host("n1", web(1), web(2), web(3)), host("n2"), host("n3")]
    plan = plan_automatically(hosts, [], History(), 1)
    assert len(plan.moves) == 1
    history = History().with_plan(plan, 0.0, is_automatic=True)
    assert not plan_automatically(hosts, [], history.at(HOUR_S - 1), 1).moves
    assert plan_automatically(hosts, [], history.at(HOUR_S), 1).moves


def test_automatic_spreading_leaves_emptied_hosts_alone_for_a_day():
    history = History().with_plan(plan_packing([host("n1", web(1)), host("n2", web(2))]), 0.0, is_automatic=False)
    packed = [host("n1"), host("n2", web(2), web(3))]
    assert not plan_automatically(packed, [], history.at(MEMORY_S - 1), 9).moves
    assert plan_automatically(packed, [], history.at(MEMORY_S), 9).moves


def test_moved_instance_is_not_also_listed_as_unable_to_move():
    large = Resident(2, UNIT * 3, UNIT * 3, "ana/db", obstacle="it has a volume")
    plan = plan_packing([host("n1", web(1)), host("n2", large), host("n3", Resident(3, SIZE))])
    assert [move.instance for move in plan.moves] == [1]
    assert [instance.instance for instance in plan.unmoved] == [2]
    small = Resident(2, UNIT, UNIT, "ana/db")
    plan = plan_packing([host("n1", web(1)), host("n2", small), host("n3", Resident(3, SIZE))])
    assert not {move.instance for move in plan.moves} & {instance.instance for instance in plan.unmoved}


def test_packing_empties_the_hosts_that_placement_uses_last():
    hosts = [host("n1", keep_rank=STAYS_AWAKE), host("n2", web(1), keep_rank=2), host("n3", web(2), keep_rank=3)]
    assert plan_packing(hosts).empty_hosts == ("n2", "n3")
    crowded = [host("n2", web(1), keep_rank=2), host("n3", web(2), web(3), keep_rank=3)]
    assert plan_packing(crowded).empty_hosts == ("n3",)


def test_automatic_packing_replaces_spreading_to_empty_hosts():
    hosts = [host("n1", web(1), web(2), keep_rank=1), host("n2", keep_rank=2)]
    assert plan_automatically(hosts, [], History(), 5).moves
    assert not plan_automatically(hosts, [], History(), 5, packs=True).moves
    hosts = [host("n1", web(1), keep_rank=1), host("n2", web(2), keep_rank=2)]
    assert not plan_automatically(hosts, [], History(), 5).moves
    assert plan_automatically(hosts, [], History(), 5, packs=True).empty_hosts == ("n2",)


def test_automatic_packing_empties_only_hosts_that_may_then_sleep():
    hosts = [host(f"n{job}", web(job), keep_rank=job) for job in (1, 2, 3)]

    def sources(**conditions):
        return {move.source for move in plan_automatically(hosts, [], History(), 5, packs=True, **conditions).moves}

    assert sources() == {"n2", "n3"}
    assert sources(needed={"n3"}) == {"n1", "n2"}
    assert sources(spare={"memory": 5}) == {"n3"}
    assert sources(spare={"cpu": 0.006}) == set()
