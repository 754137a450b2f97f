"""Send every request as every role, and check that the permissions match docs/reference/http-api.md exactly."""

import json
import re
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

from fofoca.transport.agents import CONSENT_HEADER, Agents
from node.api.app import ROUTES
from node.base.errors import ApiProblem
from node.security.tokens import Role, check_role, id_of
from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell
from tests.waiting import eventually
from tools.generate.http_reference import heading

PAGE = Path(__file__).parents[3] / "docs/reference/http-api.md"
REQUESTS = [f"{method} {path}" for path, handlers in ROUTES.items() for method in handlers]
LAST = ("requeue", "DELETE ")
"""Destructive requests, which are sent after all others."""
REFUSED = (403, 404)
LOST = "DELETE /v1/nodes/{name}/tasks/{id}"
"""This request applies only to jobs whose record is lost, and does not reveal whether any other job exists."""
UNKNOWN_SESSION = f"{'0' * 32}~n1"
NONEXISTENT = {
    "id": "900001",
    "service": "nothing",
    "schedule": "nothing",
    "volume": "nothing",
    "secret": "nothing",
    "key": "b:u:{}:99",
    "token": "0" * 12,
    "session": UNKNOWN_SESSION,
    "transfer": "0" * 32,
}
JOB = {"argv": ["sleep", "600"], "image": "busybox", "cpu_milli": 10, "memory_bytes": 8 << 20}
SECRET = {"content": "c2VjcmV0"}
OTHER = "eve"
NAMED_RESOURCE = re.compile("/v1/(service|schedule|volume|secret)s/")
ROLE_ONLY = re.compile(
    "/v1/(containers|projects|operations|host-names|job-actions|queue/starts|volume-[br]|volumes/{name}/backups)"
)
"""The requests whose resources `create_callers` does not create. Ownership is not checked for them."""
LISTINGS = {
    "GET /v1/jobs": '"owner":"{}"',
    "GET /v1/search": '"owner":"{}"',
    "GET /v1/capacity": '"name":"{}"',
    "GET /v1/overview": '"name":"{}"',
    "GET /v1/workflows": '"owner":"{}"',
    "GET /v1/schedules": '"owner":"{}"',
    "GET /v1/services": '"owner":"{}"',
    "GET /v1/secrets": '"owner":"{}"',
    "GET /v1/sites": '"owner":"{}"',
    "GET /v1/volumes": '"owner":"{}"',
    "GET /v1/tokens": '"name":"{}"',
    "GET /v1/events": '"owner":"{}"',
    "GET /v1/queue": '"owner":"{}"',
    "GET /v1/shares": '"user":"{}"',
    "GET /v1/usage": '"user":"{}"',
    "GET /v1/timeline": '"owner":"{}"',
    "GET /v1/advice": '"owner":"{}"',
    "GET /v1/nodes/{name}/history": '"owner":"{}"',
}
"""Maps each listing request to the pattern that shows that an entry belongs to a user."""
BODIES: dict[str, Any] = {
    "PATCH /v1/jobs/{id}": {},
    "POST /v1/jobs/{id}/signal": {"signal": "CONT", "whom": "all"},
    "POST /v1/jobs/{id}/rerun": {},
    "POST /v1/jobs/{id}/exec": {"argv": ["true"]},
    "PUT /v1/schedules/{name}": {**JOB, "every": "day"},
    "PUT /v1/secrets/{name}": SECRET,
    "PUT /v1/services/{name}": JOB,
    "PATCH /v1/services/{name}": JOB,
    "POST /v1/services/{name}/scale": {"replicas": 0},
    "POST /v1/services/{name}/rollback": {},
    "POST /v1/sites/{key}/busy": {"for_s": 1},
    "POST /v1/sessions/{session}": {},
    "POST /v1/sessions/{session}/feed": {},
}
"""Valid bodies for the requests that parse their body before they check ownership.

All other requests get an invalid body.
"""


@dataclass(frozen=True)
class Caller:
    """A client with one role, and its resources.

    `others` holds resources of the same kinds that belong to another user and that only this caller accesses.
    """

    name: str
    agents: Agents
    own: dict[str, str]
    others: dict[str, str]


