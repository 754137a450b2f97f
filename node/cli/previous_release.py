"""Deploy to a node of the previous release, which takes a service's project and options as labels and variables."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

from fofoca.transport.agents import Agents
from node.base.errors import ApiProblem
from node.command_support import connect
from node.operations.program import Request, is_too_new
from scheduler.model.job import JobParts, JobSpec, format_constraint
from scheduler.model.previous_release import downgrade_spec
from scheduler.model.resources import Resources

T = TypeVar("T")
Body = dict[str, Any]
_TYPED_FIELD = re.compile(
    r"(services\[\d+\]\.)?(project|deploy|files\.external_volumes|files\.secrets\[\d+\]\.(group_id|world_readable))"
)


def is_upgraded() -> bool:
    """Return whether the cluster accepts the features of this release."""
    try:
        return int(connect.agents().get("/v1/cluster/version").json()["active"]) >= 5
    except ApiProblem as problem:
        if not is_too_new(problem):
            raise
        return False


def send_adapted(agents: Agents, request: Request) -> Any:
    """Send a request, in the form of the previous release if necessary. Return the JSON response."""
    method, path, body = request
    route, send = f"{method} {path.partition('?')[0]}", partial(agents.request, method, path)
    if route == "POST /v1/volume-plans":
        return send_in_accepted_form(lambda *each: send({"services": each}), *body["services"], is_service=True).json()
    if route == "POST /v1/jobs" or route.startswith(("PUT /v1/services/", "PATCH /v1/services/")):
        return send_in_accepted_form(send, body, is_service=method != "POST").json()
    return send(body).json()


def send_in_accepted_form(send: Callable[..., T], *bodies: Body, is_service: bool) -> T:
    """Call `send` with the bodies. If the node rejects a typed field, call it again with the previous release's form.

    Raises the first ApiProblem if that form cannot express a body.
    """
    try:
        return send(*bodies)
    except ApiProblem as problem:
        if not _TYPED_FIELD.fullmatch(str(problem.document.get("field"))):
            raise
        previous = [_previous_form(each, is_service) for each in bodies]
        if None in previous:
            raise
    return send(*previous)


def _previous_form(body: Body, is_service: bool) -> Body | None:
    """Return a body in the form of the previous release, or None if it is invalid or cannot be expressed there."""
    import msgspec

    try:
        parts = msgspec.structs.asdict(msgspec.convert(body, JobParts))
    except msgspec.ValidationError:
        return None
    spec = JobSpec("", (), Resources(), env=tuple(sorted(body.get("env", {}).items())), **parts)
    if downgrade_spec(spec, is_service) is spec:
        return None
    old = downgrade_spec(spec, is_service)
    converted = {name: value for name, value in body.items() if name not in ("project", "deploy")}
    if old.placement.labels:
        converted["placement"] = {**body.get("placement", {}), "labels": list(old.placement.labels)}
    if old.env:
        converted["env"] = dict(old.env)
    if old.constraints and not spec.files.root_volume:
        converted["constraints"] = [*body.get("constraints", ()), *map(format_constraint, old.constraints)]
    if "files" in body:
        converted["files"] = {name: value for name, value in body["files"].items() if name != "external_volumes"}
    if old.files.secrets:
        converted["files"]["secrets"] = msgspec.to_builtins(old.files.secrets)
    return converted
