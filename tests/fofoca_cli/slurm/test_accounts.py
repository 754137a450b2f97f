"""sshare, sacctmgr and `scontrol update` show and change accounts, users and jobs in Slurm's syntax."""

import time
from typing import Any

import pytest

from fofoca_cli.slurm.agent_client import AgentClient
from fofoca_cli.slurm.associations import AccountTree
from fofoca_cli.slurm.commands import sacctmgr, scontrol, sreport, sshare
from fofoca_cli.slurm.options.option_parser import OptionError

SETTINGS = [
    {"kind": "account", "name": "physics-department", "users": ["ana", "ben"], "shares": 3, "jobs_max": 9},
    {"kind": "account", "name": "open", "users": [], "shares": 1},
    {"kind": "user", "name": "ana", "account": "open", "shares": 2},
    {"kind": "partition", "name": "fast"},
]
USAGE = [("open", "", 60), ("open", "ana", 60), ("", "eva", 20)]
SHARES = {
    "total_usage_s": 80,
    "shares": [{"account": account, "user": user, "usage_s": used_s, "factor": 0.5} for account, user, used_s in USAGE],
    "quotas": [],
}


@pytest.fixture(autouse=True)
def told(monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, str, Any]]:
    requests: list[tuple[str, str, Any]] = []
    job = {"id": 1001, "state": "pending", "asked": {}, "listed": []}
    responses = {"/v1/settings": SETTINGS, "/v1/shares": SHARES, "/v1/jobs": [job]}
    monkeypatch.setattr(AgentClient, "get", lambda self, path, **query: responses[path])
    monkeypatch.setattr(
        AgentClient, "request", lambda self, method, path, body=None: requests.append((method, path, body)) or {}
    )
    monkeypatch.setattr(sshare, "current_user", lambda: "eva")
    return requests


def test_users_belong_to_accounts_that_list_them_and_to_their_default() -> None:
    of_open = [("open", ""), ("open", "ana")]
    of_physics = ["", "ana", "ben"]
    assert AccountTree(SETTINGS).pairs == [*of_open, *(("physics-department", user) for user in of_physics)]


def test_sacctmgr_and_sshare_list_users_accounts(capsys: pytest.CaptureFixture[str]) -> None:
    assert sacctmgr.main(["-n", "-s", "list", "user", "ana", "format=account%256"]) == 0
    assert [line.strip() for line in capsys.readouterr().out.splitlines()] == ["open", "physics-department"]
    assert sshare.main(["-U", "-u", "ben", "--format", "Account%256", "--noheader"]) == 0
    assert capsys.readouterr().out.split() == ["physics-department"]


def test_user_without_account_has_none_listed(capsys: pytest.CaptureFixture[str]) -> None:
    assert sshare.main(["-U", "--format", "Account%256", "--noheader"]) == 0
    assert capsys.readouterr().out == ""
    assert sshare.main(["-h", "-P", "-o", "account,user,rawusage,effectvusage"]) == 0
    assert " root|eva|20|0.250000" in capsys.readouterr().out.splitlines()


