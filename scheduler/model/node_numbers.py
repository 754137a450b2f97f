"""Assign node numbers, which identify a job's home in the job ID.

When a node first joins, it claims the smallest unused number, gossips the claim and keeps the number permanently. If
two nodes claim the same number concurrently, the node with the earlier boot epoch wins. The conflict is resolved before
either node accepts jobs. The losers share out the free numbers in the same order, so that they do not collide again.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from scheduler.model.errors import SchedulerError
from scheduler.model.job_id import NODE_NUMBER_MAX


class NumbersExhausted(SchedulerError):
    """All node numbers are in use."""


@dataclass(frozen=True, slots=True, order=True)
class NumberClaim:
    """A node's claim to a number. Of two conflicting claims, the smaller one wins (earlier boot, then name).

    A settled claim dates from before the current boot and is never given up.
    """

    unsettled: bool
    boot_epoch: int
    node: str
    number: int


def choose_number(
    local_claim: NumberClaim,
    others: Mapping[str, NumberClaim],
    former: Sequence[int] = (),
    highest: int = NODE_NUMBER_MAX,
) -> int:
    """Return this node's claimed number if it wins against all known claims, or else a free number.

    `former` lists the numbers of unreachable nodes, longest silent first. These nodes may return, so their numbers are
    reused only if no other number is free. `highest` is the highest number that all nodes support.

    Raises NumbersExhausted if all numbers up to `highest` are in use.
    """
    claims = {**others, local_claim.node: local_claim}
    winners: dict[int, NumberClaim] = {}
    losers = []
    for claim in sorted(claims.values()):
        if claim.number and claim.number not in winners:
            winners[claim.number] = claim
        elif claim.unsettled or claim is local_claim:
            losers.append(claim)
    if winners.get(local_claim.number) is local_claim:
        return local_claim.number
    free = sorted(set(range(1, highest + 1)).difference(former, winners))
    if not free:
        free = [number for number in former if number not in winners and number <= highest]
    if not free:
        raise NumbersExhausted(f"All {highest} node numbers are in use.")
    return free[losers.index(local_claim) % len(free)]
