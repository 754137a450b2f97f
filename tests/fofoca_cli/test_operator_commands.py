"""Tests for the requests and output of queue, top, usage, settings, reserve and `submit --test-only`."""

import json
import shlex
import time
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fofoca_cli.commands.queue import COUNTERS, sum_by_keys
from fofoca_cli.commands.schedule import summary

QUEUE = {
    "leader": "n1",
    "waiting": 3,
    "jobs": [
        {"job": 1001, "owner": "ana", "account": "", "priority": 0, "position": 1, "waiting_s": 5, "wanted": 2,
         "quota": "", "start_in_s": 40.2, "making_room": 1},
        {"job": 2002, "owner": "ben", "account": "x", "priority": 1, "position": None, "waiting_s": 1, "wanted": 1,
         "quota": "licence/matlab", "start_in_s": None, "making_room": 0},
    ],
}  # fmt: skip
ROW = dict.fromkeys(COUNTERS, 0)
USAGE = [
    {**ROW, "day": "2027-01-30", "account": "p", "user": "ana", "job": None, "attempts": 2, "core_ms": 7_200_000},
    {**ROW, "day": "2027-01-31", "account": "p", "user": "ana", "job": None, "attempts": 3},
    {**ROW, "day": "2027-01-31", "account": "", "user": "ben", "job": None, "attempts": 4},
]


