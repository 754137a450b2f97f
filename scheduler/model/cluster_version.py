"""The cluster version, which decides the features, messages and stored formats that agents may use.

Each release has a number, and an agent supports its own number and the previous one. A cluster has one active version,
which only rises. While the active version is `PREVIOUS`, agents of the previous release can be members, and an operator
can roll back. An agent must then send and store only what the previous release can read.

A gate names the number of the version that introduced its feature, as in `version.allows(11)`. It must not name
`CURRENT`, which would turn the feature off again during every later upgrade.

`cluster/version.py` decides when the active version rises.
"""

from scheduler.model.errors import OperationNotAllowed

RELEASES = {
    1: "cec102d",
    2: "c555c3f",
    3: "496f168",
    4: "cf70c6c",
    5: "2ca7c2c",
    6: "ca3f6de",
    7: "a346c97",
    8: "f9d69a1",
    9: "6a51c10",
    10: "a04affa",
}
"""The commit of each earlier release, by cluster version."""
PREVIOUS = max(RELEASES)
CURRENT = PREVIOUS + 1


def release_name(version: int) -> str:
    """Return the name of the release that introduced a cluster version, such as 0.5."""
    return f"0.{version}"


class VersionTooLow(OperationNotAllowed):
    """A request uses a feature that is newer than the cluster's active version."""

    error_code = "version-too-low"


class ActiveVersion:
    """One node's view of the cluster's active version. It can lag behind the cluster's, but is never ahead of it."""

    def __init__(self, number: int = CURRENT) -> None:
        self._number = number

    @property
    def number(self) -> int:
        return self._number

    @property
    def is_current(self) -> bool:
        """Whether every gate is open. Use this only to skip the search for gated features."""
        return self._number >= CURRENT

    def rise_to(self, number: int) -> None:
        """Raise the version. A lower number is outdated and has no effect."""
        self._number = max(self._number, number)

    def allows(self, since: int) -> bool:
        """Return whether a feature, message or format that was introduced in version `since` may be used."""
        return since <= self._number

    def require(self, since: int, feature: str) -> None:
        """Raise VersionTooLow unless version `since` is active. `feature` is what the user typed, such as an option."""
        if not self.allows(since):
            raise VersionTooLow(
                f"Cannot use {feature} yet: it needs cluster version {since}, and the active version is "
                f"{self._number}. Finish the upgrade first. `fofoca cluster` shows what it is waiting for."
            )
