"""Every GET route responds as before, or names a host that is asleep, has failed, or has a stopped agent."""

import hashlib
import re
from itertools import product

import pytest

from node.api.app import ROUTES
from tests.simulation.cluster import IMAGE, HostSpec, image_archive
from tests.simulation.commands.shell import with_shell
from tests.simulation.edges.power import CONFIG

pytestmark = pytest.mark.slow

HOST = "n4"
SMALL = {"argv": ["serve"], "image": IMAGE, "cpu_milli": 10, "memory_bytes": 16 << 20}
ARCHIVE = image_archive(b"upload")
DIGEST = f"sha256:{hashlib.sha256(ARCHIVE).hexdigest()}"
VARIANTS = {
    "/v1/jobs": ("", "?state=succeeded"),
    "/v1/usage": ("", "?by=job"),
    "/v1/usage/hours": ("", f"?node={HOST}"),
    "/v1/trends": (f"?node={HOST}",),  # The cluster's trend gains a step as time passes.
}
VOLATILE_FIELDS = {"now_unix_s", "unix_s", "idle_for_s", "sequence", "keeper", "revision", "leader"}
"""Fields that change with time, or name the node that currently has a role."""
HOST_STATUS_PATHS = (
    "/v1/capacity",
    "/v1/cluster/problems",
    "/v1/cluster",
    "/v1/keys",
    "/v1/members",
    "/v1/nodes",
    f"/v1/nodes/{HOST}",
    "/v1/power",
    "/v1/volume-backups",
)
UNSTABLE_PATHS = ("/v1/queue/starts", "/v1/cluster/snapshots", "/v1/node/backup")
"""Forecasts and snapshots, which are made in the background, and a copy of the responding node's own database."""


def request(shell, method, path, node="n1", **options):
    return shell.call(shell.cluster.request, node, method, path, **options)


def fill(shell) -> dict[str, str]:
    """Create every kind of data through HOST and on it, and return the values for the routes' path parameters."""
    there = shell.at(HOST)
    job = there.submit("--image", IMAGE, "--constraint", f"node={HOST}", "--", "sleep", "70")
    follower = there.submit("--image", IMAGE, "--dependency", f"afterok:{job}", "--", "write", "hello")
    there.ok("volume", "create", "thing", "--node", HOST)
    there.ok("token", "create", "ana")
    # All sites of a user have the same controller, so several users are needed for a site on HOST.
    sites = [{"backend": f"b:u:u{number}:1", "user": f"u{number}", "application": "demo"} for number in range(12)]
    project = {"services": [{"name": "web", "definition": SMALL | {"replicas": 0}}]}
    for method, path, options in (
        ("PUT", "images/thing", {"content": image_archive(b"thing")}),
        ("PUT", f"files/{DIGEST}", {"content": ARCHIVE}),
        ("PUT", "services/thing", {"json": SMALL | {"replicas": 0}}),
        ("PUT", "schedules/thing", {"json": SMALL | {"every": "year"}}),
        ("PUT", "secrets/thing", {"json": {"content": "eA=="}}),
        ("PUT", "projects/thing", {"json": project}),
        *(("POST", "sites?asleep=1", {"json": site}) for site in sites),
        ("POST", "cluster/invitations", {"json": {}}),
    ):
        response = request(shell, method, f"/v1/{path}", HOST, **options)
        assert response.is_success, (path, response.text)
    shell.ok("wait", follower)
    shell.advance(30)
    key = next(site["key"] for site in request(shell, "GET", "/v1/sites").json() if site["keeper"] == HOST)
    return {"id": str(job), "digest": DIGEST, "key": key, "kind": "power"}


def read_all(shell, values):
    responses = {}
    for route in sorted(path for path, handlers in ROUTES.items() if "GET" in handlers):
        name = HOST if route.startswith("/v1/nodes/") else "admin" if route.startswith("/v1/users/") else "thing"
        path = re.sub(r"{(\w+)[^}]*}", lambda match, name=name: values.get(match[1], name), route)
        for query in VARIANTS.get(route, ("",)):
            responses[path + query] = request(shell, "GET", path + query)
    return responses


