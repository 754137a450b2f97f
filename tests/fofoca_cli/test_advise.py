"""Tests for `fofoca job advise`: its text and JSON output, and `--apply`."""

import json
from collections.abc import Callable
from typing import Any

from fofoca.transport.agents import ApiResponse

MIB = 1 << 20
ROW = {
    "job": 3001, "name": "api", "owner": "ana", "kind": "service", "service": "api", "tasks": 3, "known_s": 7200.0,
    "cpu_milli": 2000, "memory_bytes": 4096 * MIB, "memory_limit_bytes": 4096 * MIB, "needs_cpu_milli": 290,
    "needs_memory_bytes": 900 * MIB, "ask_cpu_milli": 350, "ask_memory_bytes": 1088 * MIB,
}  # fmt: skip
PATH = "/v1/services/api?owner=ana"


def test_advice_is_printed_and_apply_keeps_json_output_clean(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("GET", "/v1/advice", [ROW])
    agent.prepare("PATCH", PATH, {})
    output = fofoca("advise").out
    assert (
        "3001 api (3 tasks): requests 2 cores and 4G, needs 0.29 cores and 900M; recommended: 0.35 cores and 1.062G"
        in output
    )
    assert "Total: 4.95 cores" in output
    done = fofoca("advise", "--apply", "--json")
    assert (json.loads(done.out), done.err) == ([ROW], "api: updated\n")
    ((_, _, body),) = [request for request in agent.requests if request[0] == "PATCH"]
    assert (body["cpu_milli"], body["limit"]) == (350, {"memory_bytes": 4096 * MIB})


def test_summary_separates_freed_from_additional_resources(fofoca: Callable[..., Any], agent: Any) -> None:
    hungry = {**ROW, "cpu_milli": 100, "ask_cpu_milli": 1200, "ask_memory_bytes": 4096 * MIB, "tasks": 1}
    agent.prepare("GET", "/v1/advice", [ROW, hungry])
    last = fofoca("advise").out.splitlines()[-1]
    assert last == "Total: 4.95 cores and 8.812G would be freed; 1.1 cores more would be requested"


def test_empty_advice_is_explained(fofoca: Callable[..., Any], agent: Any) -> None:
    young = {**ROW, "ask_cpu_milli": None, "ask_memory_bytes": None}
    agent.prepare("GET", "/v1/advice", ApiResponse(200, {"x-fofoca-missing": "n3"}, b"[]"), [young])
    done = fofoca("advise")
    assert done.out == "No recommendations: no running job has been measured yet. For a finished job, add its ID.\n"
    assert "No response from n3" in done.err
    assert fofoca("advise").out == "No recommendations: 1 of 1 jobs have run for less than an hour\n"


def test_service_with_an_instance_on_a_missing_node_is_not_resized(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("GET", "/v1/advice", ApiResponse(200, {"x-fofoca-missing": "n3"}, json.dumps([ROW]).encode()))
    agent.prepare("GET", "/v1/services/api", {"instances": [{"node": "n1"}, {"node": "n3"}]})
    assert "api was not updated: its usage on n3 is unknown" in fofoca("advise", "--apply").err
    assert {method for method, _, _ in agent.requests} == {"GET"}