def site(key: str, user: str) -> dict[str, Any]:
    """Return the request body that creates a site."""
    return {"backend": key, "user": user, "application": "demo;port=8080", "domains": [f"{key.replace(':', '-')}.br"]}


def documented() -> list[tuple[list[str], dict[str, str]]]:
    """Return the rows of the manual's table, each with its request patterns and the permission of each role."""
    table = re.search(r"^\| request \|(.*)\|\n\|[-|]+\n((?:\|.*\n)+)", PAGE.read_text(), re.MULTILINE)
    assert table is not None
    roles = [check_role(word.strip(" `")) for word in table[1].split("|")]
    assert set(roles) == set(Role)
    rows = [[cell.strip() for cell in row.strip("|").split("|")] for row in table[2].splitlines()]
    return [(re.findall(r"`([^`]+)`", first), dict(zip(roles, cells, strict=True))) for first, *cells in rows]


def test_permission_table_and_tested_requests_cover_each_other() -> None:
    rows = documented()
    numbers = {_row(rows, request) for request in REQUESTS}
    assert numbers == set(range(len(rows)))


def _row(rows: list[tuple[list[str], dict[str, str]]], request: str) -> int:
    name = heading(request)
    return next(n for n, (patterns, _) in enumerate(rows) if any(fnmatchcase(name, pattern) for pattern in patterns))


def create_callers(shell: Shell) -> dict[str, Caller]:
    def agents(name: str, role: str) -> tuple[Agents, str]:
        token = shell.ok("token", "create", name, "--role", role).out.strip()
        shown = shell.api().with_token(token)
        shown.get("/v1/version" if role != Role.DOOR else "/v1/applications")
        return shown, id_of(token)

    def create_resources(name: str, role: str, title: str, number: int) -> dict[str, str]:
        """Create one resource of every kind, and a spare token."""
        mine, _ = agents(name, role)
        volume = {"name": title, "target": "/data"}
        job = str(mine.post("/v1/jobs", {**JOB, "files": {"volumes": [volume]}}).json()["id"])
        eventually("it runs", lambda: mine.get(f"/v1/jobs/{job}").json()["state"] == "running")
        mine.put(f"/v1/services/{title}", {**JOB, "replicas": 0})
        mine.put(f"/v1/schedules/{title}", {**JOB, "every": "day"})
        mine.put(f"/v1/secrets/{title}", SECRET)
        key = f"b:u:{name}:{number}"
        mine.post("/v1/sites", site(key, name))
        # The default idle time can pass before the test reaches the session.
        session = mine.post(f"/v1/jobs/{job}/exec", {"argv": ["sleep", "600"], "idle_s": 600}).json()["session"]
        return {
            "id": job,
            "service": title,
            "schedule": title,
            "volume": title,
            "secret": title,
            "key": key,
            "session": session,
            "token": agents(name, role)[1],
        }

    made = {}
    for number, role in enumerate(Role, 1):
        name = f"the-{role}"
        own = create_resources(name, role, f"own-{role}", number) if role is not Role.DOOR else {}
        made[str(role)] = Caller(
            name, agents(name, role)[0], own, create_resources(OTHER, "user", f"eves-{role}", number)
        )
    eve = agents(OTHER, "user")[0]
    eve.post("/v1/jobs", {**JOB, "memory_bytes": 1 << 50})  # stays pending
    eve.post("/v1/workflows", {"jobs": {"step": {"job": JOB}}})
    ends = eve.post("/v1/jobs", {**JOB, "argv": ["exit", "0"]}).json()["id"]
    eventually("it has ended", lambda: eve.get(f"/v1/jobs/{ends}").json()["state"] == "succeeded")
    return made


def start_transfers(callers: dict[str, Caller]) -> None:
    """Start an export of every volume. Idle transfers expire, so they are created last."""
    for caller in callers.values():
        for owner, resources in ((caller.name, caller.own), (OTHER, caller.others)):
            if resources:
                path = f"/v1/volumes/{resources['volume']}/transfers?owner={owner}"
                send = callers[Role.ADMIN].agents.request
                response = send("POST", path, {"kind": "export"}, headers={CONSENT_HEADER: "in-use"})
                resources["transfer"] = response.json()["id"]


