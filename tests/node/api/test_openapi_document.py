"""Tests that the OpenAPI document describes every route."""

from node.api.app import ROUTES


async def test_openapi_document_is_public_complete_and_has_no_dangling_references(cluster) -> None:
    async with cluster["n1"].client(None) as client:
        response = await client.get("/v1/openapi.json")
    document = response.json()
    names = {part.partition('"')[0] for part in response.text.split("#/components/schemas/")[1:]}
    assert names == set(document["components"]["schemas"])
    requests = {(path.replace(":path}", "}"), method.lower()) for path, methods in ROUTES.items() for method in methods}
    assert requests == {(path, method) for path, methods in document["paths"].items() for method in methods}
    ids = [operation["operationId"] for path in document["paths"].values() for operation in path.values()]
    assert len(ids) == len(set(ids)) == len(requests)
    assert document["paths"]["/v1/events"]["get"]["parameters"][7] == {
        "name": "limit", "in": "query",
        "description": "return the last N events, or the first N with `since` or `after`",
        "schema": {"type": "integer", "minimum": 1, "maximum": 10_000, "default": 1_000},
    }  # fmt: skip
