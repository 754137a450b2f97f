"""Describe the client's method for each route: its name, its arguments and its result."""

import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass

from node.api.app import ROUTES
from node.api.framework.routes import Route
from tools.generate.client_code.typed_dicts import OPEN_BODY, TypedDicts, literal, union

NAMES = {
    "DELETE /v1/images": "prune_images",
    "DELETE /v1/jobs/{id}": "cancel_job",
    "DELETE /v1/operations/{id}": "cancel_operation",
    "GET /v1/jobs/{id}/explain": "explain_job",
    "GET /v1/jobs/{id}/logs": "get_logs",
    "GET /v1/power": "list_power",
    "GET /v1/search": "search_jobs",
    "GET /v1/settings/{kind}": "list_settings_of_kind",
    "GET /v1/usage/hours": "list_hourly_usage",
    "GET /v1/version": "get_identity",
    "GET /v1/volume-backups": "list_backup_policies",
    "GET /v1/workflows": "list_workflows",
    "POST /v1/drains": "drain_nodes",
    "POST /v1/files/expendable": "mark_files_expendable",
    "POST /v1/files/missing": "find_missing_files",
    "POST /v1/job-actions": "change_jobs",
    "POST /v1/jobs": "submit_job",
    "POST /v1/peer-certificates": "create_peer_certificate",
    "POST /v1/power/reboot": "reboot_hosts",
    "POST /v1/power/sleep": "sleep_hosts",
    "POST /v1/power/wake": "wake_hosts",
    "POST /v1/projects/{name}/versions": "record_project_version",
    "POST /v1/rebalances": "rebalance",
    "POST /v1/rebalances/holds": "hold_room",
    "POST /v1/rebalances/moves": "move_instance",
    "POST /v1/services/{name}/rollback": "roll_back_service",
    "POST /v1/sessions/{session}/input": "write_session_input",
    "POST /v1/sessions/{session}/store": "store_session_output",
    "POST /v1/tokens": "register_token",
    "POST /v1/volumes/{name}/transfers": "transfer_volume",
    "POST /v1/workflows": "submit_workflow",
    "PUT /v1/containers/{name}": "create_container",
    "PUT /v1/projects/{name}": "deploy_project",
    "PUT /v1/services/{name}": "deploy_service",
}
"""The routes for which the name that `method_name` derives would be unclear."""
DRY_RUNS = {"POST /v1/jobs": "test_only", "PUT /v1/projects/{name}": "plan"}
"""The query parameters that select the last declared response of a route instead of the first."""
CONTROLLED = ("containers", "jobs", "nodes", "projects", "schedules", "users")
"""The collections that also get a `control_` method, which takes the action as an argument."""

_VERBS = {"GET": "get", "POST": "post", "PUT": "put", "PATCH": "update", "DELETE": "remove"}
_ACTION = re.compile(r"(/v1/(\w+)/{\w+})/(\w+)")


@dataclass(frozen=True, kw_only=True)
class Method:
    """A method of the clients. Types are given as the text of their annotations."""

    name: str
    http_method: str
    path: str
    arguments: dict[str, str]
    """The type of each parameter in the path."""
    body: str
    """The type of the JSON body, or "" if the route takes none."""
    is_body_optional: bool
    query: tuple[str, ...]
    results: tuple[str, ...]
    """The types of the JSON responses."""
    dry_run: str = ""


def method_name(http_method: str, path: str, *, returns_list: bool) -> str:
    """Return a name such as `list_jobs`, `get_job`, `list_job_steps` or `hold_job`."""
    if f"{http_method} {path}" in NAMES:
        return NAMES[f"{http_method} {path}"]
    singular = path.replace("ies/{", "y/{").replace("s/{", "/{")  # /v1/jobs/{id} becomes /v1/job/{id}.
    words = [word.replace("-", "_") for word in singular.split("/")[2:] if not word.startswith("{")]
    verb = _VERBS[http_method]
    if not path.endswith("}"):
        if http_method == "POST" and "{" in path:
            verb = words.pop()
        elif http_method == "GET" and returns_list:
            verb = "list"
    return "_".join([verb, *words])


def all_methods(types: TypedDicts) -> list[Method]:
    """Return the methods for all routes, in an order that does not depend on imports."""
    methods = []
    for path, routes in sorted(ROUTES.items()):
        for http_method, route in sorted(routes.items()):
            methods.append(_method(http_method, path.replace(":path}", "}"), route, types))
    return [*methods, *_control_methods(methods, types)]


def _method(http_method: str, path: str, route: Route, types: TypedDicts) -> Method:
    arguments = dict.fromkeys(re.findall(r"{(\w+)}", path), "str")
    if "/jobs/{id}" in path or "/tasks/{id}" in path or "/workflows/{id}" in path:
        arguments["id"] = "JobSelector"
    results = tuple(_results(route, types)) or ("object",)
    return Method(
        name=method_name(http_method, path, returns_list=results[0].startswith("list[")),
        http_method=http_method,
        path=path,
        arguments=arguments,
        body=_body(route, types),
        is_body_optional=route.optional,
        query=tuple(parameter.name for parameter in route.parameters),
        results=results,
        dry_run=DRY_RUNS.get(f"{http_method} {path}", ""),
    )


def _results(route: Route, types: TypedDicts) -> Iterator[str]:
    for kind in [response.kind for response in route.answers] or [route.types["return"]]:
        if isinstance(kind, tuple):
            yield from map(types.annotation, kind)
        elif not isinstance(kind, str):
            yield types.annotation(kind)


def _body(route: Route, types: TypedDicts) -> str:
    kind = route.body_type or route.types.get("body")
    if kind is None or isinstance(kind, str):
        return ""
    if isinstance(kind, tuple):
        return OPEN_BODY
    return types.annotation(kind, is_body=True)


def _control_methods(methods: list[Method], types: TypedDicts) -> Iterator[Method]:
    groups: dict[tuple[str, str], list[Method]] = defaultdict(list)
    for method in methods:
        match = _ACTION.fullmatch(method.path)
        if match is None:
            continue
        path, collection, _ = match.groups()
        if collection in CONTROLLED and method.http_method == "POST" and method.name not in NAMES.values():
            groups[path, collection].append(method)
    for (path, collection), actions in groups.items():
        noun = collection.removesuffix("s")
        alias = f"{noun.title()}Action"
        types.add_alias(alias, literal(action.path.rpartition("/")[2] for action in actions))
        yield Method(
            name=f"control_{noun}",
            http_method="POST",
            path=path + "/{action}",
            arguments=actions[0].arguments | {"action": alias},
            body=OPEN_BODY,
            is_body_optional=True,
            query=tuple(dict.fromkeys(name for action in actions for name in action.query)),
            results=(union(result for action in actions for result in action.results),),
        )
