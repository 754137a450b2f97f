"""`fofoca cluster`, `protect` and `recover`: what they ask for, and what they say of a cluster's state."""

from __future__ import annotations

import json

import pytest

from node.base.client import high_availability
from node.base.errors import ApiProblem
from node.cli.commands import protection


def told(*well, protected=True, away=(), to_lose=1, **other):
    members = [
        {"node": f"n{number}", "well": each, "away": f"n{number}" in away} for number, each in enumerate(well, 1)
    ]
    state = {"name": "main", "protected": protected, "hosts_that_may_be_lost": to_lose, "decided": True}
    return {**state, "members": members, "unprotected": [], "moving": [], "own_etcd": [], **other}


WELL = told(True, True, True)


@pytest.mark.parametrize(
    ("answer", "said"),
    [
        (WELL, "1 more host may be lost"),
        (told(True, True, False, away=("n3",), to_lose=0), "n3 is away, and replaced if that lasts"),
        (told(False, False, False, away=("n1", "n3"), to_lose=0), "If they are gone for good: fofoca cluster recover"),
        (told(True, True, True, to_lose=0, unprotected=["n7"]), "jobs submitted through n7"),
        (told(protected=False, to_lose=0, own_etcd=["n1"]), "is up to that etcd"),
        (told(protected=False, to_lose=0), "To have them do it: fofoca cluster protect"),
        ({**told(protected=False, to_lose=0), "away": ["n2"]}, "Cluster main: n2 is away; it is not protected"),
        ({**WELL, "away": ["n4", "n5"]}, "Cluster main: n4, n5 are away; 1 more host may be lost"),
    ],
)
def test_a_cluster_says_in_five_lines_what_may_be_lost(agent, fofoca, answer, said):
    agent.prepare("GET", "/v1/cluster", answer)
    printed = fofoca("cluster")
    assert printed.code == 0
    assert said in printed.out
    assert len(printed.out.splitlines()) in (3, 4, 5)
    assert json.loads(fofoca("cluster", "--json").out) == answer


def test_protecting_waits_until_all_records_have_moved(agent, fofoca, monkeypatch):
    monkeypatch.setattr(high_availability, "LOOK_S", 0.0)
    agent.prepare("POST", "/v1/cluster/protection", WELL)
    agent.prepare("GET", "/v1/cluster", told(True, True, True, to_lose=0, moving=["n2"]), WELL)
    printed = fofoca("cluster", "protect", "n1", "n2", "n3")
    assert printed.out == "jobs survive the loss of any 1 host: their records are on n1, n2, n3\n"
    order = {"protected": True, "hosts": ["n1", "n2", "n3"]}
    assert [path for method, path, _ in agent.asked] == ["/v1/cluster/protection", "/v1/cluster", "/v1/cluster"]
    assert agent.asked[0] == ("POST", "/v1/cluster/protection", order)
    assert fofoca("cluster", "protect", "--off", "n1").code == 2


@pytest.mark.parametrize(("hosts", "decided", "protects"), [(2, False, False), (3, True, False), (3, False, True)])
def test_the_third_host_protects_a_cluster_unless_somebody_said_no(agent, hosts, decided, protects):
    agent.prepare("GET", "/v1/cluster", {**told(protected=False), "decided": decided}, WELL)
    agent.prepare("GET", "/v1/nodes", [{"name": f"n{number}"} for number in range(hosts)])
    agent.prepare("POST", "/v1/cluster/protection", WELL)
    said = protection.protect_if_undecided(agent)
    assert ("survive the loss of any 1 host" in said) == protects


def test_a_host_joins_also_where_protection_must_wait_or_is_unknown(agent, monkeypatch):
    monkeypatch.setattr(protection, "ATTEMPTS_APART_S", 0.0)
    assert protection.protect_if_undecided(agent) == "", "an older node answers"
    agent.prepare("GET", "/v1/cluster", {**told(protected=False), "decided": False})
    agent.prepare("GET", "/v1/nodes", [{}, {}, {}])
    why = "3 hosts have to keep the jobs, and 2 can: n3 has no etcd (on Debian: apt-get install etcd-server)"
    agent.prepare("POST", "/v1/cluster/protection", ApiProblem(409, {"title": "not now", "detail": why}))
    assert why in protection.protect_if_undecided(agent)


def test_going_on_without_lost_hosts_is_asked_about_by_name(agent, fofoca):
    agent.prepare("GET", "/v1/cluster", told(False, False, False, away=("n1", "n3"), to_lose=0))
    agent.prepare("POST", "/v1/cluster/recovery", told(True, to_lose=0))
    refused = fofoca("cluster", "recover")
    assert refused.code != 0
    assert "n1, n3" in refused.err
    assert "/v1/cluster/recovery" not in [path for _, path, _ in agent.asked]
    assert fofoca("cluster", "recover", "--yes").code == 0