@with_shell
def test_each_role_has_documented_permissions(shell: Shell) -> None:
    shell.start_cluster([HostSpec(config={"files": {"own_volumes_bytes": 1 << 30}})])
    callers = create_callers(shell)
    start_transfers(callers)
    rows = documented()
    mismatches = []
    requests = [request for request in REQUESTS if request != LOST]
    for request in sorted(requests, key=lambda request: any(word in request for word in LAST)):
        for role, cell in rows[_row(rows, request)][1].items():
            if (access := _permission(callers[role], request, cell)) != cell:
                mismatches.append(f"{heading(request)}: {role} may {access}, and the page says {cell}")
    assert not mismatches, "\n".join(mismatches)


def _permission(caller: Caller, request: str, cell: str) -> str:
    """Return the caller's permission for a request, in the table's terms.

    `cell` resolves cases that a response cannot distinguish.
    """
    if request in LISTINGS:
        return _listing_permission(caller, request, cell)
    if ROLE_ONLY.search(request):
        return "no" if _send(caller, request, {})[0] == 403 else "yes" if cell == "no" else cell
    if not _resource_kind(request):
        return "no" if _send(caller, request, {})[0] == 403 else "yes"
    theirs = _send(caller, request, caller.others, OTHER)
    if theirs[0] not in REFUSED:
        return "all"
    if theirs[0] == 404 and cell == "all" and theirs != _send(caller, request, NONEXISTENT, OTHER):
        return "all"  # it exists but has no script, for example
    if theirs != (nothing := _send(caller, request, NONEXISTENT, OTHER)):
        return f"know of others' ({theirs}, and {nothing} for what is not there)"
    if not caller.own:
        return "no"
    mine = _send(caller, request, caller.own)
    return "own" if mine[0] not in REFUSED or (mine[0] != 403 and mine != _send(caller, request, NONEXISTENT)) else "no"


def _listing_permission(caller: Caller, request: str, cell: str) -> str:
    status, text = _send(caller, request, {})
    if status == 403:
        return "no"
    if text == "[]" and request == "GET /v1/advice":
        return cell  # advice is available only after minutes
    if request == "GET /v1/capacity" and OTHER not in text:
        return cell  # it names only the users of idle tasks
    if request == "GET /v1/shares" and OTHER not in text:
        return cell  # homes report usage to the queue leader only periodically
    return "all" if LISTINGS[request].format(OTHER) in text.replace(" ", "") else "own"


def _resource_kind(request: str) -> str:
    """Return the kind of user-owned resource that the request's path refers to, or "" if there is none."""
    if match := NAMED_RESOURCE.search(request):
        return match[1]
    if request == "POST /v1/sites":
        return "key"
    return next((part for part in NONEXISTENT if f"{{{part}}}" in request), "")


def _send(caller: Caller, request: str, resources: dict[str, str], owner: str = "") -> tuple[int, str]:
    """Send a request for a resource. Return the status, and the response with the resource's name masked."""
    method, path = request.split()
    name = resources.get(_resource_kind(request), "nothing").format(owner or caller.name)
    target = re.sub(r"{[\w:]+}", name, re.sub("/nodes/{name}/(history|transfers)", r"/nodes/n1/\1", path))
    if NAMED_RESOURCE.search(path) and owner:
        target += f"?owner={owner}"
    if method in ("PUT", "PATCH") and "/v1/services/" in path:
        target += "&plan=1" if "?" in target else "?plan=1"
    if request == "DELETE /v1/images":
        target += "?dry_run=yes"
    body = BODIES.get(request, [])
    if request == "POST /v1/sites":
        body = site(name, owner or caller.name)
    try:
        response = caller.agents.request(method, target, None if method in ("GET", "DELETE") else body)
        return response.status, response.body.decode(errors="replace").replace(name, "X")
    except ApiProblem as problem:
        return problem.status, json.dumps(problem.document).replace(name, "X")