def test_queue_table_shows_why_jobs_are_blocked(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("GET", "/v1/queue", QUEUE)
    lines = fofoca("queue").out.splitlines()
    assert lines[1].split()[:3] == ["1", "1001", "ana"]
    assert lines[1].endswith("in 40s  preempting lower tiers on 1 node")
    assert lines[2].endswith("-       the quota of licence matlab is exhausted")
    assert lines[3] == "... and 1 more in the queue of leader n1"
    assert json.loads(fofoca("queue", "--json").out) == QUEUE


def test_top_without_terminal_prints_once(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("GET", "/v1/nodes", [])
    agent.prepare("GET", "/v1/queue", QUEUE)
    agent.prepare("GET", "/v1/jobs", [])
    out = fofoca("top").out
    assert all(word in out for word in ("NODE", "PLACE", "TASKS"))


def test_usage_is_grouped_by_requested_key(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("GET", "/v1/usage", USAGE)
    table = fofoca("usage", "--by", "user").out.splitlines()
    assert [line.split()[:2] for line in table[1:]] == [["ana", "5"], ["ben", "4"]]
    assert table[1].split()[4] == "2.00"
    rows = json.loads(fofoca("usage", "--by", "account", "--json").out)
    assert {row["account"]: row["attempts"] for row in rows} == {"": 4, "p": 5}
    csv = fofoca("usage", "--by", "day", "--user", "ana", "--csv").out.splitlines()
    assert csv[0].startswith("day,attempts,succeeded")
    assert [line.split(",")[:2] for line in csv[1:]] == [["2027-01-30", "2"], ["2027-01-31", "3"]]
    assert fofoca("usage", "--by", "colour").code == 2


rows = st.lists(
    st.fixed_dictionaries(
        {key: st.sampled_from(("a", "b", "c")) for key in ("day", "user", "account")}
        | {counter: st.integers(0, 1 << 50) for counter in COUNTERS}
    )
)


@given(rows, st.permutations(["day", "user", "account"]), st.integers(1, 3))
def test_every_grouping_has_same_total(records: list[dict[str, Any]], keys: list[str], count: int) -> None:
    groups = sum_by_keys(records, keys[:count])
    for counter in COUNTERS:
        assert sum(group[counter] for group in groups) == sum(row[counter] for row in records)


def test_usage_by_job_is_sorted_numerically() -> None:
    rows = [{"job": job} | dict.fromkeys(COUNTERS, 1) for job in (10001, 9001, 10001)]
    assert [(row["job"], row["attempts"]) for row in sum_by_keys(rows, ["job"])] == [(9001, 1), (10001, 2)]


def changed(fofoca: Callable[..., Any], agent: Any, name: str, *fields: str) -> Any:
    """Run `fofoca settings set`, and return the request body."""
    agent.prepare("PUT" if "--replace" in fields else "PATCH", f"/v1/settings/{name}", {})
    assert fofoca("settings", "set", name, *fields).code == 0
    return agent.requests[-1][2]


def test_settings_arguments_are_converted_to_api_fields(fofoca: Callable[..., Any], agent: Any) -> None:
    fields = ("constraints=gpu; rack in (a, b)", "time_limit_max=2h", "default=true")
    expected = {"constraints": ["gpu", "rack in (a, b)"], "time_limit_max_s": 7200, "default": True}
    assert changed(fofoca, agent, "partition/gpu", *fields) == expected
    fields = ("users=ana,ben", "cpu_max=1.5", "memory_max=2G", "shares=3")
    expected = {"users": ["ana", "ben"], "cpu_milli_max": 1500, "memory_bytes_max": 2 << 30, "shares": 3}
    assert changed(fofoca, agent, "account/p", *fields) == expected
    fields = ("mode=requeue", "run_min=5m", "patience_s=30", "times_max=2")
    expected = {"mode": "requeue", "run_min_s": 300, "patience_s": 30, "times_max": 2}
    assert changed(fofoca, agent, "preemption/default", *fields) == expected
    assert changed(fofoca, agent, "qos/high", "preempts=low,idle") == {"preempts": ["low", "idle"]}
    for wrong in (("settings", "set", "gpu", "a=1"), ("settings", "set", "user/ana", "shares")):
        assert fofoca(*wrong).code == 2


def test_settings_accept_api_field_names(fofoca: Callable[..., Any], agent: Any) -> None:
    assert changed(fofoca, agent, "user/a", "cpu_milli_max=2000", "memory_bytes_max=1G") == {
        "cpu_milli_max": 2000, "memory_bytes_max": 1 << 30,
    }  # fmt: skip
    assert changed(fofoca, agent, "user/a", "cpu_milli_max=1.5")["cpu_milli_max"] == 1500
    agent.prepare("PATCH", "/v1/settings/user/a", {})
    assert "For 2 cores, use resources_max=cpu=2" in fofoca("settings", "set", "user/a", "cpu_milli_max=2").err


def test_settings_set_keeps_unnamed_fields(fofoca: Callable[..., Any], agent: Any) -> None:
    existing = {"kind": "user", "name": "ana", "account": "physics", "shares": 3, "cpu_milli_max": 2000}
    agent.prepare("GET", "/v1/settings", [{**existing, "name": "ben", "shares": 9}, existing])
    assert changed(fofoca, agent, "user/ana", "cpu_max=4", "account=") == {"account": None, "cpu_milli_max": 4000}
    assert changed(fofoca, agent, "user/ana", "cpu_max=4", "--replace") == {"cpu_milli_max": 4000}


def test_settings_show_output_round_trips_through_set(fofoca: Callable[..., Any], agent: Any) -> None:
    fields = {"constraints": ["gpu", "rack in (a, b)"], "time_limit_max_s": 7200.0, "open": True, "users": []}
    partition = {"kind": "partition", "name": "gpu", **fields}
    user = {"kind": "user", "name": "*", "cpu_milli_max": 1500, "memory_bytes_max": 1 << 30, "tasks_max": 0}
    agent.prepare("GET", "/v1/settings", [partition, user, {"kind": "licence", "name": "matlab", "count": 5}])
    shown = [shlex.split(line) for line in fofoca("settings", "show").out.splitlines()[1:]]
    assert shown == [
        ["partition/gpu", "constraints=gpu;rack in (a, b)", "time_limit_max=2h", "open=true"],
        ["user/*", "cpu_max=1.5", "memory_max=1G"],
        ["licence/matlab", "count=5"],
    ]
    assert changed(fofoca, agent, *shown[0], "--replace") == {name: fields[name] for name in fields if fields[name]}


def test_reserve_sends_start_and_end(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("PUT", "/v1/settings/reservation/night", {})
    fofoca("reserve", "night", "--nodes", "n1,n2", "--user", "ana", "--start", "now+1h", "--for", "30m")
    body = agent.requests[-1][2]
    assert (body["nodes"], body["users"], body["accounts"]) == (["n1", "n2"], ["ana"], [])
    assert body["end_unix_s"] - body["start_unix_s"] == pytest.approx(1800)
    assert body["start_unix_s"] == pytest.approx(time.time() + 3600, abs=60)


def test_dry_run_reports_that_the_start_needs_preemption(fofoca: Callable[..., Any], agent: Any) -> None:
    forecast = {"places": {}, "start_in_s": 0, "waiting": 0, "summary": "", "reasons": [], "needs_preemption": True}
    agent.prepare("POST", "/v1/jobs?test_only=1", forecast)
    assert fofoca("submit", "--test-only", "--", "x").out.startswith("could start now if it can preempt")


def test_dry_run_of_schedule_differs_from_submission() -> None:
    status = {"name": "dry", "every": "day", "timezone": "UTC", "paused": False, "next_unix_s": 1, "doing": ""}
    assert summary(status).startswith("dry: every day")
    assert summary(status, dry_run=True).startswith("dry: would run every day")


def test_dry_run_prints_nodes_and_start_time(fofoca: Callable[..., Any], agent: Any) -> None:
    now = {"places": {"n2": 3}, "start_in_s": 0, "waiting": 0, "summary": "", "reasons": []}
    later = {"places": {}, "start_in_s": 90, "waiting": 2, "summary": "cpu is short", "reasons": []}
    agent.prepare("POST", "/v1/jobs?test_only=1", now, later)
    assert fofoca("submit", "--test-only", "--", "x").out == "would start now on n2 (3)\n"
    expected = "would start in 90s at the earliest\n  2 jobs are ahead in the queue\n  cpu is short\n"
    assert fofoca("submit", "--test-only", "--", "x").out == expected


def test_submit_sends_account_partition_licences_and_extras(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("POST", "/v1/jobs", {"id": 1, "home": "n1"})
    fofoca("submit", "--account", "p", "--partition", "gpu", "--reservation", "night", "--nice", "5",
           "--licence", "matlab:2", "--licence", "maple", "--extra", "gpu:2", "--", "x")  # fmt: skip
    body = agent.requests[-1][2]
    assert body["queueing"] == {
        "nice": 5, "account": "p", "partition": "gpu", "reservation": "night", "licences": {"matlab": 2, "maple": 1},
    }  # fmt: skip
    assert body["extra"] == {"gpu": 2}
    assert fofoca("submit", "--licence", "a:b", "--", "x").code == 2


@pytest.mark.parametrize("invalid", ['"kind": "nonsense"', '"kind": "partition", "constraints": 5'])
def test_settings_load_changes_nothing_if_an_entry_is_invalid(invalid, agent, fofoca, tmp_path):
    path = tmp_path / "settings.json"
    path.write_text(f'[{{"kind": "user", "name": "ana"}}, {{"name": "gpu", {invalid}}}]')
    assert fofoca("settings", "load", str(path)).code == 2
    assert agent.requests == []


def test_settings_load_sets_each_entry(agent, fofoca, tmp_path):
    path = tmp_path / "settings.json"
    path.write_text('[{"kind": "partition", "name": "gpu", "constraints": ["gpu"]}, {"kind": "user", "name": "ana"}]')
    agent.prepare("PATCH", "/v1/settings", [])
    assert fofoca("settings", "load", str(path)).code == 0
    ((_, _, body),) = agent.requests
    assert body["changes"] == [
        {"kind": "user", "name": "ana", "fields": {}, "replace": True},
        {"kind": "partition", "name": "gpu", "fields": {"constraints": ["gpu"]}, "replace": True},
    ]
    path.write_text('{"kind": "user"}')
    refused = fofoca("settings", "load", str(path))
    assert (refused.code, "a JSON list" in refused.err) == (2, True)
