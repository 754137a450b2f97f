"""Write leases, which keep a task's next container from starting while the earlier one can still write.

A node holds one lease for each home node whose writers it runs. The containers' supervisors freeze those writers while
the lease is expired, even if the agent is dead. docs/internals/write-leases.md explains the protocol.

The home node chooses the lease's *witnesses*, and the node renews the lease with their votes. The node and its
witnesses form a group in which a majority can renew, so any larger half of the witnesses can prevent a renewal.
"""

from typing import Annotated

import msgspec

WITNESSES_MAX = 8
CLOCK_DRIFT_FACTOR = 1.02
"""The allowance for drift between two monotonic clocks. Real oscillators are accurate to about 0.01 percent."""
ENFORCEMENT_S = 2.0
"""The time that a supervisor may need to freeze or kill a container."""
REFUSAL_S = 3.0
"""How long a witness refuses to vote after a revocation request."""
POLL_S = 1.0
"""The interval at which a home node repeats a revocation, and a node its requests for an expired lease."""


class LeaseTerms(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The witnesses of one lease. A home node numbers the terms that it gives to a node in ascending order."""

    serial: int
    witnesses: Annotated[tuple[str, ...], msgspec.Meta(max_length=WITNESSES_MAX)]

    @property
    def votes_to_renew(self) -> int:
        return (len(self.witnesses) + 1) // 2

    @property
    def votes_to_revoke(self) -> int:
        return len(self.witnesses) - self.votes_to_renew + 1


class HeldLease(msgspec.Struct, frozen=True, gc=False):
    """The state of a lease that must outlive the node's agent, but not its containers."""

    home: str
    until_s: float
    """The expiry on the node's monotonic clock."""
    terms: LeaseTerms | None = None
    oldest_serial: int = 0
    """The oldest terms under which `until_s` may have been granted."""
    epoch: int = 0
    """The number of revocations of which the node has been notified."""
