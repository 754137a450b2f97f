"""A controller's claim to start a schedule's run. In a highly available cluster, etcd grants one claim per run."""

import msgspec

KIND = "schedule-runs"
"""The name of the table in the cluster store. It holds the latest claim of each schedule, by the schedule's key."""


class RunClaim(msgspec.Struct, frozen=True, gc=False):
    """The claim of `node` to the run that is scheduled for `unix_s`."""

    schedule: str
    unix_s: int
    node: str
    horizon_unix_s: int = 0
    """A stored claim beyond this time was made while the clocks were ahead, and does not count. 0 means no limit."""

    def wins_over(self, stored: RunClaim | None) -> bool:
        """Return whether this claim is granted. A node may repeat its claim, because a response can be lost."""
        if stored is None or stored.unix_s < self.unix_s or 0 < self.horizon_unix_s < stored.unix_s:
            return True
        return (stored.unix_s, stored.node) == (self.unix_s, self.node)
