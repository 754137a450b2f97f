"""Decide which node controls a site that has no controller, or that has two after a partition.

Membership views can differ briefly, so two nodes may both try to take a site. A node therefore queries all reachable
nodes before it takes one. If two nodes query at the same time, both compute the same rendezvous hash, and the loser
yields.

Two nodes that each took a site during a partition compare their sites when they reconnect, and `loses_to` picks the
same winner on both. Such a copy must never arise for a site that writes lasting files. Without a shared ledger,
`may_have` decides whether a silent node can have such a site.

This module is pure: the caller sends the queries.
"""

import enum
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager

from scheduler.model.errors import OperationNotAllowed
from scheduler.model.site import ControlledSite, HomeClaim, Site, has_exclusive_home
from scheduler.sites.rendezvous import controller_of, user_prefix


class SiteClaim(enum.StrEnum):
    """A node's response when another node is about to take a site."""

    KEPT = "kept"
    WANTED = "wanted"
    FREE = "free"


class SiteClaims:
    """The sites and homes that one node is about to take, and its knowledge of the sites on other nodes."""

    def __init__(self, me: str) -> None:
        self._me = me
        self._yielded: dict[str, str] = {}
        """For each site that this node is trying to take, the node to which it has yielded, or ""."""
        self._homes: list[HomeClaim] = []
        self._surveyed: set[str] = set()
        """The nodes that have reported their misplaced sites. They query this node before they take another."""
        self._misplaced: set[str] = set()
        """The `user_prefix` of each site that was on another node although this node has precedence."""

    def start(self, key: str) -> None:
        """Record that this node is trying to become a site's controller. `on_query` resolves competing attempts."""
        self._yielded[key] = ""

    def on_query(self, key: str, by: str) -> SiteClaim:
        """Respond to node `by`, which wants to become the controller of a site that this node does not control.

        Return WANTED if this node also wants the site and has precedence by rendezvous hashing. Otherwise return FREE,
        which lets `by` proceed.
        """
        has_precedence = _has_precedence(self._me, by, key)
        if has_precedence:
            self._misplaced.add(user_prefix(key))
        if key not in self._yielded:
            return SiteClaim.FREE
        if has_precedence:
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

    # --- Silent nodes

    def misplaced_for(self, node: str, keys: Iterable[str]) -> list[str]:
        """Return the `user_prefix` of the sites for which `node` has precedence. `keys` are this node's sites."""
        prefixes = set(map(user_prefix, (*keys, *self._yielded)))
        return sorted(prefix for prefix in prefixes if _has_precedence(node, self._me, prefix))

    def on_survey(self, node: str, prefixes: Iterable[str]) -> None:
        """Store another node's result of `misplaced_for`."""
        self._surveyed.add(node)
        self._misplaced.update(prefixes)

    def discard_survey(self, node: str) -> None:
        self._surveyed.discard(node)

    def may_have(self, node: str, key: str) -> bool:
        """Return whether a silent node can have or create a writing site of the same user as `key`.

        Of two nodes that cannot reach each other, only the one with precedence gets False.
        """
        is_known = node in self._surveyed and user_prefix(key) not in self._misplaced
        return not (is_known and _has_precedence(self._me, node, key))

    # --- Homes

    @contextmanager
    def reserve_home(self, site: Site) -> Iterator[None]:
        """Count a site's home as used until its definition is stored, so that two nodes cannot both find it free."""
        claim = HomeClaim.of(site.owner, site.key, site.container)
        self._homes.append(claim)
        try:
            yield
        finally:
            self._homes.remove(claim)

    def rival_of(self, claim: HomeClaim) -> str:
        return find_rival(claim, self._homes)


def _has_precedence(node: str, other: str, key: str) -> bool:
    return controller_of(key, (node, other)) == node


def new_home_claim(site: Site, existing: Site | None) -> HomeClaim | None:
    """Return the claim that a definition adds. A refusal would not stop an instance that already uses its home."""
    if not has_exclusive_home(site.spec) or not site.spec.files.volumes:
        return None
    claim = HomeClaim.of(site.owner, site.key, site.container)
    if existing is not None and claim == HomeClaim.of(site.owner, site.key, existing.container):
        return None
    return claim


def find_rival(claim: HomeClaim, uses: Iterable[HomeClaim]) -> str:
    """Return the key of another instance that uses a claimed home, or ""."""
    wanted = claim.owner, claim.application, claim.directories
    keys = (use.key for use in uses if (use.owner, use.application, use.directories) == wanted)
    return next((key for key in keys if key != claim.key), "")


def home_in_use(rival: str) -> OperationNotAllowed:
    return OperationNotAllowed(
        f"Site {rival} still uses the same home directory for this application, which has a single writer. "
        "Use one instance, or give each its own home directory."
    )


def loses_to(local: ControlledSite, me: str, other: ControlledSite, by: str) -> bool:
    """Return whether the other controller's copy of a site wins over the local copy.

    A copy that is up wins, then the one that was woken last, and finally the node that rendezvous hashing selects.
    """
    if _rank(local) != _rank(other):
        return _rank(local) < _rank(other)
    return _has_precedence(by, me, local.key)


def _rank(site: ControlledSite) -> tuple[bool, float]:
    return site.up, site.woken_unix_s if site.up else 0.0