def flattened(document, path=""):
    if isinstance(document, dict):
        items = ((key, value) for key, value in document.items() if key not in VOLATILE_FIELDS)
    elif isinstance(document, list):
        items = enumerate(document)
    else:
        return {path: document}
    return {leaf: value for key, item in items for leaf, value in flattened(item, f"{path}/{key}").items()}


def content_of(response):
    is_json = "json" in response.headers.get("content-type", "")
    return {"status": response.status_code} | flattened(response.json() if is_json else response.content)


def unexplained_changes(path, before, after):
    """Return the differences between two responses, unless the second one names HOST as their reason."""
    old, new = content_of(before), content_of(after)
    changes = {leaf: (old.get(leaf), new.get(leaf)) for leaf in old | new if not is_same(old.get(leaf), new.get(leaf))}
    notes = [after.headers.get(f"x-fofoca-{name}", "") for name in ("missing", "asleep", "history")]
    if after.is_error or path in HOST_STATUS_PATHS:
        notes.append(after.text)
    if path == "/v1/cluster/problems":  # The host's own problems end when it sleeps.
        notes.append(before.text)
    if any(HOST in note for note in notes):
        return {}
    return {
        leaf: (old, new)
        for leaf, (old, new) in changes.items()
        if not (HOST in str(new) and HOST not in str(old)) and not is_capacity(path, leaf)
    }


def is_same(old, new):
    return old == new or (isinstance(old, float) and new == pytest.approx(old, rel=0.001))  # Usage decays.


def is_capacity(path, leaf):
    """Return whether a value describes the capacity that is available now, which the host's absence must change."""
    return (path, leaf.split("/")[1:2]) in (
        ("/v1/overview", ["partitions"]),
        ("/v1/capacity", ["total"]),
        ("/v1/capacity", ["partitions"]),
        (f"/v1/nodes/{HOST}/snapshot", ["report"]),
    )


@pytest.mark.parametrize(("absence", "ha"), [("sleep", True), *product(("failure", "stop", "crash"), (True, False))])
@with_shell
def test_each_response_is_equal_or_names_the_host(shell, absence, ha):
    shell.start_cluster([HostSpec(config=CONFIG | {"files": {"own_volumes_bytes": 1 << 30}})] * 4, ha=ha)
    shell.ok("settings", "set", "power/default", "stop_timeout=5s")
    values = fill(shell)
    before = read_all(shell, values)

    if absence == "sleep":
        shell.ok("node", "sleep", HOST, "--wait")
    else:
        host = shell.cluster.hosts[HOST]
        {"failure": host.power_cut, "stop": host.stop, "crash": host.crash}[absence]()
    shell.advance(30 if absence in ("sleep", "failure") else 8)
    after = read_all(shell, values)

    changes = {path: unexplained_changes(path, before[path], after[path]) for path in before}
    changes = {path: changed for path, changed in changes.items() if changed and path not in UNSTABLE_PATHS}
    assert not changes, "\n".join(f"{path}: {list(changed.items())[:3]}" for path, changed in changes.items())
    assert sum(response.is_success for response in before.values()) >= 60
    for command in ("user history", "file ls", "image ls", "events"):
        assert HOST in shell.ok(*command.split()).err, command


@with_shell
def test_wait_continues_through_another_node_when_its_only_address_goes_to_sleep(shell):
    shell.start_cluster([HostSpec(config=CONFIG)] * 4, ha=True)
    shell.ok("settings", "set", "power/default", "stop_timeout=5s")
    shell.submit("--image", IMAGE, "--constraint", f"node={HOST}", "--", "sleep", "10")
    shell.ok("node", "sleep", HOST)

    shell.at(HOST).ok("submit", "--wait", "--image", IMAGE, "--constraint", "node=n1", "--", "sleep", "40")

    assert not shell.cluster.hosts[HOST].is_powered
