"""Tests for invitations: only the invited host receives the cluster's keys, and it gets an address pool that is not in
use.
"""

import pytest

from node.base.errors import Busy, InvalidValue, NotPermitted
from node.peers.joining import host_setup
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
    ]  # n1 has taken over for n4.
    facts = ClusterFacts(
        name="main", keys=lambda: KEYS, members=lambda: [*members, *more], alive=lambda: {"n1", "n2"},
        pools=lambda: pools, local_pool=own_pool, routed=True, api_port=8642,
    )  # fmt: skip
    return Invitations(facts, clock or Clock())


def request_join(issuer, invitation, name="n9", networks=()):
    parsed = Invitation.parse(str(invitation))
    return parsed.decrypt(issuer.handle_join(parsed.encrypt(Newcomer(name, "192.168.1.9", networks))), Welcome)


def test_invited_host_takes_no_other_hosts_part_of_the_pool_range(tmp_path):
    facts = ClusterFacts(
        name="main", keys=lambda: KEYS, members=lambda: [{"name": "n1", "host": "192.168.1.1", "port": 7946}],
        alive=lambda: {"n1"}, pools=list, local_pool="10.129.1.0/24", pool_range="10.128.0.0/14", routed=True,
        api_port=8642,
    )  # fmt: skip
    issuer = Invitations(facts)
    welcome = request_join(issuer, issuer.create(1, 60)[0])
    path = tmp_path / "agent.toml"
    host_setup.write(path, host_setup.current_config(path), "n9", "192.168.1.9", welcome)
    runtime = host_setup.current_config(path).runtime
    assert (runtime.address_pool, runtime.address_pool_range) == ("10.129.9.0/24", "10.128.0.0/14")


def test_invited_host_receives_keys_and_seeds():
    issuer = invitations()
    welcome = request_join(issuer, issuer.create(1, 60)[0])
    assert welcome == Welcome(
        "main", KEYS, ("192.168.1.1:7946", "192.168.1.2:7946"), 7946, 8642, "10.77.2.0/24", routed=True
    )


def test_request_and_response_are_unreadable_without_invitation():
    issuer = invitations()
    invitation, _ = issuer.create(1, 60)
    request = invitation.encrypt(Newcomer("n9", "192.168.1.9"))
    response = issuer.handle_join(request)
    assert b"192.168.1.9" not in request
    assert KEYS.strip().encode() not in response
    with pytest.raises(InvalidValue, match="encrypted with this invitation"):
        Invitation(invitation.id, bytes(24)).decrypt(response, Welcome)


def test_invitation_limits_host_count_and_repeated_request_counts_once():
    issuer = invitations()
    invitation, _ = issuer.create(2, 60)
    first = request_join(issuer, invitation, "n8")
    assert request_join(issuer, invitation, "n8") == first
    request_join(issuer, invitation, "n9")
    with pytest.raises(NotPermitted, match=r"maximum number of hosts \(2\)"):
        request_join(issuer, invitation, "n10")


def test_invitation_cannot_be_reused_for_host_that_has_joined():
    joined = []
    issuer = invitations(more=joined)
    invitation, _ = issuer.create(1, 60)
    request_join(issuer, invitation)
    joined.append({"name": "n9", "host": "192.168.1.9", "port": 7946, "state": "alive"})
    with pytest.raises(NotPermitted, match="n9 has already joined with this invitation"):
        request_join(issuer, invitation)


def test_invitation_expires():
    clock = Clock()
    issuer = invitations(clock)
    invitation, until = issuer.create(1, 60)
    assert until == 1_060
    clock.now = 1_061
    with pytest.raises(NotPermitted, match="fofoca cluster invite"):
        request_join(issuer, invitation)


def test_name_of_live_node_is_rejected():
    issuer = invitations()
    with pytest.raises(InvalidValue, match=r"node with this name already exists at 192\.168\.1\.2"):
        request_join(issuer, issuer.create(1, 60)[0], "n2")


@pytest.mark.parametrize("lost", ["n3", "n4"])
def test_new_host_can_take_name_of_failed_host(lost):
    issuer = invitations()
    assert request_join(issuer, issuer.create(1, 60)[0], lost).seeds == ("192.168.1.1:7946", "192.168.1.2:7946")


def test_assigned_pool_avoids_host_networks_and_other_pools():
    issuer = invitations(pools=["10.77.2.0/24", "fd77::/64"])
    invitation, _ = issuer.create(3, 60)
    assert request_join(issuer, invitation, "n7", ("10.77.3.0/25",)).address_pool == "10.77.4.0/24"
    assert request_join(issuer, invitation, "n8").address_pool == "10.77.3.0/24"
    with pytest.raises(Busy, match="--network"):
        request_join(issuer, invitation, "n9", ("10.0.0.0/8",))


@pytest.mark.parametrize("text", ["", "abc", "é" * 44, "A" * 43, "A" * 48])
def test_malformed_invitation_is_rejected_without_echoing_it(text):
    with pytest.raises(InvalidValue, match="44-character token") as refusal:
        Invitation.parse(text)
    assert not text or text not in str(refusal.value)
