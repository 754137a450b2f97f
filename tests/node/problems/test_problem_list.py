"""The public metrics cannot keep a large cluster's agent busy with the list of problems."""

import trio

from cluster.problems.facts import Facts
from node.problems.problem_list import ProblemList


async def test_expensive_list_is_reused_for_a_bounded_time(autojump_clock) -> None:
    starts_s = []

    def gather() -> Facts:
        starts_s.append(round(trio.current_time()))
        autojump_clock.jump(0.25)
        return Facts()

    problems = ProblemList(gather)
    while trio.current_time() < 25:
        problems.current()
        await trio.sleep(0.25)
    assert starts_s == [0, 10, 20]
