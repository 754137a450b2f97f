"""Decides which node keeps a site that has no keeper, or two of them after a partition.

Nodes may differ for a moment in who is alive, so two may believe that a site is theirs to take. A node that wants to
take a site asks all others first. Of two that ask at once one yields, by the same draw on both (keeper_of). Nodes that
can't be asked don't count. Two nodes that both took a site during a partition compare their sites when they meet, and
`loses_to` gives the same result on both. Pure: the caller sends the questions.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping

from scheduler.model.site import ControlledSite
from scheduler.sites.rendezvous import controller_of


class SiteClaim(enum.StrEnum):
    """What a node says of a site when another is about to take it."""

    KEPT = "kept"
    WANTED = "wanted"
    FREE = "free"


class SiteClaims:
    """The sites that one node is about to take."""

    def __init__(self, me: str) -> None:
        self._me = me
        self._yielded: dict[str, str] = {}

    def start(self, key: str) -> None:
        """From now on others hear that this node wants it."""
        self._yielded[key] = ""

    def on_query(self, key: str, by: str) -> SiteClaim:
        """Answer another node that is about to take a site which is not kept here."""
        if key not in self._yielded:
            return SiteClaim.FREE
        if controller_of(key, (self._me, by)) == self._me:
            return SiteClaim.WANTED
        self._yielded[key] = by
        return SiteClaim.FREE

    def resolve(self, key: str, responses: Mapping[str, SiteClaim]) -> str:
        """Return the node that keeps or takes the site, once all that can be asked have answered."""
        controllers = [node for node, claim in responses.items() if claim is SiteClaim.KEPT]
        if controllers:
            return min(controllers)
        contenders = [node for node, claim in responses.items() if claim is SiteClaim.WANTED]
        yielded = self._yielded.get(key, "")
        return controller_of(key, [self._me, *contenders, *([yielded] if yielded else [])])

    def finish(self, key: str) -> None:
        self._yielded.pop(key, None)


def loses_to(local: ControlledSite, me: str, other: ControlledSite, by: str) -> bool:
    """Whether the other keeper's goes on: the one that is up, woken last; else that of the node that should keep it."""
    if _rank(local) != _rank(other):
        return _rank(local) < _rank(other)
    return controller_of(local.key, (me, by)) == by


def _rank(site: ControlledSite) -> tuple[bool, float]:
    return site.up, site.woken_unix_s if site.up else 0.0
