"""Tests for /v1/sites. Users manage and see only their own sites, and reverse proxies can create sites for any user."""

from typing import Any

import pytest

from node.base.errors import Busy, Conflict
from node.gateway.proxy.site_request import SiteRequest
from node.gateway.sites.directory import SiteDirectory
from tests.node.api.samples import AWAKE, SITE_REQUEST, FakeSites


@pytest.fixture
def sites(cluster: Any) -> FakeSites:
    node = cluster["n1"]
    fake = FakeSites()
    node.provide({SiteDirectory: fake}, peers=_StubPeers())
    return fake


class _StubPeers:
    """Fake peers that ignore registrations, because the application is built a second time for the same node."""

    def register(self, method: str, handler: object) -> None:
        pass


async def test_creating_site_is_idempotent(cluster: Any, sites: FakeSites) -> None:
    async with cluster["n1"].client("ana") as client:
        first = await client.post("/v1/sites", json=SITE_REQUEST, params={"wait_s": 5})
        second = await client.post("/v1/sites", json=SITE_REQUEST)
        assert (first.status_code, second.status_code) == (201, 200)
        assert first.json() == second.json()
        assert first.json() | AWAKE == first.json()
        assert first.json()["hosts"] == ["ana.br"]
        assert sites.calls == [("want", "b:u:ana:1", 5.0), ("want", "b:u:ana:1", 0.0)]
        listed = await client.get("/v1/sites")
        assert [site["key"] for site in listed.json()] == ["b:u:ana:1"]
        assert listed.headers["x-fofoca-missing"] == "n9"


async def test_only_operators_and_reverse_proxies_access_other_users_sites(cluster: Any, sites: FakeSites) -> None:
    async with cluster["n1"].client("ana") as ana, cluster["n1"].client("bo") as bo:
        await ana.post("/v1/sites", json=SITE_REQUEST)
        assert (await bo.post("/v1/sites", json=SITE_REQUEST)).status_code == 403
        assert (await bo.get("/v1/sites")).json() == []
        assert (await bo.get("/v1/sites", params={"owner": "ana"})).json() == []
        for method, path in (("GET", ""), ("DELETE", ""), ("POST", "/wake"), ("POST", "/sleep")):
            response = await bo.request(method, f"/v1/sites/b:u:ana:1{path}")
            nothing = await bo.request(method, f"/v1/sites/b:u:nobody:1{path}")
            assert (response.status_code, nothing.status_code) == (404, 404)
            assert response.json()["detail"].replace("ana", "nobody") == nothing.json()["detail"]
    async with cluster["n1"].client("web", "door") as gateway, cluster["n1"].client("op", "operator") as operator:
        assert (await gateway.post("/v1/sites", json=SITE_REQUEST)).status_code == 200
        assert (await gateway.get("/v1/sites/b:u:ana:1")).status_code == 200
        assert (await gateway.delete("/v1/sites/b:u:ana:1")).status_code == 403
        assert (await gateway.get("/v1/jobs")).status_code == 403
        assert (await operator.post("/v1/sites/b:u:ana:1/sleep")).status_code == 200


async def test_user_site_must_use_own_home_directory(cluster: Any, sites: FakeSites) -> None:
    async with cluster["n1"].client("ana") as ana, cluster["n1"].client("web", "door") as gateway:
        strangers = await ana.post("/v1/sites", json={**SITE_REQUEST, "home": "pool/bo/home"})
        assert (strangers.status_code, strangers.json()["field"]) == (400, "home")
        assert (await ana.post("/v1/sites", json={**SITE_REQUEST, "home": "pool/ana/home"})).status_code == 201
        assert (await gateway.post("/v1/sites", json={**SITE_REQUEST, "home": "pool/data"})).status_code == 200


async def test_owner_can_wake_sleep_mark_busy_and_delete_site(cluster: Any, sites: FakeSites) -> None:
    async with cluster["n1"].client("ana") as client:
        await client.post("/v1/sites", json=SITE_REQUEST)
        await client.post("/v1/sites/b:u:ana:1/wake?wait_s=3")
        await client.post("/v1/sites/b:u:ana:1/sleep")
        await client.post("/v1/sites/b:u:ana:1/busy", json={"for_s": 600})
        await client.delete("/v1/sites/b:u:ana:1")
        assert [call[0::2] for call in sites.calls[1:]] == [
            ("wake", 3.0),
            ("sleep", 0.0),
            ("busy", 600.0),
            ("drop", 0.0),
        ]
        assert (await client.get("/v1/sites/b:u:ana:1")).status_code == 404


@pytest.mark.parametrize(
    ("change", "field"),
    [
        ({"backend": "b:u:bo:1"}, "backend"),
        ({"memory_mib": 1}, "memory_mib"),
        ({"domains": ["a b"]}, "domains"),
        ({"home": "../../etc"}, "home"),
        ({"frozen_minutes": -1}, "frozen_minutes"),
        ({"application": "demo;port=x"}, "application"),
        ({"wheels": 4}, "wheels"),
    ],
)
async def test_invalid_site_request_is_rejected_with_field_name(
    cluster: Any, sites: FakeSites, change: Any, field: str
) -> None:
    async with cluster["n1"].client("ana") as client:
        response = await client.post("/v1/sites", json={**SITE_REQUEST, **change})
        assert (response.status_code, response.json()["field"]) == (400, field)
        assert field != "wheels" or set(SiteRequest.__struct_fields__) <= set(
            response.json()["expected"].partition("Valid fields: ")[2].removesuffix(".").split(", ")
        )
        for bad in ({"for_s": 0}, {"for_s": "x"}, {}, {"for_s": 1e9}):
            assert (await client.post("/v1/sites/b:u:ana:1/busy", json=bad)).status_code in (400, 404)
        assert not sites.calls


async def test_site_errors_map_to_http_statuses(cluster: Any, sites: FakeSites) -> None:
    async with cluster["n1"].client("ana") as client:
        await client.post("/v1/sites", json=SITE_REQUEST)
        sites.fail_with = Busy("ana has 100 sites")
        response = await client.post("/v1/sites", json=SITE_REQUEST)
        assert (response.status_code, response.headers["retry-after"]) == (503, "1")
        sites.fail_with = Conflict("it is always on")
        assert (await client.post("/v1/sites/b:u:ana:1/sleep")).json()["type"] == "urn:fofoca:problem:not-possible"
        assert (await client.get("/v1/applications")).json()[0]["name"] == "demo"
