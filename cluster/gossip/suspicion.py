"""The suspicion timeout formula and the local health score.

This follows Lifeguard (Dadgar, Phillips, Currey 2018, sections IV.A to IV.C). Fofoca adds a longer timeout for members
whose host still accepts connections. The caller passes in all times, and the module has no access to probes or packets.
"""

import math

from cluster.gossip.config import GossipConfig


def min_timeout_s(config: GossipConfig, members: int, silent: bool) -> float:
    """Return the minimum timeout of a suspicion in seconds, which applies once it has enough confirmations."""
    base = config.suspicion_min_s + config.suspicion_per_decade_s * max(0.0, math.log10(max(1, members)) - 1)
    return base * config.silent_factor if silent else base


def timeout_s(config: GossipConfig, members: int, confirmations: int, silent: bool) -> float:
    """Return the timeout of a suspicion from its start. Confirmations reduce it from the maximum to the minimum.

    `members` is the number of live members. With only two nodes nobody can confirm, so the minimum applies at once.
    """
    shortest = min_timeout_s(config, members, silent)
    # Neither the suspect nor its first accuser can confirm.
    confirmations_needed = min(config.suspicion_confirmations, members - 2)
    if confirmations_needed < 1:
        return shortest
    max_factor = max(config.suspicion_max_factor, config.silent_factor if silent else 1.0)
    longest = min_timeout_s(config, members, silent=False) * max_factor
    share = math.log(confirmations + 1) / math.log(confirmations_needed + 1)
    return max(shortest, longest - (longest - shortest) * share)


class Suspicion:
    """A suspicion of one member: its start, its accusers, and whether any node reached the member's host."""

    __slots__ = ("accusers", "deadline_s", "silent", "started_s")

    def __init__(self, started_s: float, by: str, silent: bool) -> None:
        self.started_s = started_s
        self.accusers = [by]
        self.silent = silent
        self.deadline_s = math.inf

    @property
    def confirmations(self) -> int:
        """The number of accusers after the first."""
        return len(self.accusers) - 1

    def confirm(self, by: str, silent: bool, confirmations_max: int) -> bool:
        """Record another accusation, and return whether it adds information."""
        is_new = silent and not self.silent
        self.silent = self.silent or silent
        if by in self.accusers or self.confirmations >= confirmations_max:
            return is_new
        self.accusers.append(by)
        return True


class LocalHealth:
    """Lifeguard's local health score, where 0 is healthy.

    Each point adds one base length to probe intervals and timeouts.
    """

    def __init__(self, score_max: int) -> None:
        self._score_max = score_max
        self.score = 0

    @property
    def factor(self) -> int:
        """The multiplier for probe intervals and timeouts."""
        return self.score + 1

    def change(self, steps: int) -> None:
        """Adjust the score: down for a timely ack, up for a sign of a local problem."""
        self.score = min(max(self.score + steps, 0), self._score_max)
