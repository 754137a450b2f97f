"""Decide which node controls a site that has no controller, or that has two after a partition.

Membership views can differ briefly, so two nodes may both try to take a site. A node therefore queries all reachable
nodes before it takes one. If two nodes query at the same time, both compute the same rendezvous hash, and the loser
yields.

Two nodes that each took a site during a partition compare their sites when they reconnect, and `loses_to` picks the
same winner on both. This module is pure: the caller sends the queries.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping

from scheduler.model.site import ControlledSite
from scheduler.sites.rendezvous import controller_of


class SiteClaim(enum.StrEnum):
    """A node's response when another node is about to take a site."""

    KEPT = "kept"
    WANTED = "wanted"
    FREE = "free"


class SiteClaims:
    """The sites that one node is about to take."""

    def __init__(self, me: str) -> None:
        self._me = me
        self._yielded: dict[str, str] = {}
        """For each site that this node is trying to take, the node to which it has yielded, or ""."""

    def start(self, key: str) -> None:
        """Record that this node is trying to become a site's controller. `on_query` resolves competing attempts."""
        self._yielded[key] = ""

    def on_query(self, key: str, by: str) -> SiteClaim:
        """Respond to node `by`, which wants to become the controller of a site that this node does not control.

        Return WANTED if this node also wants the site and has precedence by rendezvous hashing. Otherwise return FREE,
        which lets `by` proceed.
        """
        if key not in self._yielded:
            return SiteClaim.FREE
        if controller_of(key, (self._me, by)) == self._me:
            return SiteClaim.WANTED
        self._yielded[key] = by
        return SiteClaim.FREE

    def resolve(self, key: str, responses: Mapping[str, SiteClaim]) -> str:
        """Return the node that should control the site `key`, given the other nodes' responses to this node's claim.

        A node that already controls the site wins. Otherwise rendezvous hashing selects one of the nodes that want it.
        """
        controllers = [node for node, claim in responses.items() if claim is SiteClaim.KEPT]
        if controllers:
            return min(controllers)
        contenders = [node for node, claim in responses.items() if claim is SiteClaim.WANTED]
        yielded_to = self._yielded.get(key, "")
        if yielded_to:
            contenders.append(yielded_to)
        return controller_of(key, [self._me, *contenders])

    def finish(self, key: str) -> None:
        self._yielded.pop(key, None)


def loses_to(local: ControlledSite, me: str, other: ControlledSite, by: str) -> bool:
    """Return whether the other controller's copy of a site wins over the local copy.

    A copy that is up wins, then the one that was woken last, and finally the node that rendezvous hashing selects.
    """
    if _rank(local) != _rank(other):
        return _rank(local) < _rank(other)
    return controller_of(local.key, (me, by)) == by


def _rank(site: ControlledSite) -> tuple[bool, float]:
    return site.up, site.woken_unix_s if site.up else 0.0
