"""Tests for standard HTTP behaviour: ETags, compression, OPTIONS, redirects, body encodings and quoting in errors."""

import gzip
import json


async def test_unchanged_resource_returns_304(cluster) -> None:
    async with cluster["n1"].client("ana") as client:
        first = await client.get("/v1/jobs")
        again = await client.get("/v1/jobs", headers={"if-none-match": f'"x", {first.headers["etag"]}'})
        assert (again.status_code, again.content, again.headers["etag"]) == (304, b"", first.headers["etag"])
        await client.post("/v1/jobs", json={"argv": ["true"]})
        changed = await client.get("/v1/jobs", headers={"if-none-match": first.headers["etag"]})
        assert (changed.status_code, len(changed.json())) == (200, 1)


async def test_large_response_is_gzipped_if_accepted(cluster) -> None:
    async with cluster["n1"].client("ana") as client:
        await client.post("/v1/jobs", json=[{"argv": ["sleep", str(number)]} for number in range(1000)])
        compressed = await client.get("/v1/jobs", headers={"accept-encoding": "br, gzip;q=0.5"})
        plain = await client.get("/v1/jobs", headers={"accept-encoding": "gzip;q=0, identity"})
    assert compressed.headers["content-encoding"] == "gzip"
    assert "content-encoding" not in plain.headers
    assert compressed.json() == plain.json()
    assert int(compressed.headers["content-length"]) < len(plain.content) / 10
    assert len(gzip.compress(plain.content)) > 0


async def test_options_lists_methods_and_trailing_slash_redirects(cluster) -> None:
    async with cluster["n1"].client("ana") as client:
        options = await client.options("/v1/jobs")
        assert (options.status_code, options.headers["allow"]) == (204, "GET, HEAD, OPTIONS, POST")
        moved = await client.get("/v1/jobs/?limit=3")
        assert (moved.status_code, moved.headers["location"]) == (308, "/v1/jobs?limit=3")
        assert (await client.get("/v1/nothing/", follow_redirects=True)).status_code == 404
        assert (await client.get("/v1//evil.example/")).headers["location"].startswith("/v1/")


async def test_body_may_have_bom_or_be_utf_16(cluster) -> None:
    async with cluster["n1"].client("ana") as client:
        for encoding in ("utf-8-sig", "utf-16"):
            text = '{"argv": ["echo", "\u00e9"]}\r\n'
            job = (await client.post("/v1/jobs", content=text.encode(encoding))).json()["id"]
            assert (await client.get(f"/v1/jobs/{job}")).json()["asked"]["command"] == ["echo", "\u00e9"]
        refused = await client.post("/v1/jobs", content=b"\xff\xff")
        assert (refused.status_code, refused.json()["field"]) == (400, "body")


async def test_errors_quote_values_as_json(cluster) -> None:
    async with cluster["n1"].client("ana") as client:
        for value in ("it's \u202e\x1b[2J", ["a"], {"x": None}, True):
            response = (await client.post("/v1/jobs", json={"argv": ["true"], "priority": value})).json()
            assert response["detail"].startswith(
                f"priority: {json.dumps(value).replace(', ', ',').replace(': ', ':')} is"
            )
            assert response["detail"].isprintable()


async def test_node_is_fetched_by_name(cluster) -> None:
    async with cluster["n1"].client("ana") as client:
        assert (await client.get("/v1/nodes/n1")).json() == (await client.get("/v1/nodes")).json()[0]
        assert (await client.get("/v1/nodes/n9")).status_code == 404
