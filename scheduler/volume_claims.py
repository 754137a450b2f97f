"""Decide which node stores a new user volume.

A claimant proposes a registry entry to the volume's arbiter, a node that is chosen by hashing the volume's key. The
arbiter stores the first proposal and returns the stored entry, so concurrent claimants agree. If the arbiter is
unreachable, the claimant decides alone. The newer entry then wins when the registries are merged.
"""

import enum
from collections.abc import Mapping, Sequence

from scheduler.sites.rendezvous import rendezvous_choice


class Phase(enum.Enum):
    ASK_ARBITER = enum.auto()
    ASK_AGAIN = enum.auto()
    """The claimant has received the volume's tombstone, and proposes an entry with a higher version."""
    DECIDE_ALONE = enum.auto()
    DONE = enum.auto()


class Response(enum.Enum):
    ASSIGNED = enum.auto()
    """The volume has a node, which may be another claimant's choice."""
    OUTDATED = enum.auto()
    """A tombstone that the claimant lacked outranks the proposal."""
    UNREACHABLE = enum.auto()


TRANSITIONS: Mapping[Phase, Mapping[Response, Phase]] = {
    Phase.ASK_ARBITER: {
        Response.ASSIGNED: Phase.DONE,
        Response.OUTDATED: Phase.ASK_AGAIN,
        Response.UNREACHABLE: Phase.DECIDE_ALONE,
    },
    Phase.ASK_AGAIN: {
        Response.ASSIGNED: Phase.DONE,
        Response.OUTDATED: Phase.DECIDE_ALONE,
        Response.UNREACHABLE: Phase.DECIDE_ALONE,
    },
    Phase.DECIDE_ALONE: dict.fromkeys(Response, Phase.DONE),
}


class VolumeClaim:
    """One claim by node `claimant`. `providers` are the reachable nodes that can store volumes."""

    def __init__(self, key: str, claimant: str, providers: Sequence[str]) -> None:
        self._claimant = claimant
        self._arbiter = rendezvous_choice(key, providers or [claimant])
        self.phase = Phase.ASK_ARBITER

    @property
    def recipient(self) -> str:
        """The node to which the next proposal goes, or "" if the claim is complete."""
        if self.phase is Phase.DONE:
            return ""
        if self.phase is Phase.DECIDE_ALONE:
            return self._claimant
        return self._arbiter

    def on_response(self, node: str) -> None:
        """Handle a response. `node` is the volume's node after the returned entry was merged, or "" if it has none."""
        self.phase = TRANSITIONS[self.phase][Response.ASSIGNED if node else Response.OUTDATED]

    def on_unreachable(self) -> None:
        self.phase = TRANSITIONS[self.phase][Response.UNREACHABLE]
