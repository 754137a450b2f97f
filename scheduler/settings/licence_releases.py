"""Track when running jobs are expected to return their licences, which the queue leader needs for backfilling."""

from math import inf

from scheduler.model.messages import LICENCE_RELEASES_MAX, Draws
from scheduler.model.settings import TASKS


def is_licence(quota: str) -> bool:
    return quota.startswith("licence/")


class LicenceReleases:
    """The expected releases of the jobs of one home node. Services never release a licence, so they are omitted."""

    def __init__(self) -> None:
        self._releases: dict[str, dict[int, tuple[float, int]]] = {}

    def add(self, job: int, used: Draws, end_s: float) -> list[str]:
        """Record that a job uses these quotas until `end_s`. Return the licences whose releases have changed."""
        changed = []
        for name, amount in used:
            release = end_s, amount.get(TASKS)
            if is_licence(name) and self._releases.setdefault(name, {}).get(job) != release:
                self._releases[name][job] = release
                changed.append(name)
        return changed

    def remove(self, job: int, used: Draws) -> None:
        for name, _ in used:
            if name in self._releases:
                self._releases[name].pop(job, None)

    def expected(self, quota: str, now: float) -> tuple[tuple[float, int], ...]:
        """Return `QuotaUsage.releases`. If there are too many, adjacent releases are merged at the later time."""
        if quota not in self._releases:
            return ()
        releases = sorted((end_s, count) for end_s, count in self._releases[quota].values() if end_s < inf)
        group_size = len(releases) // LICENCE_RELEASES_MAX + 1
        merged_releases = []
        for start in range(0, len(releases), group_size):
            group = releases[start : start + group_size]
            last_end_s, _ = group[-1]
            merged_releases.append((last_end_s - now, sum(count for _, count in group)))
        return tuple(merged_releases)
