"""A host name leads to one owner's sites: what front ends said last, else what a user declared first."""

from __future__ import annotations

from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from scheduler.model.site import Site, SitePhase, SiteView
from scheduler.sites.hosts import FRONT_END, declared, of_one_owner, with_claims

HOST = "shop.example"


def wish(owner: str, *hosts: str) -> Site:
    return Site(f"b:u:{owner}:1", owner, JobSpec("x", (), Resources(1, 1)), 80, hosts=hosts or (HOST,))


def answering(*sites: Site) -> str:
    views = [SiteView(each.key, each.owner, SitePhase.AWAKE, "n1", each.hosts, since=each.since) for each in sites]
    owners = {each.owner for each in of_one_owner(HOST, views)}
    assert owners == {each.owner for each in of_one_owner(HOST, views[::-1])}
    assert len(owners) == 1
    return owners.pop()


def test_the_older_of_two_users_declarations_counts():
    ana, bob = (with_claims(declared(wish(name), at), None, 900.0) for name, at in (("ana", 200.0), ("bob", 100.0)))
    assert answering(ana, bob) == "bob"
    again = with_claims(declared(wish("ana", "new.example", HOST), 50.0), ana, 950.0)
    assert dict(zip(again.hosts, again.since, strict=True)) == {HOST: 200.0, "new.example": 50.0}, (
        "who says it again did not say it earlier"
    )


def test_a_front_ends_word_comes_before_a_users_and_is_not_moved_by_repetition():
    bob = with_claims(declared(wish("bob"), 100.0), None, 100.0)
    ana = with_claims(declared(wish("ana"), FRONT_END), None, 300.0)
    assert answering(ana, bob) == "ana"
    carl = with_claims(declared(wish("carl"), FRONT_END), None, 400.0)
    ana = with_claims(declared(wish("ana"), FRONT_END), ana, 500.0)
    assert answering(ana, bob, carl) == "carl"
    ana = with_claims(declared(wish("ana"), -600.0), ana, 600.0)
    assert answering(ana, bob, carl) == "ana", "an operator moves it, whatever was said before"
    assert with_claims(ana, ana, 700.0) == ana, "waking it says nothing of its hosts"


def test_names_of_earlier_releases_come_before_users_and_after_front_ends():
    old = with_claims(wish("old"), None, 100.0)
    assert old.since == ()
    user = with_claims(declared(wish("ana"), 50.0), None, 100.0)
    assert answering(old, user) == "old"
    assert answering(old, user, with_claims(declared(wish("bob"), FRONT_END), None, 100.0)) == "bob"


def test_a_host_that_a_site_was_asked_for_by_keeps_its_time():
    first = with_claims(declared(wish("ana", "a.example"), FRONT_END), None, 100.0)
    both = with_claims(declared(wish("ana", "b.example"), FRONT_END), first, 200.0)
    assert dict(zip(both.hosts, both.since, strict=True)) == {"a.example": -100.0, "b.example": -200.0}
