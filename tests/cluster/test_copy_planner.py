"""The choice of hosts for copies of content, and the times of the checks."""

from cluster.copies import FAILURES_PER_ROUND_MAX, RETRY_S, CopyPlanner, Goal

HOSTS = frozenset(f"n{number}" for number in range(1, 12))


def planner_for(goal):
    planner = CopyPlanner(5.0, 600.0)
    planner.set_goal(goal)
    return planner


def targets_of_round(planner, holders, *, succeeded=True):
    planner.on_counted("item", holders, 0.0)
    targets = []
    while (host := planner.next_target("item")) is not None:
        targets.append(host)
        planner.on_copied("item", host, 0.0, succeeded=succeeded)
    return targets


def test_nodes_that_need_the_same_item_make_no_surplus_copies():
    goal = Goal(HOSTS, copies=3)
    first, second = targets_of_round(planner_for(goal), ["n1"])
    assert targets_of_round(planner_for(goal), ["n1", first]) == [second]


def test_copy_on_a_node_without_its_own_disk_is_only_a_source():
    assert len(targets_of_round(planner_for(Goal(HOSTS)), ["failover"])) == 2
    assert targets_of_round(planner_for(Goal(HOSTS)), []) == []


def test_drained_hosts_are_the_last_choice():
    assert targets_of_round(planner_for(Goal(HOSTS, HOSTS - {"n1", "n7"})), ["n1"]) == ["n7"]
    assert len(targets_of_round(planner_for(Goal(HOSTS, HOSTS)), ["n1"])) == 1


def test_failed_rounds_try_other_hosts_after_growing_pauses():
    planner = planner_for(Goal(HOSTS))
    tried = set()
    for pause_s in (RETRY_S, 2 * RETRY_S):
        tried.update(targets_of_round(planner, ["n1"], succeeded=False))
        assert planner.due(pause_s - 1) == []
        assert planner.due(pause_s) == ["item"]
    assert len(tried) == 2 * FAILURES_PER_ROUND_MAX
    assert planner.holders("item") == {"n1"}


def test_briefly_needed_item_is_never_counted():
    planner = planner_for(Goal(HOSTS))
    planner.set_needed([], 0.0)
    planner.set_needed(["brief", "lasting"], 5.0)
    assert planner.due(5.0) == []
    planner.set_needed(["lasting"], 10.0)
    assert planner.due(10.0) == ["lasting"]
