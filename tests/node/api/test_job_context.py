"""Tests for the image, account, directory and environment that admission gives to a command without an image."""

import pytest

from node.api.framework.auth import Authenticator
from node.security.tokens import Principal, Role
from scheduler.model.spec.user import HostUser
from tests.node.api.conftest import FakeCluster

ANA = Principal("ana", Role.USER, HostUser("ana", 1000, 1000))
ROOT = Principal("root", Role.ADMIN, HostUser("root", 0, 0))
TOKEN = Principal("ben", Role.USER)
CLUSTER = {"has_containers": True}
PLAIN_CLUSTER = {}
ROOT_LAB = {"has_containers": True, "is_lab": True, "admin_account": HostUser("nobody", 65534, 65534)}
PLAIN_LAB = {"is_lab": True}
SUBMITTER = {"directory": "/etc", "env": {"A": "inherited", "B": "inherited"}}
UNCHANGED = ("", "", "", None)
SYNC = "sync-required"


@pytest.mark.parametrize(
    ("rules", "caller", "body", "expected"),
    [
        (CLUSTER, ANA, {}, ("host", "ana", "/etc", "inherited")),
        (CLUSTER, ANA, {"script": {"directory": "/srv"}}, ("host", "ana", "/srv", "inherited")),
        (CLUSTER, ANA, {"files": {"artifacts": ["out"]}}, ("host", "ana", "", "inherited")),
        (CLUSTER, ANA, {"submitter": {"directory": "/tmp/project"}}, SYNC),
        (CLUSTER, ANA, {"image": "shop"}, ("shop", "", "", None)),
        (CLUSTER, ANA, {"submitter": None}, UNCHANGED),
        (CLUSTER, ROOT, {}, UNCHANGED),
        (CLUSTER, TOKEN, {}, UNCHANGED),
        (PLAIN_CLUSTER, ANA, {}, UNCHANGED),
        (PLAIN_LAB, ROOT, {}, ("", "", "/etc", "inherited")),
        (PLAIN_LAB, ANA, {"image": "host"}, ("", "", "/etc", "inherited")),
        (ROOT_LAB, ROOT, {}, SYNC),
        (ROOT_LAB, ROOT, {"argv": ["echo"]}, SYNC),
        (ROOT_LAB | {"shares_files": True}, ROOT, {}, ("host", "nobody", "/etc", "inherited")),
        (ROOT_LAB | {"lab_image": "busybox"}, ROOT, {}, ("busybox", "", "", None)),
        (ROOT_LAB | {"lab_image": "busybox"}, ANA, {}, ("host", "ana", "/etc", "inherited")),
        (ROOT_LAB, ROOT, {"files": {"artifacts": ["out"]}}, ("host", "nobody", "", "inherited")),
        (ROOT_LAB, TOKEN, {}, UNCHANGED),
    ],
)
async def test_command_runs_where_a_script_would(cluster: FakeCluster, monkeypatch, rules, caller, body, expected):
    monkeypatch.setattr(Authenticator, "principal", lambda *_: caller)
    node = cluster["n1"]
    for name, value in rules.items():
        monkeypatch.setitem(vars(node.services.admission), name, value)
    async with node.client() as client:
        job = {"argv": ["bash"], "env": {"B": "own"}, "submitter": SUBMITTER} | body
        response = (await client.post("/v1/jobs", json=job)).json()
    if expected == SYNC:
        assert response["code"] == SYNC
        return
    _, spec = node.jobs.specs[response["id"]]
    account = spec.user.name if spec.user else ""
    directory = spec.script.directory if spec.script else ""
    assert (spec.image, account, directory, dict(spec.env).get("A")) == expected
    assert dict(spec.env)["B"] == "own"


async def test_script_of_root_gets_a_copy_if_it_cannot_write(cluster: FakeCluster, monkeypatch):
    monkeypatch.setattr(Authenticator, "principal", lambda *_: ROOT)
    node = cluster["n1"]
    for name, value in ROOT_LAB.items():
        monkeypatch.setitem(vars(node.services.admission), name, value)
    job = {"image": "host", "script": {"text": "#!/bin/sh\n", "directory": "/etc"}, "submitter": SUBMITTER}
    async with node.client() as client:
        waiting = await client.post("/v1/jobs", json=job | {"submitter": SUBMITTER | {"waits": True}})
        detached = await client.post("/v1/jobs", json=job)
    assert detached.is_success
    assert waiting.json()["code"] == SYNC
