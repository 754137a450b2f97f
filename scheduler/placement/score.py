"""Scores nodes for a task that fits on them. Higher is better.

name            range    prefers, and where it is from
best-fit        [0, 1]   the least left over: the mean over all dimensions the cluster has, each as a share of what its
                         largest node has. Best Fit (Johnson 1974) in vector form (Panigrahy et al. 2011); a node with
                         free extras that the task does not need leaves more over, so it is kept for tasks that do
spread          [0, 1]   the emptiest node, by the mean share of its own capacity that is free: worst fit
balance         [0, 1]   the best fit whose CPU and memory run out together: 1 less the mean left over and less their
                         difference, halved (Kubernetes' BalancedAllocation, beside best fit)
dot-product     [0, 1]   demand along what is free: their mean product (Tetris: Grandl et al., SIGCOMM 2014)
cosine          [0, 1]   the same without regard to size: the angle between them (Panigrahy et al. 2011)
norm            [0, 1]   1 less the mean square of what is left over (norm-based greedy: Panigrahy et al. 2011)
residue         any      the least growth of what the expected work can't use, then the best fit (residue.py)

Best fit and spread order nodes by a level that knows no request, so that they are found in an index. The others choose
by their score among the fullest node that fits of each of some classes of free CPU.
"""

from __future__ import annotations

from collections.abc import Callable
from math import sqrt
from typing import NamedTuple

Shares = tuple[float, ...]
Scorer = Callable[[Shares, Shares], float]


class Policy(NamedTuple):
    """`emptiest`: the order is worst fit, not best fit. `fine`: chooses in the short list, by the shares of the largest
    node that are asked for and free; `learns`: by residue instead.
    """

    name: str
    worst_fit: bool = False
    scorer: Scorer | None = None
    uses_residue: bool = False


def balance(requested: Shares, free: Shares) -> float:
    leftover = [have - need for need, have in zip(requested, free, strict=True)]
    return 1.0 - (sum(leftover) / len(leftover) + abs(leftover[0] - leftover[1])) / 2


def dot_product(requested: Shares, free: Shares) -> float:
    return sum(need * have for need, have in zip(requested, free, strict=True)) / len(free)


def cosine(requested: Shares, free: Shares) -> float:
    length = sqrt(sum(need * need for need in requested) * sum(have * have for have in free))
    return dot_product(requested, free) * len(free) / length if length else 0.0


def norm(requested: Shares, free: Shares) -> float:
    return 1.0 - sum((have - need) ** 2 for need, have in zip(requested, free, strict=True)) / len(free)


POLICIES: dict[str, Policy] = {
    each.name: each
    for each in (
        Policy("best-fit"),
        Policy("spread", worst_fit=True),
        Policy("balance", scorer=balance),
        Policy("dot-product", scorer=dot_product),
        Policy("cosine", scorer=cosine),
        Policy("norm", scorer=norm),
        Policy("residue", uses_residue=True),
    )
}


POLICY_REASONS = {
    "best-fit": "the fullest node with enough capacity",
    "spread": "the emptiest node",
    "balance": "the best balance of CPU and memory",
    "dot-product": "the free capacity that best matches the request",
    "cosine": "the free capacity that best matches the request",
    "norm": "the least leftover capacity",
    "residue": "the least unusable leftover capacity",
}
"""Why each policy chooses a node, in words for users."""


def mix_bits(number: int) -> int:
    """Return 32 well-mixed bits of a number (the finaliser of SplitMix64, Steele et al. 2014)."""
    z = (number * 0x9E3779B97F4A7C15) & 0xFFFFFFFFFFFFFFFF
    z = ((z ^ (z >> 30)) * 0xBF58476D1CE4E5B9) & 0xFFFFFFFFFFFFFFFF
    z = ((z ^ (z >> 27)) * 0x94D049BB133111EB) & 0xFFFFFFFFFFFFFFFF
    return (z ^ (z >> 31)) >> 32
