"""Decides which site answers for a host name that several claim: those of one owner only.

Of users' own declarations the oldest counts. Front ends and operators know whose a name is, so their word comes before
all users', and of theirs the last counts. Both are one number, the lower first: the time since 1970, or minus that. So
nodes that were cut off from each other agree as soon as they meet, whatever each has taken meanwhile. 0 is a name that
an earlier release took down. Pure.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import chain, repeat

from msgspec.structs import replace

from scheduler.model.site import Site, SiteView

REVERSE_PROXY = -1.0
"""In a wish: a front end says so. It counts from when its keeper first hears it; a repeated word moves nothing."""


def with_declared_hosts(site: Site, claim: float) -> Site:
    """Return a wish whose hosts are told by a front end (FRONT_END), by a user now (the time), or by an operator now
    (minus the time)."""
    return replace(site, since=(claim,) * len(site.hosts))


def with_claims(desired: Site, existing: Site | None, unix_s: float) -> Site:
    """Return a wish with the hosts that its site has been asked for by, each with since when that counts."""
    site = desired.with_known_hosts(existing) if existing is not None else desired
    before, declared = (
        _claims_by_host(existing.hosts, existing.since) if existing is not None else {},
        _claims_by_host(desired.hosts, desired.since),
    )
    claims = tuple(_effective_claim(before.get(host), declared.get(host), unix_s) for host in site.hosts)
    return replace(site, since=claims if any(claims) else ())


def sites_of_host_owner(host: str, views: Sequence[SiteView]) -> tuple[SiteView, ...]:
    """Return those of the sites with a host name that answer for it."""
    first = min(((_claims_by_host(each.hosts, each.since).get(host, 0.0), each.owner) for each in views), default=None)
    return tuple(each for each in views if first is not None and each.owner == first[1])


def _effective_claim(before: float | None, declared: float | None, unix_s: float) -> float:
    if declared == REVERSE_PROXY:
        return before if before is not None and before <= 0 else -unix_s
    if before is not None and (declared is None or declared >= 0):
        return before
    return declared or 0.0


def _claims_by_host(hosts: Iterable[str], since: Iterable[float]) -> dict[str, float]:
    return dict(zip(hosts, chain(since, repeat(0.0)), strict=False))
