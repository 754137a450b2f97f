"""The placement policies, which score the nodes on which a task fits. A higher score is better.

Scores range from 0 to 1, except for residue. Amounts are shares of the cluster's largest node unless noted.

- best-fit prefers the smallest mean leftover over all dimensions. This is Best Fit (Johnson 1974) in vector form
  (Panigrahy et al. 2011). Free extra resources that the task does not need count as leftover, which saves those nodes
  for tasks that do.
- spread prefers the emptiest node, by the mean free share of its own capacity (worst fit).
- balance prefers a tight fit on which CPU and memory run out together. The score is 1 minus half the sum of the mean
  leftover and the difference between the CPU and memory leftovers (like BalancedAllocation in Kubernetes).
- dot-product prefers the highest mean product of the request and the free capacity (Tetris, Grandl et al., SIGCOMM
  2014).
- cosine prefers the smallest angle between the request and the free capacity, regardless of size (Panigrahy et al.
  2011).
- norm prefers the smallest mean square of the leftover (norm-based greedy, Panigrahy et al. 2011).
- residue prefers the smallest growth of capacity that the expected jobs cannot use, and then the best fit (see
  residue.py).

best-fit and spread order nodes by a level that does not depend on the request, so an index finds the best node
directly. The other policies score a shortlist, which has the fullest fitting node from each of a few buckets of free
CPU.
"""

from collections.abc import Callable
from functools import lru_cache
from math import sqrt
from typing import NamedTuple

from scheduler.model.config import SchedulerConfig
from scheduler.placement.custom_score import CustomScore

Shares = tuple[float, ...]
Scorer = Callable[[Shares, Shares], float]


class Policy(NamedTuple):
    """A placement policy."""

    name: str
    worst_fit: bool = False
    """Whether nodes are ordered by worst fit instead of best fit."""
    scorer: Scorer | None = None
    """Scores the shortlisted nodes, given the requested and free amounts as shares of the largest node."""
    uses_residue: bool = False
    """Whether the shortlisted nodes are scored by residue instead."""
    custom: CustomScore | None = None
    """The operator's own function, which scores all fitting nodes."""

    def describe(self) -> str:
        """Return the reason for the policy's choice of node, as shown to users."""
        if self.custom is None:
            return f"{POLICY_REASONS[self.name]} ({self.name})"
        if self.custom.function is None:
            return f"{DEFAULT_POLICY.describe()}, because the policy {self.name} failed"
        return f"the highest score ({self.name})"


def balance(requested: Shares, free: Shares) -> float:
    leftover = [have - need for need, have in zip(requested, free, strict=True)]
    # The first two dimensions are CPU and memory.
    return 1.0 - (sum(leftover) / len(leftover) + abs(leftover[0] - leftover[1])) / 2


def dot_product(requested: Shares, free: Shares) -> float:
    return sum(need * have for need, have in zip(requested, free, strict=True)) / len(free)


def cosine(requested: Shares, free: Shares) -> float:
    length = sqrt(sum(need * need for need in requested) * sum(have * have for have in free))
    return dot_product(requested, free) * len(free) / length if length else 0.0


def norm(requested: Shares, free: Shares) -> float:
    return 1.0 - sum((have - need) ** 2 for need, have in zip(requested, free, strict=True)) / len(free)


POLICIES: dict[str, Policy] = {
    policy.name: policy
    for policy in (
        Policy("best-fit"),
        Policy("spread", worst_fit=True),
        Policy("balance", scorer=balance),
        Policy("dot-product", scorer=dot_product),
        Policy("cosine", scorer=cosine),
        Policy("norm", scorer=norm),
        Policy("residue", uses_residue=True),
    )
}
DEFAULT_POLICY = POLICIES["best-fit"]

POLICY_REASONS = {
    "best-fit": "the fullest node with enough capacity",
    "spread": "the emptiest node",
    "balance": "the best balance of CPU and memory",
    "dot-product": "the free capacity that best matches the request",
    "cosine": "the free capacity that best matches the request",
    "norm": "the least leftover capacity",
    "residue": "the least unusable leftover capacity",
}
"""The reason for each policy's choice of node, as shown to users."""


def policy_of(config: SchedulerConfig) -> Policy:
    """Return the configured policy, for one cluster view."""
    if config.policy in POLICIES:
        return POLICIES[config.policy]
    return Policy(config.policy, custom=CustomScore(config.policy, config.score_function))


@lru_cache(maxsize=4096)  # Each comparison of nodes hashes the same seed and node numbers.
def mix_bits(number: int) -> int:
    """Hash a number to 32 well-mixed bits, using the finalizer of SplitMix64 (Steele et al. 2014)."""
    z = (number * 0x9E3779B97F4A7C15) & 0xFFFFFFFFFFFFFFFF
    z = ((z ^ (z >> 30)) * 0xBF58476D1CE4E5B9) & 0xFFFFFFFFFFFFFFFF
    z = ((z ^ (z >> 27)) * 0x94D049BB133111EB) & 0xFFFFFFFFFFFFFFFF
    return (z ^ (z >> 31)) >> 32
