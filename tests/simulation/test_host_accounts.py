"""Only an account's own user and administrators can choose what runs as that host account."""

from dataclasses import replace

import pytest
import trio

from node.api.framework.auth import Authenticator
from node.security.tokens import TASK_PREFIX
from scheduler.model.spec.user import HostUser
from tests.simulation.cluster import HostSpec, simulated

SCRIPT = {"image": "host", "script": {"text": "#!/bin/sh\ntrue\n", "stdout": "%x.out"}}
ACCOUNTS = {"ana": HostUser("ana", 1001, 1001), "olga": HostUser("olga", 1002, 1002)}
ANA = {"user": "ana"}
OLGA = {"user": "olga", "role": "operator"}
ANAS_TASK = {"token": f"{TASK_PREFIX}ana"}
ADMINISTRATOR = {}
ACTIONS = [
    ("POST", "/exec", {"argv": ["id"]}),
    ("POST", "/exec", {"copy": "get", "path": "/home"}),
    ("PATCH", "", {"life": {"health": {"command": ["id"]}}}),
    ("PATCH", "", {"script": {"title": "thesis"}}),
]


@pytest.fixture(autouse=True)
def local_callers(monkeypatch):
    """Simulated hosts have no accounts and no local sockets, so supply the identities that those would report."""
    authenticate = Authenticator.principal

    def principal(self, headers, state):
        self._task_owner = lambda token: token.removeprefix(TASK_PREFIX)
        caller = authenticate(self, headers, state)
        return replace(caller, account=ACCOUNTS.get(caller.name)) if caller.token else caller

    monkeypatch.setattr(Authenticator, "principal", principal)


async def assert_access(cluster, job, *, allowed, refused, rerun_status):
    async def statuses(callers, method, suffix, body):
        found = set()
        for caller in callers:
            for node in cluster.hosts:
                response = await cluster.request(node, method, f"/v1/jobs/{job}{suffix}", json=body, **caller)
                found.add(response.status_code)
                if response.status_code == 201:  # A job has only one unfinished rerun of all its tasks.
                    await cluster.request(node, "DELETE", f"/v1/jobs/{job}?reruns=1", **caller)
        return found

    for action in ACTIONS:
        assert await statuses(refused, *action) == {403}, action
        # A permitted session fails only because the task is pending.
        assert await statuses(allowed, *action) == {404 if action[1] == "/exec" else 200}, action
    assert await statuses(refused, "PATCH", "", {"time_limit_s": 60}) == {200}
    assert (await cluster.request("n1", "DELETE", f"/v1/jobs/{job}", **refused[0])).is_success
    assert await statuses(refused, "POST", "/rerun", {}) == {rerun_status}
    assert await statuses(allowed, "POST", "/rerun", {}) == {201}


@simulated
async def test_operator_and_task_token_manage_a_host_job_but_cannot_act_as_its_account(cluster):
    await cluster.start([HostSpec()] * 2)
    response = await cluster.request("n1", "POST", "/v1/jobs", json=SCRIPT, **ANA)
    assert response.is_success, response.text
    await assert_access(
        cluster, response.json()["id"], allowed=[ANA, ADMINISTRATOR], refused=[OLGA, ANAS_TASK], rerun_status=201
    )


@simulated
async def test_schedule_runs_as_its_creator_without_lending_the_account_to_its_owner(cluster):
    await cluster.start([HostSpec()] * 3, ha=True)
    path = "/v1/schedules/nightly?owner=ana"
    created = await cluster.request("n1", "PUT", path, json=SCRIPT | {"every": "1m"}, **OLGA)
    assert "the jobs run as the local account olga" in created.text
    await trio.sleep(65)
    job = (await cluster.request("n2", "GET", "/v1/jobs", **ANA)).json()[0]
    assert job["asked"]["uid"] == ACCOUNTS["olga"].uid
    await assert_access(cluster, job["id"], allowed=[OLGA, ADMINISTRATOR], refused=[ANA], rerun_status=403)
