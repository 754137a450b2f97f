"""Sites in a real lab: one container however many ask, asleep when nobody does, there while its node drains."""

from __future__ import annotations

import json
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from node.containers.runtime.factory import lxc_obstacles
from node.gateway.proxy.catalogue import DEMO
from scheduler.model.config import SITE_LINGER_S
from tests.end_to_end.command_line import CommandLine, eventually, stop

CLIENT = str(Path(__file__).with_name("gateway_client.py"))
DOORS = [f"10.78.0.{number}:8650" for number in (1, 2, 3)]
CATALOGUE = f"""
[app.roomy]
image = "busybox"
port = 8080
options = {{ port = ["8080"] }}
command = {json.dumps(DEMO.command)}
pids = 256
"""
"""The demo with more processes. Its httpd forks for each connection, and drops those beyond the demo's limit of 16."""

pytestmark = pytest.mark.skipif(bool(lxc_obstacles()), reason="; ".join(lxc_obstacles()))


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
    """The site as this node's API tells it."""
    shown: dict[str, Any] = lab.ok("lab", "exec", node, "--", "fofoca", "site", "show", key, "--json").json
    return shown


def wish(lab: CommandLine, key: str, **fields: object) -> dict[str, Any]:
    """POST /v1/sites as a front end that speaks JSON; the site once it is awake."""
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
    made: dict[str, Any] = platform.ok("lab", "exec", "n2", "--", sys.executable, "-c", script, json.dumps(body)).json
    assert made["phase"] == "awake", made
    return made


def jobs_of(lab: CommandLine, owner: str) -> list[dict[str, Any]]:
    return [job for job in lab.ok("jobs", "--json").json if job["owner"] == owner]


def test_a_hundred_requests_at_three_doors_start_one_container(lab: CommandLine) -> None:
    answers = client(lab, "burst", 100, "b:u:many:1", *DOORS)
    assert len(answers) == 1, answers
    ((answer, count),) = answers.items()
    assert count == 100
    assert answer.startswith("200 hello from b-u-many-1\n"), answer
    assert "site b:u:many:1\ninstance 1\nnode n" in answer
    assert len(jobs_of(lab, "many")) == 1


def test_an_idle_site_is_frozen_thawed_by_a_request_and_stopped_later(lab: CommandLine) -> None:
    key = "b:u:idle:1"
    job = wish(lab, key)["job"]
    lab.ok("exec", job, "--", "sh", "-c", "echo said >/proc/1/fd/1")
    wish(lab, key, idle_minutes=0.02)
    eventually("frozen", lambda: site(lab, key)["phase"] == "frozen")
    (answer,) = client(lab, "many", 1, "idle.br", DOORS[2])
    assert answer.startswith("200 hello")
    eventually("frozen again", lambda: site(lab, key)["phase"] == "frozen")
    thawed = wish(lab, key, idle_minutes=0.02, frozen_minutes=0.02)
    assert thawed["job"] == job, "it was thawed, not started anew"
    eventually("asleep", lambda: site(lab, key)["phase"] == "asleep")
    assert lab.job(job)["state"] == "cancelled"
    assert f"[{job}] said" in lab.ok("logs", key).out, "its log is found by its own name, also while it sleeps"
    assert wish(lab, key)["job"] != job


def test_a_site_whose_place_was_taken_while_it_slept_answers_elsewhere(lab: CommandLine) -> None:
    key = "b:u:slept:1"
    node = wish(lab, key, idle_minutes=0.02, memory_mib=600)["node"]
    eventually("frozen", lambda: site(lab, key)["phase"] == "frozen")
    there = lab.nodes()[node]
    free = there["allocatable"]["memory_bytes"] - there["committed"]["memory_bytes"]
    others = lab.submit("--constraint", f"node={node}", "--memory", free, "--image", "busybox", "--", "sleep", 300)
    eventually("its place is taken", lambda: lab.job(others)["state"] == "running")
    assert client(lab, "many", 1, "slept.br", DOORS[2]).popitem()[0].startswith("200 hello")
    assert site(lab, key)["node"] != node
    lab.ok("cancel", others)


