"""Test sites in a real lab: one container for concurrent requests, sleeping when idle, and availability during drains
and failures.
"""

import json
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from node.containers.runtime.factory import lxc_problems
from node.gateway.proxy.catalogue import DEMO
from scheduler.model.config import SITE_LINGER_S
from tests.end_to_end.command_line import FOFOCA, CommandLine, CommandResult, eventually, stop

CLIENT = str(Path(__file__).with_name("gateway_client.py"))
GATEWAYS = [f"10.78.0.{number}:8650" for number in (1, 2, 3)]
CATALOGUE = f"""
[app.roomy]
image = "busybox"
port = 8080
options = {{ port = ["8080"] }}
command = {json.dumps(DEMO.command)}
pids = 256
"""
"""The demo with more processes. Its httpd forks for each connection, and drops those beyond the demo's limit of 16."""

pytestmark = pytest.mark.skipif(bool(lxc_problems()), reason="; ".join(lxc_problems()))


@pytest.fixture(scope="module")
def lab(fofoca: CommandLine, tmp_path_factory: pytest.TempPathFactory) -> Iterator[CommandLine]:
    catalogue = tmp_path_factory.mktemp("sites") / "applications.toml"
    catalogue.write_text(CATALOGUE)
    fofoca.ok("lab", "up", "--nodes", 3, "--catalogue", catalogue)
    yield fofoca
    fofoca("lab", "down")


def client(lab: CommandLine, *words: object, node: str = "n1") -> Counter[str]:
    return Counter(lab.ok("lab", "exec", node, "--", sys.executable, CLIENT, *words).json)


def site(lab: CommandLine, key: str) -> dict[str, Any]:
    site: dict[str, Any] = lab.ok("site", "show", key, "--json").json
    return site


def site_at(lab: CommandLine, node: str, key: str) -> dict[str, Any]:
    """Return the site as this node's API reports it."""
    shown: dict[str, Any] = lab.ok("lab", "exec", node, "--", "fofoca", "site", "show", key, "--json").json
    return shown


def request_site(lab: CommandLine, key: str, **fields: object) -> dict[str, Any]:
    """Send POST /v1/sites as a reverse proxy that uses the JSON API, and return the site once it is awake."""
    user = key.split(":")[2]
    body = {"backend": key, "user": user, "application": "demo;port=8080", "domains": [f"{user}.br"],
            "memory_mib": 16, "cpu_percent": 10, **fields}  # fmt: skip
    script = (
        "import json,os,sys,urllib.request as u;"
        "r=u.Request(os.environ['FOFOCA_API']+'/v1/sites?wait_s=40',sys.argv[1].encode(),"
        "{'Authorization':'Bearer '+os.environ['FOFOCA_TOKEN']});print(u.urlopen(r).read().decode())"
    )
    platform = CommandLine(
        lab.lab, {"FOFOCA_TOKEN": lab.ok("token", "create", "platform", "--role", "admin").out.strip()}
    )
    created: dict[str, Any] = platform.ok(
        "lab", "exec", "n2", "--", sys.executable, "-c", script, json.dumps(body)
    ).json
    assert created["phase"] == "awake", created
    return created


def jobs_of(lab: CommandLine, owner: str) -> list[dict[str, Any]]:
    return [job for job in lab.ok("jobs", "--json").json if job["owner"] == owner]


def test_hundred_requests_at_three_gateways_start_one_container(lab: CommandLine) -> None:
    responses = client(lab, "burst", 100, "b:u:many:1", *GATEWAYS)
    assert len(responses) == 1, responses
    ((response, count),) = responses.items()
    assert count == 100
    assert response.startswith("200 hello from b-u-many-1\n"), response
    assert "site b:u:many:1\ninstance 1\nnode n" in response
    assert len(jobs_of(lab, "many")) == 1


def test_idle_site_is_frozen_thawed_by_request_and_later_stopped(lab: CommandLine) -> None:
    key = "b:u:idle:1"
    job = request_site(lab, key)["job"]
    lab.ok("exec", job, "--", "sh", "-c", "echo said >/proc/1/fd/1")
    request_site(lab, key, idle_minutes=0.02)
    eventually("frozen", lambda: site(lab, key)["phase"] == "frozen")
    (response,) = client(lab, "many", 1, "idle.br", GATEWAYS[2])
    assert response.startswith("200 hello")
    eventually("frozen again", lambda: site(lab, key)["phase"] == "frozen")
    thawed = request_site(lab, key, idle_minutes=0.02, frozen_minutes=0.02)
    assert thawed["job"] == job, "it was thawed, not started anew"
    eventually("asleep", lambda: site(lab, key)["phase"] == "asleep")
    assert lab.job(job)["state"] == "cancelled"
    assert f"[{job}] said" in lab.ok("logs", key).out, "its log is found by its own name, also while it sleeps"
    assert request_site(lab, key)["job"] != job


