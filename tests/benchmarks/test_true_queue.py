"""The scheduler that defines the right answers of the purchase benchmark follows its rules."""

import pytest

from benchmarks.sim.sites.true_queue import Closure, Job, Node, Rules, TrueQueue


def job(submit_s, run_s, nodes=1, cores=16, **more):
    return Job(submit_s, run_s, run_s, 1, nodes, cores, **more)


BLOCKED = [job(0, 100), job(1, 100, nodes=2), job(2, 200), job(3, 50)]
CASES = {
    "backfilling": (BLOCKED, Rules(), [0, 100, 200, 3]),
    "fcfs": (BLOCKED, Rules("fcfs"), [0, 100, 200, 200]),
    "shortest": ([job(0, 10, 2), job(1, 100, 2), job(2, 5, 2)], Rules("shortest"), [0, 15, 10]),
    "memory": ([job(0, 10, cores=1, memory_gib=40)] * 3, Rules(), [0, 0, 10]),
    "gpus": ([job(0, 10, cores=1, gpus=5)] * 3, Rules(), [0, 0, 10]),
    "hold": ([job(0, 10, hold_s=7)], Rules(), [7]),
    "job limit": ([job(0, 10)] * 2, Rules(user_jobs_max=1), [0, 10]),
    "core limit": ([job(0, 10, cores=8)] * 3, Rules(user_cores_max=16), [0, 0, 10]),
    "maintenance": ([job(0, 60), job(1, 10)], Rules(closure=Closure(50, 500, 20, 2)), [70, 1]),
    "reservation": ([job(0, 100)] * 2, Rules(closure=Closure(50, 500, 20, 1)), [0, 70]),
}


@pytest.mark.parametrize("case", CASES)
def test_jobs_on_two_nodes_start_when_the_rules_permit(case):
    jobs, rules, expected_s = CASES[case]
    queue = TrueQueue(jobs, [Node()] * 2, rules)
    queue.run_until(1000)
    assert queue.starts_s == dict(enumerate(expected_s))


def test_jobs_use_only_the_node_types_that_they_fit():
    jobs = [job(0, 10, cores=1, memory_gib=90)] * 3 + [job(0, 10, cores=8)]
    queue = TrueQueue(jobs, [Node(8, 32, 0), Node(4, 192, 0)], Rules())
    queue.run_until(1000)
    assert queue.starts_s == {0: 0, 1: 0, 2: 10, 3: 0}