def test_all_sites_of_an_application_get_new_containers_and_no_request_fails(lab: CommandLine, tmp_path: Path) -> None:
    done, before = tmp_path / "done", {f"b:u:patched:{number}": 0 for number in (1, 2, 3)}
    before = {key: wish(lab, key)["job"] for key in before}
    asking = lab.start("lab", "exec", "n2", "--", sys.executable, CLIENT, "loop", "patched.br", DOORS[0], done)
    try:
        eventually("the first answer", (tmp_path / "asking").exists)
        restarted = lab.ok("site", "restart", "--application", "demo", "--owner", "patched").out.split()
        done.touch()
        out, err = asking.communicate(timeout=30)
    finally:
        stop(asking)
    assert sorted(restarted) == sorted(before)
    assert all(site(lab, key)["job"] != job for key, job in before.items())
    assert all(answer.startswith("200 ") for answer in json.loads(out)), (out, err)


def test_a_container_says_that_its_own_site_is_busy_and_no_others(lab: CommandLine) -> None:
    job, other = wish(lab, "b:u:busy:1")["job"], wish(lab, "b:u:busy:2")["key"]
    script = (
        "printf 'POST /v1/sites/%s/busy HTTP/1.1\\r\\nContent-Length: 14\\r\\n\\r\\n{\"for_s\": 600}' $KEY | "
        "nc -w 25 $(ip route | awk '/^default/ {print $3}') 8651"
    )
    assert "HTTP/1.1 204" in lab("exec", job, "--", "sh", "-c", f"KEY=$FOFOCA_SITE; {script}").out
    assert "HTTP/1.1 404" in lab("exec", job, "--", "sh", "-c", f"KEY={other}; {script}").out


def test_no_request_fails_while_the_node_of_a_site_drains(lab: CommandLine, tmp_path: Path) -> None:
    key, done = "b:u:drain:1", tmp_path / "done"
    old = wish(lab, key)
    door = next(door for number, door in enumerate(DOORS, start=1) if f"n{number}" != old["node"])
    asking = lab.start("lab", "exec", "n2", "--", sys.executable, CLIENT, "loop", key, door, done)
    try:
        eventually("the first answer", (tmp_path / "asking").exists)
        lab.ok("drain", old["node"])
        moved = eventually("moved", lambda: (now := site(lab, key))["node"] not in ("", old["node"]) and now)
        eventually("the old one ended", lambda: lab.job(old["job"])["state"] == "cancelled")
        done.touch()
        out, err = asking.communicate(timeout=30)
    finally:
        stop(asking)
        lab.ok("uncordon", old["node"])
    answers: dict[str, int] = json.loads(out)
    assert all(answer.startswith("200 ") for answer in answers), (answers, err)
    nodes = {answer.split("node ")[1].split()[0] for answer in answers}
    assert nodes == {old["node"], moved["node"]}, answers


def test_a_long_transfer_outlasts_the_drain_of_its_node(lab: CommandLine, tmp_path: Path) -> None:
    key = "b:u:long:1"
    old = wish(lab, key)
    page = "#!/bin/sh\necho; echo begun; until test -e /tmp/go; do sleep 0.1; done; echo ended"
    make = 'mkdir /tmp/www/cgi-bin; cd /tmp/www/cgi-bin; echo "$0" >slow; chmod +x slow'
    lab.ok("exec", old["job"], "--", "sh", "-c", make, page)
    asking = lab.start("lab", "exec", "n2", "--", sys.executable, CLIENT, "slow", key, DOORS[1], tmp_path / "done")
    try:
        eventually("the answer has begun", (tmp_path / "asking").exists)
        lab.ok("drain", old["node"])
        eventually("moved", lambda: site(lab, key)["node"] not in ("", old["node"]))
        lab("exec", old["job"], "--", "sh", "-c", f"sleep {SITE_LINGER_S + 1:g}; touch /tmp/go")
        out, err = asking.communicate(timeout=30)
        eventually("the old one ended", lambda: lab.job(old["job"])["state"] == "cancelled")
    finally:
        stop(asking)
        lab.ok("uncordon", old["node"])
    assert json.loads(out) == {"200 begun\nended\n": 1}, err


