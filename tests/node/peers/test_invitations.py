"""Invitations: the cluster's keys reach the host that was invited, and nobody else; its network is nobody else's."""

import pytest

from node.base.errors import Busy, InvalidValue, NotPermitted
from node.peers.joining.invitation import Invitation, Newcomer, Welcome
from node.peers.joining.invitations import ClusterFacts, Invitations

KEYS = "c2VjcmV0\n"


class Clock:
    now = 1_000.0

    def __call__(self):
        return self.now


def invitations(clock=None, pools=(), own_pool="10.77.1.0/24", more=()):
    members = [
        {"name": "n1", "host": "192.168.1.1", "port": 7946, "state": "alive"},
        {"name": "n2", "host": "192.168.1.2", "port": 7946, "state": "alive"},
        {"name": "n3", "host": "192.168.1.3", "port": 7946, "state": "failed"},
        {"name": "n4", "host": "192.168.1.1", "port": 40123, "state": "alive"},
    ]  # n1 stands in for n4
    facts = ClusterFacts(
        name="main", keys=lambda: KEYS, members=lambda: [*members, *more], alive=lambda: {"n1", "n2"},
        pools=lambda: pools, own_pool=own_pool, routed=True, api_port=8642,
    )  # fmt: skip
    return Invitations(facts, clock or Clock())


def ask(given, invitation, name="n9", networks=()):
    known = Invitation.parse(str(invitation))
    return known.open(given.answer(known.seal(Newcomer(name, "192.168.1.9", networks))), Welcome)


def test_an_invited_host_gets_the_keys_and_where_the_others_are():
    given = invitations()
    welcome = ask(given, given.make(1, 60)[0])
    assert welcome == Welcome(
        "main", KEYS, ("192.168.1.1:7946", "192.168.1.2:7946"), 7946, 8642, "10.77.2.0/24", routed=True
    )


def test_neither_the_question_nor_the_answer_can_be_read_without_the_invitation():
    given = invitations()
    invitation, _ = given.make(1, 60)
    question = invitation.seal(Newcomer("n9", "192.168.1.9"))
    answer = given.answer(question)
    assert b"192.168.1.9" not in question
    assert KEYS.strip().encode() not in answer
    with pytest.raises(InvalidValue, match="sealed under this invitation"):
        Invitation(invitation.id, bytes(24)).open(answer, Welcome)


def test_an_invitation_is_for_as_many_hosts_as_was_said_and_one_that_asks_twice_counts_once():
    given = invitations()
    invitation, _ = given.make(2, 60)
    first = ask(given, invitation, "n8")
    assert ask(given, invitation, "n8") == first
    ask(given, invitation, "n9")
    with pytest.raises(NotPermitted, match=r"as many hosts .* \(2\)"):
        ask(given, invitation, "n10")


def test_nobody_gets_the_keys_in_the_name_of_a_host_that_has_come():
    came = []
    given = invitations(more=came)
    invitation, _ = given.make(1, 60)
    ask(given, invitation)
    came.append({"name": "n9", "host": "192.168.1.9", "port": 7946, "state": "alive"})
    with pytest.raises(NotPermitted, match="n9 has come by this invitation already"):
        ask(given, invitation)


def test_an_invitation_ends_in_time():
    clock = Clock()
    given = invitations(clock)
    invitation, until = given.make(1, 60)
    assert until == 1_060
    clock.now = 1_061
    with pytest.raises(NotPermitted, match="fofoca cluster invite"):
        ask(given, invitation)


def test_a_name_that_lives_elsewhere_is_refused():
    given = invitations()
    with pytest.raises(InvalidValue, match=r"a node of this name at 192\.168\.1\.2"):
        ask(given, given.make(1, 60)[0], "n2")


@pytest.mark.parametrize("lost", ["n3", "n4"])
def test_a_new_host_may_take_the_name_of_a_lost_one(lost):
    given = invitations()
    assert ask(given, given.make(1, 60)[0], lost).seeds == ("192.168.1.1:7946", "192.168.1.2:7946")


def test_the_hosts_networks_and_those_of_other_nodes_and_newcomers_are_left_alone():
    given = invitations(pools=["10.77.2.0/24", "fd77::/64"])
    invitation, _ = given.make(3, 60)
    assert ask(given, invitation, "n7", ("10.77.3.0/25",)).address_pool == "10.77.4.0/24"
    assert ask(given, invitation, "n8").address_pool == "10.77.3.0/24"
    with pytest.raises(Busy, match="--network"):
        ask(given, invitation, "n9", ("10.0.0.0/8",))


@pytest.mark.parametrize("text", ["", "abc", "é" * 44, "A" * 43, "A" * 48])
def test_what_is_no_invitation_is_refused_without_repeating_it(text):
    with pytest.raises(InvalidValue, match="44 characters") as refusal:
        Invitation.parse(text)
    assert not text or text not in str(refusal.value)
