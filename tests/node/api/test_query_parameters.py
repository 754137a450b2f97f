"""No route ignores a query parameter that it accepts. The tests iterate over the route table."""

import inspect
import re
import sys

import pytest

from node.api.framework.parameters import OF_USER, OWNER
from node.api.framework.routes import ROUTES, Route
from tests.node.api.conftest import FakeCluster

TABLE = {f"{method} {path}": route for path, methods in ROUTES.items() for method, route in methods.items()}
JOB = {"argv": ["true"]}
LIST_FIELDS = {
    "GET /v1/nodes/{name}/history": "tasks",
    "GET /v1/search": "jobs",
    "GET /v1/workflows": "workflows",
    "GET /v1/timeline": "bars",
}
SHARED_READERS = {
    "owner": r"owner_filter\(|owner_named\(|read_owner\(|owner_and_name\(context",
    "wait_s": r"\.wait_s\(\)",
    "tasks": r"context\.tasks",
    "task": r"chosen_task\(",
    "cache": r"RollingCalls\(|ClusterSearch\(|forward_to_each\(|collect_from_all\(",
    "fields": r"read_fields\(|for_caller\(",
    "reruns": r"wants_whole\(context",
    "strict": r"admit\(",
    "pins": r"context\.pins\(\)",
    "home": r"at=at_requested_home",
    "key": r"idempotency_key\(context",
}


def target(request: str) -> tuple[str, str]:
    method, path = request.split()
    return method, re.sub(r"{[\w:]+}", "n1", path.replace("{id}", "1001"))


def source_of(route: Route) -> str:
    return inspect.getsource(sys.modules[route.handler.__module__])


def test_every_declared_query_parameter_is_read_by_its_route() -> None:
    unread = [
        (request, name)
        for request, route in TABLE.items()
        for name in (parameter.name for parameter in route.parameters)
        if not re.search(
            SHARED_READERS.get(name, "$^") + rf'|(?<!Parameter)\((context, )?"{name}"[,)]', source_of(route)
        )
    ]
    assert unread == [("GET /v1/nodes/{name}/snapshot", "all_fields")], "The clients of release 0.10 send that one."


def test_owner_is_read_only_through_the_permission_checks() -> None:
    for request, route in TABLE.items():
        assert 'text("owner")' not in source_of(route), request
        if "owner" in (parameter.name for parameter in route.parameters):
            assert OF_USER in route.parameters or (OWNER in route.parameters and request.startswith("GET ")), request


async def test_user_who_names_another_owner_is_refused_or_gets_an_empty_list(cluster: FakeCluster) -> None:
    async with cluster["n1"].client("bob") as bob:
        await bob.post("/v1/jobs", json=JOB)
        for request, route in TABLE.items():
            if not {OWNER, OF_USER} & set(route.parameters):
                continue
            response = await bob.request(*target(request), params={"owner": "ana"})
            if OF_USER in route.parameters or request == "GET /v1/events":
                assert response.status_code == 403, request
            else:
                listed = response.json()
                assert (listed[LIST_FIELDS[request]] if request in LIST_FIELDS else listed) == [], request


async def test_every_route_refuses_invalid_and_conflicting_values(cluster: FakeCluster) -> None:
    async with cluster["n1"].client("root", "admin") as client:
        for request, route in TABLE.items():
            for parameter in route.parameters:
                values = ["a", "b"] if parameter.values == "string" else ["invalid"]
                response = await client.request(*target(request), params={parameter.name: values})
                assert (response.status_code, response.json()["field"]) == (400, parameter.name), request


@pytest.mark.parametrize(
    ("method", "path", "body", "field"),
    [
        ("GET", "/v1/usage?by=job&first=2027-01-01", None, "first"),
        ("GET", "/v1/events?follow=1&limit=3", None, "limit"),
        ("DELETE", "/v1/jobs/1001.0?tasks=1", None, "tasks"),
        ("PATCH", "/v1/jobs/1001?tasks=0&task=1", {}, "task"),
        ("POST", "/v1/jobs?attached=1", [JOB], "attached"),
    ],
)
async def test_parameter_that_could_have_no_effect_is_refused(
    cluster: FakeCluster, method: str, path: str, body: object, field: str
) -> None:
    async with cluster["n1"].client() as client:
        await client.post("/v1/jobs", json=JOB)
        response = await client.request(method, path, json=body)
        assert (response.status_code, response.json()["field"]) == (400, field)


async def test_dry_run_submission_respects_strict_parameter(cluster: FakeCluster) -> None:
    cluster["n1"].jobs.would_wait = ["no node is large enough"]
    async with cluster["n1"].client() as client:
        assert (await client.post("/v1/jobs?test_only=1", json=JOB)).status_code == 200
        dry_run = await client.post("/v1/jobs?test_only=1&strict=1", json=JOB)
        assert dry_run.json() == (await client.post("/v1/jobs?strict=1", json=JOB)).json()
