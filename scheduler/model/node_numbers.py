"""Node numbers: the part of a job id that names its home.

A node claims the smallest number that nobody holds when it first joins, gossips the claim and keeps it for good.
Two nodes that claimed the same one at once settle it by boot epoch, before either takes jobs: the earlier keeps it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from scheduler.model.errors import SchedulerError
from scheduler.model.job_id import NODE_NUMBER_MAX


class NumbersExhausted(SchedulerError):
    """The operator's fault: the cluster has as many nodes as there are numbers."""


@dataclass(frozen=True, slots=True, order=True)
class NumberClaim:
    """A node's claim to a number; of two for the same number the smaller (earlier boot, then name) holds.

    `settled` claims were held before this boot and are never given up.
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
    """Return the number this node may hold, given the claims it has heard: its own if it holds, else the smallest free.

    `former`: numbers of nodes that are away, the longest silent one first. They may return, so theirs are taken only
    when no other is left. `highest`: what all nodes know. Raises NumbersExhausted when all up to it are in use.
    """
    other_claims = [claim for name, claim in others.items() if name != local_claim.node]
    if local_claim.number and all(local_claim < claim for claim in other_claims if claim.number == local_claim.number):
        return local_claim.number
    taken = {claim.number for claim in other_claims}
    for number in (*sorted(set(range(1, highest + 1)).difference(former)), *former):
        if number not in taken and number <= highest:
            return number
    raise NumbersExhausted(f"All {highest} node numbers are in use.")