def test_sreport_shows_usage_of_accounts_and_users(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    received_query: dict[str, object] = {}
    rows = [
        {"account": "open", "user": user, "core_ms": hours * 3_600_000, "extra_ms": {"gpu": 60_000}}
        for user, hours in (("ana", 3), ("ben", 5))
    ]

    def usage(_: AgentClient, path: str, **query: object) -> list[dict[str, Any]]:
        if path == "/v1/settings":
            return SETTINGS
        received_query.update(query)
        return [*rows, rows[0]]  # Ana has usage on two days

    monkeypatch.setattr(AgentClient, "get", usage)
    words = ["cluster", "AccountUtilizationByUser", "start=2026-12-01", "end=2026-12-04", "-t", "hours"]
    assert sreport.main([*words, "-nP", "format=Account,Login,Used"]) == 0
    assert capsys.readouterr().out.splitlines() == ["open||11", "open|ana|6", "open|ben|5"]
    assert received_query == {"first": "2026-12-01", "last": "2026-12-03"}
    assert sreport.main(["user", "top", "users=ben"]) == 0
    output = capsys.readouterr().out.splitlines()
    assert (output[2], output[-1].split()) == (
        "Usage reported in CPU Minutes",
        ["fofoca", "ben", "ben", "open", "300", "0"],
    )
    assert sreport.main(["-nP", "-T", "gres/gpu,cpu", "user", "top", "users=ben", "format=Login,TresName,Used"]) == 0
    assert capsys.readouterr().out.splitlines() == ["ben|gres/gpu|1", "ben|cpu|300"]
    with pytest.raises(OptionError, match="Cannot report the TRES energy"):
        sreport.main(["-T", "energy", "user", "top"])
    with pytest.raises(OptionError, match="Available reports: cluster accountutilizationbyuser"):
        sreport.main(["job", "sizesbyaccount"])


def test_sacctmgr_sets_limits(told: list[tuple[str, str, Any]]) -> None:
    words = ["modify", "user", "where", "name=ana", "set", "fairshare=5", "grptres=cpu=16,mem=64G", "maxjobs=2"]
    assert sacctmgr.main(words) == 0
    limits = {"resources_max": {"cpu": 16, "memory": 64 << 30}, "running_jobs_max": 2}
    change = {"kind": "user", "name": "ana", "fields": {"shares": 5, **limits}, "expected": {"resources_max": None}}
    assert told == [("PATCH", "/v1/settings", {"changes": [change]})]


def test_scontrol_updates_pending_job(told: list[tuple[str, str, Any]]) -> None:
    now_unix_s = time.time()
    assert scontrol.main(["update", "JobId=1001", "StartTime=now", "Nice=5"]) == 0
    assert scontrol.main(["update", "JobId=1001", "Priority=7"]) == 0
    (_, path, first), (_, _, second) = told
    assert (path, first["priority"], second) == ("/v1/jobs/1001", -5, {"priority": 7})
    assert 0 <= first["queueing"]["begin_unix_s"] - now_unix_s < 60


@pytest.mark.parametrize(
    ("zone", "start", "end"),
    [("UTC0", "01", "02"), ("CET-1", "01", "02"), ("PST8", "01", "02")],
)
def test_sreport_header_shows_the_days_that_it_covers(
    zone: str, start: str, end: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    queries: dict[str, object] = {}
    monkeypatch.setattr(AgentClient, "get", lambda self, path, **query: queries.update(query) or [])
    try:
        with monkeypatch.context() as patch:
            patch.setenv("TZ", zone)
            time.tzset()
            assert sreport.main(["user", "top", f"start=2020-12-{start}", f"end=2020-12-{end}"]) == 0
    finally:
        time.tzset()
    output = capsys.readouterr()
    assert queries == {"first": "2020-12-01", "last": "2020-12-01"}
    assert "2020-12-01T00:00:00 - 2020-12-01T23:59:59 (86400 secs)" in output.out


def test_sshare_leaves_usage_blank_if_it_is_not_visible(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setitem(SHARES, "shares", SHARES["shares"][::2])
    assert sshare.main(["-a", "-h", "-P", "-o", "user,rawusage"]) == 0
    assert {"ana|", "eva|20"} <= set(capsys.readouterr().out.splitlines())


def test_scontrol_shows_topology_from_switch_labels(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    nodes = [{"name": f"n{n}", "labels": {"switch": f"s{n // 2}", "switch2": "top"}} for n in range(3)]
    monkeypatch.setattr(AgentClient, "list_nodes", lambda self: nodes)
    assert scontrol.main(["show", "topology"]) == 0
    assert capsys.readouterr().out.splitlines() == [
        "SwitchName=s0 Level=0 LinkSpeed=1 Nodes=n[0-1]",
        "SwitchName=s1 Level=0 LinkSpeed=1 Nodes=n2",
        "SwitchName=top Level=1 LinkSpeed=1 Nodes=n[0-2] Switches=s[0-1]",
    ]
