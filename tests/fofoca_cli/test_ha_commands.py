"""Tests for the requests and output of `fofoca cluster`, `fofoca cluster enable-ha` and `fofoca cluster recover`."""

import json

import pytest

from fofoca_cli.base import high_availability
from fofoca_cli.commands import protection
from node.base.errors import ApiProblem


def cluster_status(*health, protected=True, away=(), to_lose=1, **other):
    members = [
        {"node": f"n{number}", "well": is_healthy, "away": f"n{number}" in away}
        for number, is_healthy in enumerate(health, 1)
    ]
    state = {"name": "main", "protected": protected, "hosts_that_may_be_lost": to_lose, "decided": True}
    return {**state, "members": members, "unprotected": [], "moving": [], "own_etcd": [], **other}


HEALTHY = cluster_status(True, True, True)


@pytest.mark.parametrize(
    ("answer", "said"),
    [
        (HEALTHY, "1 more host can fail"),
        (HEALTHY, "no new tasks start until one of them returns"),
        (cluster_status(True, True, False, away=("n3",), to_lose=0), "If one more of these hosts fails, no new tasks"),
        (cluster_status(True, True, True, True, False), "If 2 of these hosts fail at once"),
        (cluster_status(False, False, False, away=("n1", "n3"), to_lose=0), "etcd has no quorum"),
        (cluster_status(True, False, False, away=("n2", "n3"), to_lose=0), "etcd keeps its quorum and jobs continue"),
        (cluster_status(True, True, True, to_lose=0, unprotected=["n7"]), "no more hosts can fail"),
        (cluster_status(protected=False, to_lose=0, own_etcd=["n1"]), "depends on that etcd"),
        (cluster_status(protected=False, to_lose=0), "To enable this, run: fofoca cluster enable-ha"),
        (
            {**cluster_status(protected=False, to_lose=0), "away": ["n2"]},
            "Cluster main: n2 is unreachable; it is not highly available",
        ),
        ({**HEALTHY, "away": ["n4", "n5"]}, "Cluster main: n4, n5 are unreachable; 1 more host can fail"),
    ],
)
def test_cluster_status_summarizes_fault_tolerance_in_five_lines(agent, fofoca, answer, said):
    agent.prepare("GET", "/v1/cluster", answer)
    printed = fofoca("cluster")
    assert printed.code == 0
    assert said in printed.out
    assert "apt-get" not in printed.out, "the package bundles etcd"
    assert "needs release 0.11 to list" in printed.out, "this agent has no list of problems"
    assert len(printed.out.splitlines()) in (4, 5)
    assert json.loads(fofoca("cluster", "--json").out) == answer


def test_cluster_protect_waits_until_all_ledgers_have_migrated(agent, fofoca, monkeypatch):
    monkeypatch.setattr(high_availability, "POLL_INTERVAL_S", 0.0)
    agent.prepare("POST", "/v1/cluster/protection", HEALTHY)
    agent.prepare("GET", "/v1/cluster", cluster_status(True, True, True, to_lose=0, moving=["n2"]), HEALTHY)
    printed = fofoca("cluster", "enable-ha", "n1", "n2", "n3")
    assert printed.out == "Jobs survive the loss of any 1 host. Job records are stored on n1, n2, n3.\n"
    request_body = {"protected": True, "hosts": ["n1", "n2", "n3"]}
    assert [path for method, path, _ in agent.requests] == ["/v1/cluster/protection", "/v1/cluster", "/v1/cluster"]
    assert agent.requests[0] == ("POST", "/v1/cluster/protection", request_body)
    assert fofoca("cluster", "enable-ha", "--off", "n1").code == 2


@pytest.mark.parametrize(("hosts", "decided", "protects"), [(2, False, False), (3, True, False), (3, False, True)])
def test_third_host_enables_ha_unless_already_decided(agent, hosts, decided, protects):
    agent.prepare("GET", "/v1/cluster", {**cluster_status(protected=False), "decided": decided}, HEALTHY)
    agent.prepare("GET", "/v1/nodes", [{"name": f"n{number}"} for number in range(hosts)])
    agent.prepare("POST", "/v1/cluster/protection", HEALTHY)
    message = protection.enable_ha_if_undecided(agent)
    assert ("survive the loss of any 1 host" in message) == protects


def test_join_succeeds_when_ha_is_unavailable_or_unsupported(agent, monkeypatch):
    monkeypatch.setattr(protection, "RETRY_INTERVAL_S", 0.0)
    assert protection.enable_ha_if_undecided(agent) == "", "an older node answers"
    agent.prepare("GET", "/v1/cluster", {**cluster_status(protected=False), "decided": False})
    agent.prepare("GET", "/v1/nodes", [{}, {}, {}])
    reason = "3 hosts have to keep the jobs, and 2 can: n3 has no etcd (on Debian: apt-get install etcd-server)"
    agent.prepare("POST", "/v1/cluster/protection", ApiProblem(409, {"title": "not now", "detail": reason}))
    assert reason in protection.enable_ha_if_undecided(agent)


def test_recover_names_lost_hosts_and_requires_confirmation(agent, fofoca):
    agent.prepare("GET", "/v1/cluster/recovery", {"survivor": "n2", "lost": ["n1", "n3"]})
    agent.prepare("POST", "/v1/cluster/recovery", cluster_status(True, to_lose=0))
    refused = fofoca("cluster", "recover")
    assert refused.code != 0
    assert "n1, n3" in refused.err
    assert "POST" not in [method for method, _, _ in agent.requests]
    assert fofoca("cluster", "recover", "--yes").code == 0


def test_fault_tolerance_reports_a_missing_quorum():
    assert "no quorum" in protection.describe_fault_tolerance(cluster_status(False, False, False, to_lose=0))
    assert "unknown" in protection.describe_fault_tolerance(cluster_status(True, False, False, to_lose=0))
