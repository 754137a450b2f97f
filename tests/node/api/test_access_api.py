"""Tests for access control: tokens, nodes without a key, the RPC endpoint between nodes, and forwarded requests."""

import time

import msgspec
import pytest

from cluster import KeyRing
from node.api.framework.forwarded_requests import ForwardedRequest, ForwardedResponse
from node.peers.rpc import body_cipher
from node.security.tokens import Role, Tokens
from tests.node.peers.raw import raw

KEY = bytes(range(32))
PATHS = [
    ("GET", "/v1/version"),
    ("GET", "/v1/nodes"),
    ("GET", "/v1/members"),
    ("GET", "/v1/jobs"),
    ("POST", "/v1/jobs"),
    ("GET", "/v1/jobs/1001"),
    ("DELETE", "/v1/jobs/1001"),
    ("GET", "/v1/jobs/1001/logs"),
    ("GET", "/v1/jobs/1001/explain"),
    ("GET", "/v1/images"),
    ("PUT", "/v1/images/x"),
    ("DELETE", "/v1/images/x"),
    ("GET", "/v1/images/x"),
    ("DELETE", "/v1/images"),
    ("POST", "/v1/images/x/build"),
    ("GET", "/v1/images/x/export"),
    ("POST", "/v1/node/accepting"),
    ("GET", "/v1/node/backup"),
]


def problem(response, status: int, kind: str) -> dict:
    assert response.status_code == status, response.text
    assert response.headers["content-type"] == "application/problem+json"
    document = response.json()
    assert document["type"] == f"urn:fofoca:problem:{kind}"
    return document


@pytest.mark.parametrize(("method", "path"), PATHS)
async def test_every_route_requires_token(cluster, method, path):
    async with cluster["n1"].client(user=None) as client:
        response = await client.request(method, path)
    problem(response, 401, "bad-token")
    assert response.headers["www-authenticate"].startswith("Bearer")


@pytest.mark.parametrize(
    "header",
    [
        "",
        "Bearer",
        "Bearer ",
        "Basic YTpi",
        "Bearer x",
        "Bearer fof1.AAAA.BBBB",
        "Bearer fof1..",
        "Bearer " + "x" * 9000,
    ],
)
async def test_malformed_token_is_rejected(cluster, header):
    async with cluster["n1"].client(user=None, authorization=header) as client:
        problem(await client.get("/v1/version"), 401, "bad-token")


async def test_foreign_and_expired_tokens_are_rejected(cluster):
    foreign = Tokens(bytes(32)).create("ana", "admin", time.time())
    expired = Tokens(KEY).create("ana", "admin", time.time() - 100, lifetime_s=50)
    for token, word in ((foreign, "key"), (expired, "expired")):
        async with cluster["n1"].client(user=None, authorization=f"Bearer {token}") as client:
            assert word in problem(await client.get("/v1/version"), 401, "bad-token")["detail"]


async def test_cached_token_is_rejected_after_expiry(cluster, monkeypatch):
    async with cluster["n1"].client() as client:
        assert (await client.get("/v1/version")).status_code == 200
        later = time.time() + 3601
        monkeypatch.setattr(time, "time", lambda: later)
        problem(await client.get("/v1/version"), 401, "bad-token")


@pytest.mark.parametrize(
    ("method", "path"), [("PUT", "/v1/images/x"), ("DELETE", "/v1/images/x"), ("POST", "/v1/node/accepting")]
)
async def test_user_cannot_call_admin_routes(cluster, method, path):
    async with cluster["n1"].client("ana", "user") as client:
        problem(await client.request(method, path, content=b"{}"), 403, "not-permitted")
    assert cluster["n1"].jobs.accepting


async def test_backup_requires_admin_and_local_ledger(cluster):
    async with cluster["n1"].client("ops", "operator") as client:
        problem(await client.get("/v1/node/backup"), 403, "not-permitted")
    async with cluster["n1"].client("root", "admin") as client:
        assert "fofoca cluster backup" in problem(await client.get("/v1/node/backup"), 409, "not-possible")["detail"]


async def test_gateway_role_cannot_list_jobs(cluster):
    async with cluster["n1"].client("front", "door") as client:
        problem(await client.get("/v1/jobs"), 403, "not-permitted")


async def test_admin_cordons_node(cluster):
    async with cluster["n1"].client("root", "admin") as client:
        response = await client.post("/v1/node/accepting", json={"accepting": False})
        assert response.json() == {"node": "n1", "accepting": False, "draining": False}
        assert not cluster["n1"].jobs.accepting
        for body in (b"", b"{}", b'{"accepting": 1}', b'{"accepting": true, "more": 1}', b" " * 2000):
            assert (await client.post("/v1/node/accepting", content=body)).status_code in (400, 413)