def test_a_killed_agent_takes_its_sites_over_again(lab: CommandLine) -> None:
    key = "b:u:agent:1"
    made = wish(lab, key)
    door = next(door for number, door in enumerate(DOORS, start=1) if f"n{number}" != made["keeper"])
    before = client(lab, "many", 1, "agent.br", door)
    lab.ok("lab", "kill", made["keeper"])
    assert client(lab, "many", 1, "agent.br", door) == before, "containers outlive agents, and doors know of them"
    lab.ok("lab", "start", made["keeper"])
    eventually("known again", lambda: '"awake"' in lab("site", "show", key, "--json").out)
    again = wish(lab, key, idle_minutes=0.02)
    assert (again["job"], again["keeper"]) == (made["job"], made["keeper"])
    eventually("frozen", lambda: site(lab, key)["phase"] == "frozen")
    assert client(lab, "many", 1, "agent.br", door) == before
    lab.ok("site", "rm", key)
    assert lab("site", "show", key).code != 0


def test_no_request_fails_when_the_host_of_a_site_is_lost(lab: CommandLine, tmp_path: Path) -> None:
    made = next(made for number in range(1, 20) if (made := wish(lab, f"b:u:host{number}:1"))["keeper"] != made["node"])
    key, lost, done = made["key"], made["node"], tmp_path / "done"
    eventually("a second copy of its image", lambda: len(lab.ok("image", "ls", "--json").json[0]["nodes"]) > 1)
    door = next(door for number, door in enumerate(DOORS, start=1) if f"n{number}" not in (lost, made["keeper"]))
    asking = lab.start("lab", "exec", f"n{door[8]}", "--", sys.executable, CLIENT, "loop", key, door, done)
    try:
        eventually("the first answer", (tmp_path / "asking").exists)
        lab.ok("lab", "kill", "--host", lost)
        eventually("up elsewhere", lambda: site_at(lab, f"n{door[8]}", key)["node"] not in ("", lost))
        done.touch()
        out, err = asking.communicate(timeout=30)
    finally:
        stop(asking)
        lab.ok("lab", "start", lost)
    answers: dict[str, int] = json.loads(out)
    assert all(answer.startswith("200 ") for answer in answers), (answers, err)


def test_no_request_fails_while_a_site_becomes_something_else_and_its_keeper_is_lost(
    lab: CommandLine, tmp_path: Path
) -> None:
    made = next(made for number in range(1, 20) if (made := wish(lab, f"b:u:new{number}:1"))["keeper"] != made["node"])
    key, done = made["key"], tmp_path / "done"
    door = next(door for number, door in enumerate(DOORS, start=1) if f"n{number}" != made["keeper"])
    node, lost = f"n{door[8]}", ""
    asking = lab.start("lab", "exec", node, "--", sys.executable, CLIENT, "loop", made["hosts"][0], door, done)
    try:
        eventually("the first answer", (tmp_path / "asking").exists)
        assert wish(lab, key, application="demo;port=9090")["port"] == 8080, "the old one answers meanwhile"
        new = eventually("the new one answers", lambda: (now := site(lab, key))["port"] == 9090 and now)
        eventually("the old one ended", lambda: lab.job(made["job"])["state"] == "cancelled")
        lost = made["keeper"] if new["node"] != made["keeper"] else ""
        if lost:
            lab.ok("lab", "kill", "--host", lost)
            eventually("its loss is known", lambda: lab.nodes()[lost]["state"] != "alive")
            client(lab, "many", 50, made["hosts"][0], door, node=node)
        done.touch()
        out, err = asking.communicate(timeout=30)
    finally:
        stop(asking)
        if lost:
            lab.ok("lab", "start", lost)
    answers: dict[str, int] = json.loads(out)
    assert len(answers) == 2, (answers, err)
    assert all(answer.startswith("200 ") for answer in answers), (answers, err)
