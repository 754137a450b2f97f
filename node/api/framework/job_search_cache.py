"""The state that the job searches on one node share."""

from __future__ import annotations

import trio

from node.history.facets import ArchiveFacets
from scheduler.job_search import JobFacets

Lists = dict[tuple[str, str], tuple[float, list[list[JobFacets]] | None]]
"""By home node and owner, an expiry time and the jobs of a home node that runs release 0.7."""


class JobSearchCache:
    """The indexed archive, and the recent lists of home nodes that cannot search."""

    def __init__(self) -> None:
        self.scanning = trio.Lock()
        """Held during the search of a ledger, so that the next search can reuse its scan."""
        self.archive = ArchiveFacets()
        self._lists: Lists = {}

    def current_lists(self) -> Lists:
        for key, (expiry_s, _) in list(self._lists.items()):
            if expiry_s <= trio.current_time():
                del self._lists[key]
        return self._lists