def test_frozen_site_whose_capacity_was_taken_starts_elsewhere(lab: CommandLine) -> None:
    key = "b:u:slept:1"
    node = request_site(lab, key, idle_minutes=0.02, memory_mib=600)["node"]
    eventually("frozen", lambda: site(lab, key)["phase"] == "frozen")
    there = lab.nodes()[node]
    free = there["allocatable"]["memory_bytes"] - there["committed"]["memory_bytes"]
    others = lab.submit("--constraint", f"node={node}", "--memory", free, "--image", "busybox", "--", "sleep", 300)
    eventually("its place is taken", lambda: lab.job(others)["state"] == "running")
    assert client(lab, "many", 1, "slept.br", GATEWAYS[2]).popitem()[0].startswith("200 hello")
    assert site(lab, key)["node"] != node
    lab.ok("cancel", others)


def test_restarting_all_sites_of_application_fails_no_request(lab: CommandLine, tmp_path: Path) -> None:
    done = tmp_path / "done"
    before = {f"b:u:patched:{number}": 0 for number in (1, 2, 3)}
    before = {key: request_site(lab, key)["job"] for key in before}
    requester = lab.start("lab", "exec", "n2", "--", sys.executable, CLIENT, "loop", "patched.br", GATEWAYS[0], done)
    try:
        eventually("the first answer", (tmp_path / "asking").exists)
        restarted = lab.ok("site", "restart", "--application", "demo", "--owner", "patched").out.split()
        done.touch()
        out, err = requester.communicate(timeout=30)
    finally:
        stop(requester)
    assert sorted(restarted) == sorted(before)
    assert all(site(lab, key)["job"] != job for key, job in before.items())
    assert all(response.startswith("200 ") for response in json.loads(out)), (out, err)


def test_site_respects_limit_on_jobs_of_all_home_nodes(lab: CommandLine) -> None:
    lab.ok("settings", "set", "user/lia", "submitted_jobs_max=2")
    token = lab.ok("token", "create", "lia").out.strip()

    def submit(node: str, *options: str) -> CommandResult:
        command = "env", f"FOFOCA_TOKEN={token}", FOFOCA, "submit", "--hold", "--image", "busybox", *options
        return lab("lab", "exec", node, "--", *command, "--", "true")

    jobs = [int(submit(node).out) for node in ("n1", "n3")]
    eventually("the leader counts both", lambda: "2 unfinished jobs" in submit("n2", "--test-only").err)
    with pytest.raises(AssertionError, match="HTTP Error 503"):
        request_site(lab, "b:u:lia:1")
    assert len(jobs_of(lab, "lia")) == 2
    lab.ok("cancel", *jobs)
    eventually("the limit is free", lambda: submit("n2", "--test-only").code == 0)
    request_site(lab, "b:u:lia:1")
    lab.ok("site", "rm", "b:u:lia:1")
    lab.ok("settings", "remove", "user/lia")


def test_container_can_mark_only_its_own_site_busy(lab: CommandLine) -> None:
    job = request_site(lab, "b:u:busy:1")["job"]
    other = request_site(lab, "b:u:busy:2")["key"]
    script = (
        "printf 'POST /v1/sites/%s/busy HTTP/1.1\\r\\nContent-Length: 14\\r\\n\\r\\n{\"for_s\": 600}' $KEY | "
        "nc -w 25 $(ip route | awk '/^default/ {print $3}') 8651"
    )
    assert "HTTP/1.1 204" in lab("exec", job, "--", "sh", "-c", f"KEY=$FOFOCA_SITE; {script}").out
    assert "HTTP/1.1 404" in lab("exec", job, "--", "sh", "-c", f"KEY={other}; {script}").out


def test_no_request_fails_while_sites_node_drains(lab: CommandLine, tmp_path: Path) -> None:
    key = "b:u:drain:1"
    done = tmp_path / "done"
    old = request_site(lab, key)
    gateway = next(gateway for number, gateway in enumerate(GATEWAYS, start=1) if f"n{number}" != old["node"])
    requester = lab.start("lab", "exec", "n2", "--", sys.executable, CLIENT, "loop", key, gateway, done)
    try:
        eventually("the first answer", (tmp_path / "asking").exists)
        lab.ok("drain", old["node"])
        moved = eventually("moved", lambda: (now := site(lab, key))["node"] not in ("", old["node"]) and now)
        eventually("the old one ended", lambda: lab.job(old["job"])["state"] == "cancelled")
        done.touch()
        out, err = requester.communicate(timeout=30)
    finally:
        stop(requester)
        lab.ok("uncordon", old["node"])
    responses: dict[str, int] = json.loads(out)
    assert all(response.startswith("200 ") for response in responses), (responses, err)
    nodes = {response.split("node ")[1].split()[0] for response in responses}
    assert nodes == {old["node"], moved["node"]}, responses


