"""Resolve conflicting claims to a hostname, so that only one owner's sites serve it.

Among users' own claims, the oldest wins. Reverse proxies and operators are authoritative, so their claims win over all
user claims, and among them the newest wins.

Each claim is encoded as one number, and the lowest wins. A user's claim is its Unix time, and an authoritative claim is
the negated Unix time. A claim that an earlier release recorded is 0. Partitioned nodes therefore agree as soon as they
reconnect, whatever each accepted meanwhile. This module is pure.
"""

from collections.abc import Iterable, Sequence
from itertools import chain, repeat

from msgspec.structs import replace

from scheduler.model.site import Site, SiteView

REVERSE_PROXY = -1.0
"""Marks a claim by a reverse proxy in a site definition.

It takes effect when the controller first receives it. Repeating it does not change its time.
"""


def with_declared_hosts(site: Site, claim: float) -> Site:
    """Return the site with the precedence value `claim` set for all of its hostnames.

    If sites of several users have the same hostname, the lowest value wins. `claim` is `REVERSE_PROXY` for a reverse
    proxy, the current time for a user, or the negated time for an operator.
    """
    return replace(site, since=(claim,) * len(site.hosts))


def with_claims(desired: Site, existing: Site | None, unix_s: float) -> Site:
    """Return `desired` merged with the hostnames of the `existing` site, and with the claim for each name updated.

    A claim is a number that decides whose sites serve a contested hostname. The lowest claim wins.
    """
    site = desired.with_known_hosts(existing) if existing is not None else desired
    before = _claims_by_host(existing.hosts, existing.since) if existing is not None else {}
    declared = _claims_by_host(desired.hosts, desired.since)
    claims = tuple(_effective_claim(before.get(host), declared.get(host), unix_s) for host in site.hosts)
    return replace(site, since=claims if any(claims) else ())


def sites_of_host_owner(host: str, views: Sequence[SiteView]) -> tuple[SiteView, ...]:
    """Return the sites among `views` whose owner has the winning claim to `host`."""
    if not views:
        return ()
    claims = [(_claims_by_host(view.hosts, view.since).get(host, 0.0), view.owner) for view in views]
    _, winning_owner = min(claims)
    return tuple(view for view in views if view.owner == winning_owner)


def _effective_claim(before: float | None, declared: float | None, unix_s: float) -> float:
    if declared == REVERSE_PROXY:
        return before if before is not None and before <= 0 else -unix_s
    if before is not None and (declared is None or declared >= 0):
        return before
    return declared or 0.0


def _claims_by_host(hosts: Iterable[str], since: Iterable[float]) -> dict[str, float]:
    return dict(zip(hosts, chain(since, repeat(0.0)), strict=False))
