"""The search for mixed fleets tries the same shares of the best single-type fleet with every other type."""

import sim
from sim.planning.sizing import SHARES_TRIED


def test_cheaper_mix_does_not_change_the_shares_that_remain_to_try() -> None:
    def judge(fleet):
        large, small = fleet
        capacity = 10 * large + 4 * min(small, 220) + 0.1 * small
        return [{"refused": float(capacity < 1000)}]

    types = [sim.NodeType("large", 8, "8G", price=10), sim.NodeType("small", 4, "4G", price=1)]
    result = sim.size(judge, types, [sim.parse_target("refused<=0", ["refused"])], confidence=1, start=100)
    tried = {trial.counts[0] for trial in result.trials if all(trial.counts)}
    assert tried >= {round(100 * share) for share in SHARES_TRIED}