def test_long_transfer_survives_drain_of_its_node(lab: CommandLine, tmp_path: Path) -> None:
    key = "b:u:long:1"
    old = request_site(lab, key)
    page = "#!/bin/sh\necho; echo begun; until test -e /tmp/go; do sleep 0.1; done; echo ended"
    make = 'mkdir /tmp/www/cgi-bin; cd /tmp/www/cgi-bin; echo "$0" >slow; chmod +x slow'
    lab.ok("exec", old["job"], "--", "sh", "-c", make, page)
    requester = lab.start(
        "lab", "exec", "n2", "--", sys.executable, CLIENT, "slow", key, GATEWAYS[1], tmp_path / "done"
    )
    try:
        eventually("the answer has begun", (tmp_path / "asking").exists)
        lab.ok("drain", old["node"])
        eventually("moved", lambda: site(lab, key)["node"] not in ("", old["node"]))
        lab("exec", old["job"], "--", "sh", "-c", f"sleep {SITE_LINGER_S + 1:g}; touch /tmp/go")
        out, err = requester.communicate(timeout=30)
        eventually("the old one ended", lambda: lab.job(old["job"])["state"] == "cancelled")
    finally:
        stop(requester)
        lab.ok("uncordon", old["node"])
    assert json.loads(out) == {"200 begun\nended\n": 1}, err


def test_restarted_agent_resumes_control_of_its_sites(lab: CommandLine) -> None:
    key = "b:u:agent:1"
    created = request_site(lab, key)
    gateway = next(gateway for number, gateway in enumerate(GATEWAYS, start=1) if f"n{number}" != created["keeper"])
    before = client(lab, "many", 1, "agent.br", gateway)
    lab.ok("lab", "kill", created["keeper"])
    assert client(lab, "many", 1, "agent.br", gateway) == before, "containers outlive agents, and doors know of them"
    lab.ok("lab", "start", created["keeper"])
    eventually("known again", lambda: '"awake"' in lab("site", "show", key, "--json").out)
    again = request_site(lab, key, idle_minutes=0.02)
    assert (again["job"], again["keeper"]) == (created["job"], created["keeper"])
    eventually("frozen", lambda: site(lab, key)["phase"] == "frozen")
    assert client(lab, "many", 1, "agent.br", gateway) == before
    lab.ok("site", "rm", key)
    assert lab("site", "show", key).code != 0


def test_no_request_fails_when_sites_host_fails(lab: CommandLine, tmp_path: Path) -> None:
    created = next(
        created
        for number in range(1, 20)
        if (created := request_site(lab, f"b:u:host{number}:1"))["keeper"] != created["node"]
    )
    key = created["key"]
    lost = created["node"]
    done = tmp_path / "done"
    eventually("a second copy of its image", lambda: len(lab.ok("image", "ls", "--json").json[0]["nodes"]) > 1)
    gateway = next(
        gateway for number, gateway in enumerate(GATEWAYS, start=1) if f"n{number}" not in (lost, created["keeper"])
    )
    requester = lab.start("lab", "exec", f"n{gateway[8]}", "--", sys.executable, CLIENT, "loop", key, gateway, done)
    try:
        eventually("the first answer", (tmp_path / "asking").exists)
        lab.ok("lab", "kill", "--host", lost)
        eventually("up elsewhere", lambda: site_at(lab, f"n{gateway[8]}", key)["node"] not in ("", lost))
        done.touch()
        out, err = requester.communicate(timeout=30)
    finally:
        stop(requester)
        lab.ok("lab", "start", lost)
    responses: dict[str, int] = json.loads(out)
    assert all(response.startswith("200 ") for response in responses), (responses, err)


def test_no_request_fails_while_site_changes_and_its_controller_fails(lab: CommandLine, tmp_path: Path) -> None:
    created = next(
        created
        for number in range(1, 20)
        if (created := request_site(lab, f"b:u:new{number}:1"))["keeper"] != created["node"]
    )
    key = created["key"]
    done = tmp_path / "done"
    gateway = next(gateway for number, gateway in enumerate(GATEWAYS, start=1) if f"n{number}" != created["keeper"])
    node = f"n{gateway[8]}"
    lost = ""
    requester = lab.start("lab", "exec", node, "--", sys.executable, CLIENT, "loop", created["hosts"][0], gateway, done)
    try:
        eventually("the first answer", (tmp_path / "asking").exists)
        assert request_site(lab, key, application="demo;port=9090")["port"] == 8080, "the old one answers meanwhile"
        new = eventually("the new one answers", lambda: (now := site(lab, key))["port"] == 9090 and now)
        eventually("the old one ended", lambda: lab.job(created["job"])["state"] == "cancelled")
        lost = created["keeper"] if new["node"] != created["keeper"] else ""
        if lost:
            lab.ok("lab", "kill", "--host", lost)
            eventually("its loss is known", lambda: lab.nodes()[lost]["state"] != "alive")
            client(lab, "many", 50, created["hosts"][0], gateway, node=node)
        done.touch()
        out, err = requester.communicate(timeout=30)
    finally:
        stop(requester)
        if lost:
            lab.ok("lab", "start", lost)
    responses: dict[str, int] = json.loads(out)
    assert len(responses) == 2, (responses, err)
    assert all(response.startswith("200 ") for response in responses), (responses, err)