async def test_unknown_path_and_method_return_problem_documents(cluster):
    async with cluster["n1"].client() as client:
        for path in ("/v1", "/v2/jobs", "/v1/jobs/1/2", "/%2e%2e/etc/passwd", "/%0d%0a" + "x" * 500):
            problem(await client.get(path), 404, "not-found")
        response = await client.put("/v1/jobs")
        problem(response, 405, "method-not-allowed")
        assert response.headers["allow"] == "GET, HEAD, OPTIONS, POST"


# --- The RPC endpoint between nodes


async def test_rpc_without_cluster_key_is_refused_and_counted(cluster):
    bodies = [
        b"",
        b"x",
        b"\xf1" * 100,
        b"\x92\xa2n2\xc4\x01x",
        body_cipher("n2", KeyRing(bytes(32), label="test")).encrypt(b"x"),
    ]
    async with cluster["n1"].client(user=None) as client:
        for body in bodies:
            problem(await client.post("/internal/v1/rpc", content=body), 401, "bad-seal")
    assert cluster["n1"].peers.refused.total() == len(bodies)


async def test_replayed_rpc_is_refused(cluster):
    async with cluster["n2"].client() as client:
        await client.get("/v1/jobs/1001")
    body = cluster.wire.carried[-1]
    async with cluster["n1"].client(user=None) as client:
        problem(await client.post("/internal/v1/rpc", content=body), 401, "bad-seal")
    assert cluster["n1"].peers.refused == {"replayed": 1}


async def test_rpc_addressed_to_other_node_is_refused(cluster):
    async with cluster["n2"].client() as client:
        await client.get("/v1/jobs/1001")
    body = cluster.wire.carried[-1]
    async with cluster["n3"].client(user=None) as client:
        problem(await client.post("/internal/v1/rpc", content=body), 401, "bad-seal")
    assert cluster["n3"].peers.refused == {"misdirected": 1}


async def test_rpc_endpoint_accepts_only_posts_of_bounded_size(cluster):
    async with cluster["n1"].client(user=None) as client:
        problem(await client.get("/internal/v1/rpc"), 405, "method-not-allowed")
        problem(await client.post("/internal/v1/rpc", content=b"x" * 65_537), 413, "too-large")
        headers = {"x-fofoca-ticket": cluster["n2"].peers._new_ticket()}
        response = await client.post("/internal/v1/rpc", content=b"x" * 65_537, headers=headers)
        problem(response, 401, "bad-seal")
        headers = {"x-fofoca-ticket": cluster["n2"].peers._new_ticket()}
        response = await client.post("/internal/v1/rpc", content=b"x" * (17 << 20), headers=headers)
        problem(response, 413, "too-large")


# --- Forwarding


def forwarded(path: str, method: str = "GET", user: str = "ana") -> bytes:
    return msgspec.msgpack.encode(ForwardedRequest(method, path, b"", user, Role.USER))


async def call(cluster, payload: bytes) -> ForwardedResponse:
    response = await cluster["n1"].peers.call("n2", raw("http"), payload, 5)
    return msgspec.msgpack.decode(response, type=ForwardedResponse)


async def test_forwarded_request_is_not_forwarded_again(cluster):
    response = await call(cluster, forwarded("/v1/jobs/1003"))
    assert response.status == 508
    assert b"not the home" in response.body


async def test_nodes_that_disagree_about_home_do_not_loop(cluster):
    # Each node maps number 7 to the other node.
    cluster["n1"].peers.set_member("n2", 7, "n2:8642")
    cluster["n2"].peers.set_member("n1", 7, "n1:8642")
    async with cluster["n1"].client() as client:
        problem(await client.get("/v1/jobs/5007"), 508, "not-the-home")
    assert len(cluster.wire.carried) == 1


async def test_forwarded_request_has_only_its_callers_permissions(cluster):
    async with cluster["n2"].client("ana") as client:
        await client.post("/v1/jobs", json={"argv": ["x"]})
    assert (await call(cluster, forwarded("/v1/jobs/1002", user="ana"))).status == 200
    assert (await call(cluster, forwarded("/v1/jobs/1002", user="eve"))).status == 404
    assert (await call(cluster, forwarded("/v1/node/accepting", "POST"))).status == 403


@pytest.mark.parametrize("path", ["/internal/v1/rpc", "/", "http://x/v1/jobs", ""])
async def test_only_public_api_paths_are_forwarded(cluster, path):
    with pytest.raises(Exception, match="cannot be forwarded"):
        await call(cluster, forwarded(path))


@pytest.mark.parametrize("payload", [b"", b"x", msgspec.msgpack.encode(["GET", "/v1/jobs"])])
async def test_malformed_forwarded_request_is_refused(cluster, payload):
    with pytest.raises(Exception, match="cannot decode http"):
        await call(cluster, payload)


async def test_headers_cannot_spoof_forwarded_request(cluster):
    async with cluster["n1"].client(user=None, **{"fofoca.forwarded": "root", "x-forwarded-user": "root"}) as client:
        problem(await client.get("/v1/jobs"), 401, "bad-token")
