"""The cluster objects that list the segments of the job archive, and record which jobs have expired."""

from collections.abc import Sequence

import msgspec

from cluster.history import Segment
from node.store.store import Receipt, Store
from node.store.tables import Kind, Table
from scheduler.model.job_id import home_number


class Expired(msgspec.Struct, frozen=True, array_like=True):
    """The highest ID and the latest finish time among the deleted jobs of one node number."""

    last_id: int = 0
    ended_unix_s: float = 0.0
    home: str = ""


SEGMENTS = Kind("history-segments", Segment)
EXPIRED = Kind("history-expired", Expired)
REMOVALS = Kind("history-removals", float, is_backed_up=False)
"""For each removed host whose last ledger has been archived, the time of that removal."""


class Catalogue:
    """One node's access to the list of segments. Changes raise the errors of `Store.commit`."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self.removals = Table(store, REMOVALS)
        self._segments = Table(store, SEGMENTS)
        self._expired = Table(store, EXPIRED)

    def __contains__(self, digest: str) -> bool:
        return self._segments.get(digest) is not None

    def segments(self) -> list[Segment]:
        return self._segments.entries()

    def homes(self) -> list[str]:
        return sorted({segment.home for segment in self.segments()})

    def was_deleted(self, digest: str) -> bool:
        """Return whether a segment was merged or has expired. A segment that is merely unknown was not."""
        record = self.store.cache.replica.get(SEGMENTS.key(digest))
        return record is not None and not record.value

    def expiry_of(self, job_id: int) -> Expired | None:
        """Return the expiry that explains why a job is in neither a ledger nor the archive, if one does."""
        expired = self._expired.get(str(home_number(job_id)))
        if expired is not None and job_id <= expired.last_id:
            return expired
        return None

    @property
    def latest_expiry(self) -> Expired:
        """The expiry with the latest finish time. That time is 0 if no job has expired."""
        return max(self._expired.entries(), key=lambda expired: expired.ended_unix_s, default=Expired())

    async def add(self, segment: Segment, replaced: Sequence[Segment] = ()) -> Receipt:
        removals = [self._segments.change(old.digest, lambda _: None) for old in replaced if old != segment]
        return await self.store.commit(self._segments.change(segment.digest, lambda _: segment), *removals)

    async def expire(self, segment: Segment) -> None:
        def extend(old: Expired | None) -> Expired:
            old = old or Expired()
            ended_unix_s = max(old.ended_unix_s, segment.last_ended_unix_s)
            return Expired(max(old.last_id, segment.last_id), ended_unix_s, segment.home)

        await self.store.commit(
            self._expired.change(str(home_number(segment.first_id)), extend),
            self._segments.change(segment.digest, lambda _: None),
            frees_space=True,
        )
