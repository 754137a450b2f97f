"""Tests for /v1/keys. Only administrators have access, responses contain only key IDs, and errors never echo a possible
key.
"""

import base64
from typing import Any

import httpx
import pytest

from cluster import KeyRing
from node.base.errors import KeysNotInSync
from node.peers.key_rotation import KeyRotation, KeyTable, NodeKeys
from node.store.store import Store
from tests.node.store.nodes import lone_store

NEW = bytes([7]) * 32
TEXT = base64.b64encode(NEW).decode()


class FakeKeys:
    """A fake key manager that records commands. Tests set `fail_with` to make them fail."""

    def __init__(self) -> None:
        self.commands: list[tuple[str, Any]] = []
        self.fail_with: Exception | None = None

    async def table(self) -> KeyTable:
        return KeyTable(3, (NodeKeys("n1", ("3fa9", "77c0")), NodeKeys("n2", (), "no answer")), ("n2",))

    def is_secondary(self, key_id: str) -> bool:
        return key_id == "77c0"

    async def add(self, key: bytes | None) -> tuple[str, KeyTable]:
        return "3fa9", await self._record("add", key)

    async def use(self, key_id: str) -> KeyTable:
        return await self._record("use", key_id)

    async def remove(self, key_id: str) -> KeyTable:
        return await self._record("remove", key_id)

    async def _record(self, command: str, value: Any) -> KeyTable:
        self.commands.append((command, value))
        if self.fail_with:
            raise self.fail_with
        return await self.table()


@pytest.fixture
def keys(cluster: Any) -> FakeKeys:
    """Rebuild n1's API with a `FakeKeys`, and return the fake."""
    node = cluster["n1"]
    fake = FakeKeys()
    node.peers._methods.clear()
    node.provide({KeyRotation: fake, Store: lone_store()})
    node.states |= {"n1": "alive", "n2": "alive", "n3": "down", "n4": "left"}
    return fake


async def request_keys(cluster: Any, method: str, body: str | None = None, role: str = "admin") -> httpx.Response:
    async with cluster["n1"].client("root", role) as client:
        response: httpx.Response = await client.request(method, "/v1/keys", content=body)
        return response


async def test_key_table_lists_every_node_with_reason_if_unavailable(cluster: Any, keys: FakeKeys) -> None:
    document = (await request_keys(cluster, "GET")).json()
    assert document["version"] == 3
    assert document["lacking"] == ["n2"]
    assert document["nodes"] == [
        {"name": "n1", "seals": "3fa9", "ids": ["3fa9", "77c0"], "why": ""},
        {"name": "n2", "seals": None, "ids": [], "why": "no answer"},
        {"name": "n3", "seals": None, "ids": [], "why": "not contacted (state: down)"},
        {"name": "n4", "seals": None, "ids": [], "why": "not contacted (state: left)"},
    ]


async def test_keys_can_be_added_activated_and_removed(cluster: Any, keys: FakeKeys) -> None:
    for command in ('{"add": "new"}', f'{{"add": "{TEXT}"}}', '{"use": "3fa9"}', '{"remove": "3fa9"}'):
        assert (await request_keys(cluster, "POST", command)).json()["id"] == "3fa9"
    assert keys.commands == [("add", None), ("add", NEW), ("use", "3fa9"), ("remove", "3fa9")]


async def test_removal_is_refused_if_nodes_did_not_encrypt_their_secrets_again(cluster: Any, keys: FakeKeys) -> None:
    (warning,) = (await request_keys(cluster, "POST", '{"remove": "77c0"}')).json()["warnings"]
    assert ("77c0" in warning, "n3" in warning, keys.commands) == (True, True, [])


async def test_user_cannot_see_or_change_keys(cluster: Any, keys: FakeKeys) -> None:
    for method, body in (("GET", None), ("POST", '{"add": "new"}')):
        assert (await request_keys(cluster, method, body, role="user")).status_code == 403
    assert keys.commands == []


@pytest.mark.parametrize(
    "body",
    ["", "x", "[]", "{}", f'{{"ad": "{TEXT}"}}', f'{{"use": "{TEXT}"}}', f'{{"add": ["{TEXT}"]}}',
     f'{{"add": "{TEXT}x"}}', f'{{"add": "{TEXT}", "use": "3fa9"}}', f'"{TEXT}"', '{"use": "3FA9"}'],
)  # fmt: skip
async def test_invalid_command_is_rejected_without_echoing_it(cluster: Any, keys: FakeKeys, body: str) -> None:
    response = await request_keys(cluster, "POST", body)
    assert response.status_code == 400
    assert TEXT not in response.text
    assert keys.commands == []


async def test_key_material_is_accepted_only_from_local_client(cluster: Any, keys: FakeKeys) -> None:
    transport = httpx.ASGITransport(app=cluster["n1"].app, client=("192.0.2.1", 1))
    async with cluster["n1"].client("root", "admin") as local_client:
        headers = local_client.headers
    async with httpx.AsyncClient(transport=transport, base_url="http://n", headers=headers) as client:
        assert (await client.post("/v1/keys", content=f'{{"add": "{TEXT}"}}')).status_code == 403
        assert (await client.post("/v1/keys", content='{"add": "new"}')).status_code == 200


async def test_nodes_missing_the_key_cause_conflict_naming_them(cluster: Any, keys: FakeKeys) -> None:
    keys.fail_with = KeysNotInSync("key 3fa9 is not used yet, because these nodes may not have it: n2")
    response = await request_keys(cluster, "POST", '{"use": "3fa9"}')
    assert response.status_code == 409
    assert response.json()["type"].endswith("keys-not-settled")
    assert "n2" in response.json()["detail"]


async def test_cached_token_is_rejected_as_soon_as_its_key_is_removed(cluster: Any) -> None:
    ring: KeyRing = cluster["n1"].services.authenticator._ring
    async with cluster["n1"].client() as client:
        assert (await client.get("/v1/version")).status_code == 200
        ring.replace(NEW, *ring.keys)
        assert (await client.get("/v1/version")).status_code == 200
        ring.replace(NEW)
        assert (await client.get("/v1/version")).status_code == 401
