"""`size` finds a mix of node types that is cheaper than any single type."""

import sim


def test_cheap_type_is_used_for_as_long_as_it_helps() -> None:
    def judge(fleet):
        large, small = fleet
        capacity = 10 * large + 4 * min(small, 220) + 0.1 * small
        return [{"refused": float(capacity < 1000)}]

    types = [sim.NodeType("large", 8, "8G", price=10), sim.NodeType("small", 4, "4G", price=1)]
    result = sim.size(judge, types, [sim.parse_target("refused<=0", ["refused"])], confidence=1, start=100)
    assert result.best.counts == (10, 220)


def test_unfit_type_is_tried_only_in_mixes() -> None:
    types = [sim.NodeType("large", 8, "8G", price=10), sim.NodeType("small", 4, "4G", price=1)]
    target = sim.parse_target("refused<=0", ["refused"])
    result = sim.size(lambda fleet: [{"refused": float(sum(fleet) < 5)}], types, [target], 1, start=1, unfit=[1])
    assert result.best.counts == (1, 4)
