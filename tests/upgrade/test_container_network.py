"""Containers on two nodes reach their owner's others, and no other user's, at every stage of an upgrade."""

import os
import subprocess

import pytest

from scheduler.model.cluster_version import CURRENT
from tests.end_to_end.command_line import eventually
from tests.end_to_end.slurm.accounts import temporary_account
from tests.upgrade import released
from tests.upgrade.checks import NEEDS_LXC
from tests.upgrade.mixed_lab import MixedLab

pytestmark = [pytest.mark.slow, NEEDS_LXC]
NODES = ("n1", "n2")
SERVE = "nc -ll -p 80 -e echo served"
PROJECT = f"""
name: shop
x-fofoca: {{isolate: true}}
x-server: &server {{image: busybox, command: {SERVE}, mem_limit: 32m, cpus: 0.1, stop_grace_period: 0s}}
services:
  near: {{<<: *server, deploy: {{placement: {{constraints: ["node.hostname == n1"]}}}}}}
  far: {{<<: *server, deploy: {{placement: {{constraints: ["node.hostname == n2"]}}}}}}
"""


def submit(lab: MixedLab, token: str, node: str, script: str) -> int:
    body = {"image": "busybox", "cpu_milli": 200, "argv": ["sh", "-c", script], "constraints": [f"node={node}"]}
    return int(lab.client("n1", token).post("/v1/jobs", body).json()["id"])


def check_connections(lab: MixedLab, servers: dict[str, int]) -> None:
    clients = []
    for node, other in (NODES, NODES[::-1]):
        server = servers[other]
        address = eventually("the server runs", lambda job=server: lab.job("n1", job)["tasks"][0]["addresses"])[0]
        resolve = f"nslookup job-{server}.fofoca | grep -w {address}"
        connect = f"nc -w 3 {address} 80 </dev/null | grep served"
        clients.append(submit(lab, lab.ana, node, f"until {resolve} && {connect}; do sleep 0.5; done"))
        clients.append(submit(lab, lab.bob, node, f"! {resolve} && ! {connect}"))
    eventually("the clients succeed", lambda: all(lab.job("n1", job)["state"] == "succeeded" for job in clients))


def served_connections(lab: MixedLab, account: str, servers: dict[str, int]) -> int:
    """Connect as an account from every node to every server, and count the responses."""
    line = ""
    for job in servers.values():
        address = eventually("the server runs", lambda job=job: lab.job("n1", job)["tasks"][0]["addresses"])[0]
        line += f"busybox nc -w 5 {address} 80 </dev/null; "
    prefixes = (["ip", "netns", "exec", f"fofoca-{lab.fofoca.lab}-{node}", "runuser", "-u", account] for node in NODES)
    runs = (subprocess.run([*prefix, "--", "sh", "-c", line], capture_output=True, check=False) for prefix in prefixes)
    return sum(run.stdout.count(b"served") for run in runs)


@pytest.fixture
def account():
    with temporary_account(f"ffup{os.getpid()}") as name:
        yield name


@pytest.mark.parametrize("released_code", [released.PREVIOUS], indirect=True, ids=["previous"])
def test_owners_stay_connected_and_isolated_during_an_upgrade(released_code, tmp_path, account):
    lab = MixedLab(f"net{os.getpid() % 10_000}", released_code, tmp_path, NODES)

    def is_upgraded(node: str) -> bool:
        return lab.client(node).get("/v1/cluster").json()["version"]["active"] == CURRENT

    try:
        lab.up()
        token = lab.old_fofoca.ok("token", "create", account).out.strip()
        accounts_servers = {node: submit(lab, token, node, SERVE) for node in NODES}
        servers = {node: submit(lab, lab.ana, node, SERVE) for node in NODES}
        check_connections(lab, servers)
        lab.run_present_on(frozenset({"n1"}))
        check_connections(lab, servers)
        assert served_connections(lab, account, accounts_servers) == 4
        lab.run_present_on(frozenset(NODES))
        eventually("the version rises", lambda: all(map(is_upgraded, NODES)), 120)
        check_connections(lab, servers)
        assert [served_connections(lab, account, jobs) for jobs in (accounts_servers, servers)] == [4, 0]
    finally:
        lab.fofoca("lab", "down", timeout_s=120)


@pytest.mark.parametrize("released_code", [released.PREVIOUS], indirect=True, ids=["previous"])
def test_isolated_project_stays_closed_during_an_upgrade_and_a_rollback(released_code, tmp_path):
    lab = MixedLab(f"sep{os.getpid() % 10_000}", released_code, tmp_path, NODES)
    file = tmp_path / "compose.yaml"
    file.write_text(PROJECT)
    outsiders = []

    def check_and_add_outsider() -> None:
        """The outsider tries to connect ten times per second, and exits once it succeeds."""
        inside = f"for target in {targets}; do nc -w 1 $target 80 </dev/null | grep served || exit 1; done"
        command = ("compose", "-f", file, "exec", "-T", "near", "sh", "-c", inside)
        eventually("the project reaches itself", lambda: lab.old_fofoca(*command).code == 0)
        attempts = f"for target in {targets}; do nc -w 1 $target 80 </dev/null >>/tmp/reached & done"
        outsiders.append(submit(lab, lab.lab.token, "n1", f"until [ -s /tmp/reached ]; do {attempts}; sleep 0.1; done"))
        eventually("no outsider exits", lambda: all(lab.job("n1", job)["state"] == "running" for job in outsiders))

    try:
        lab.up()
        lab.old_fofoca.ok("compose", "-f", file, "up")
        services = [lab.client("n1").get(f"/v1/services/shop-{name}").json() for name in ("near", "far")]
        targets = " ".join(f"{service['address']} {service['instances'][0]['addresses'][0]}" for service in services)
        check_and_add_outsider()
        for upgraded in ({"n1"}, set()):
            lab.run_present_on(frozenset(upgraded))
            check_and_add_outsider()
    finally:
        lab.fofoca("lab", "down", timeout_s=120)
