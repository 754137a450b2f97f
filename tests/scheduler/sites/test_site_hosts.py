"""Tests that a hostname resolves to the sites of one owner.

The latest claim of a reverse proxy wins, and otherwise the earliest claim of a user.
"""

from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from scheduler.model.site import Site, SitePhase, SiteView
from scheduler.sites.hosts import REVERSE_PROXY, sites_of_host_owner, with_claims, with_declared_hosts

HOST = "shop.example"


def make_site(owner: str, *hosts: str) -> Site:
    return Site(f"b:u:{owner}:1", owner, JobSpec("x", (), Resources(1, 1)), 80, hosts=hosts or (HOST,))


def winning_owner(*sites: Site) -> str:
    views = [SiteView(site.key, site.owner, SitePhase.AWAKE, "n1", site.hosts, since=site.since) for site in sites]
    owners = {view.owner for view in sites_of_host_owner(HOST, views)}
    assert owners == {view.owner for view in sites_of_host_owner(HOST, views[::-1])}
    assert len(owners) == 1
    return owners.pop()


def test_older_of_two_user_claims_to_a_hostname_wins():
    ana, bob = (
        with_claims(with_declared_hosts(make_site(name), at), None, 900.0)
        for name, at in (("ana", 200.0), ("bob", 100.0))
    )
    assert winning_owner(ana, bob) == "bob"
    again = with_claims(with_declared_hosts(make_site("ana", "new.example", HOST), 50.0), ana, 950.0)
    assert dict(zip(again.hosts, again.since, strict=True)) == {HOST: 200.0, "new.example": 50.0}, (
        "who says it again did not say it earlier"
    )


def test_reverse_proxy_claim_beats_user_claim_and_is_not_refreshed_by_repetition():
    bob = with_claims(with_declared_hosts(make_site("bob"), 100.0), None, 100.0)
    ana = with_claims(with_declared_hosts(make_site("ana"), REVERSE_PROXY), None, 300.0)
    assert winning_owner(ana, bob) == "ana"
    carl = with_claims(with_declared_hosts(make_site("carl"), REVERSE_PROXY), None, 400.0)
    ana = with_claims(with_declared_hosts(make_site("ana"), REVERSE_PROXY), ana, 500.0)
    assert winning_owner(ana, bob, carl) == "carl"
    ana = with_claims(with_declared_hosts(make_site("ana"), -600.0), ana, 600.0)
    assert winning_owner(ana, bob, carl) == "ana", "an operator moves it, whatever was said before"
    assert with_claims(ana, ana, 700.0) == ana, "waking it says nothing of its hosts"


def test_hostname_claims_of_earlier_releases_rank_between_reverse_proxies_and_users():
    old = with_claims(make_site("old"), None, 100.0)
    assert old.since == ()
    user = with_claims(with_declared_hosts(make_site("ana"), 50.0), None, 100.0)
    assert winning_owner(old, user) == "old"
    assert (
        winning_owner(old, user, with_claims(with_declared_hosts(make_site("bob"), REVERSE_PROXY), None, 100.0))
        == "bob"
    )


def test_hostname_keeps_its_claim_time_when_another_is_added():
    first = with_claims(with_declared_hosts(make_site("ana", "a.example"), REVERSE_PROXY), None, 100.0)
    both = with_claims(with_declared_hosts(make_site("ana", "b.example"), REVERSE_PROXY), first, 200.0)
    assert dict(zip(both.hosts, both.since, strict=True)) == {"a.example": -100.0, "b.example": -200.0}
