"""Tokens and invitations can be listed and revoked through any node."""

import time

import trio

from fofoca.transport.agents import CONSENT_HEADER
from node.peers.joining.invitation import PATH, Invitation, Newcomer
from tests.simulation.cluster import HostSpec, simulated

INVITATIONS = "/v1/cluster/invitations"


@simulated
async def test_invitation_is_revoked_through_another_node(cluster):
    await cluster.start([HostSpec()] * 2)
    created = (await cluster.request("n1", "POST", INVITATIONS, json={"hosts": 2})).json()

    async def join(name):
        content = Invitation.parse(created["token"]).encrypt(Newcomer(name, "192.0.2.1"))
        return (await cluster.request("n1", "POST", PATH, content=content)).status_code

    assert await join("first") == 200
    (listed,) = (await cluster.request("n2", "GET", INVITATIONS)).json()
    assert listed == {"id": created["id"], "node": "n1", "hosts": 2, "used_by": ["first"], "until": created["until"]}
    path = f"{INVITATIONS}/{created['id']}"
    assert (await cluster.request("n2", "DELETE", path)).json() == listed
    assert await join("second") == 403
    assert (await cluster.request("n2", "DELETE", path)).status_code == 404


@simulated
async def test_unused_token_is_listed_until_it_is_revoked_or_its_key_is_removed(cluster):
    await cluster.start([HostSpec()] * 3, ha=True)
    key_id = (await cluster.request("n1", "POST", "/v1/keys", json={"add": "new"})).json()["id"]
    now = int(time.time())
    claims = {"name": "ana", "role": "user", "issued_unix_s": now, "expires_unix_s": now + 3600}
    for id_, key, status in (("a" * 12, key_id, 201), ("b" * 12, key_id, 201), ("c" * 12, "other", 400)):
        response = await cluster.request("n1", "POST", "/v1/tokens", json={**claims, "id": id_, "key_id": key})
        assert response.status_code == status
    cluster.hosts["n1"].power_cut()
    await trio.sleep(30)

    async def listed():
        tokens = (await cluster.request("n2", "GET", "/v1/tokens")).json()
        return {token["id"] for token in tokens if token["name"] == "ana"}

    assert await listed() == {"a" * 12, "b" * 12}
    await cluster.request("n2", "DELETE", f"/v1/tokens/{'a' * 12}")
    assert await listed() == {"b" * 12}
    await cluster.request(
        "n2", "POST", "/v1/keys", json={"remove": key_id}, headers={CONSENT_HEADER: "split-keys,in-use"}
    )
    assert await listed() == set()
