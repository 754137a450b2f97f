"""Tests for `fofoca job advise`: its text and JSON output, and `--apply`."""

import json
from collections.abc import Callable
from typing import Any

import pytest

from fofoca.transport.agents import ApiResponse
from node.agent.notify.advice import gpu_advice
from scheduler.model.gpu_usage import GpuUsage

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


def test_running_job_gets_gpu_advice_after_an_hour(fofoca: Callable[..., Any], agent: Any) -> None:
    gpu = {"gpus": 6, "utilization": 0.1}
    row = {**ROW, "ask_cpu_milli": 2000, "ask_memory_bytes": 4096 * MIB, "gpu": gpu, "gpus": 2, "gpu_part_bytes": 0}
    agent.prepare("GET", "/v1/advice", [row, {**row, "ask_cpu_milli": None}])
    (line,) = fofoca("advise").out.splitlines()
    assert line.startswith("3001 api: requested 2 GPUs but kept them 10% busy")


@pytest.mark.parametrize(
    ("gpus", "part_gib", "utilization", "peak_gib", "expected"),
    [
        (1, 0, 0.2, 8, "--gpu-memory 10G instead"),
        (1, 0, 0.2, 0.1, "--gpu-memory 1G instead"),
        (1, 0, 0.5, 8, ""),
        (1, 0, 0.2, 33, ""),
        (1, 0, None, 8, ""),
        (1, 0, 0.2, None, ""),
        (1, 0, 0, 0, "did not use its GPUs"),
        (0, 0, 0, 0, ""),
        (2, 0, 0.9, 8, ""),
        (0, 16, 0.9, 8, ""),
        (0, 17, 0.9, 8, "--gpu-memory 10G would be enough"),
    ],
)
def test_gpu_advice_needs_a_large_and_proven_gain(gpus, part_gib, utilization, peak_gib, expected):
    usage = GpuUsage(1, utilization, peak_gib and int(peak_gib * 2**30), size_bytes=80 << 30)
    assert [expected in line for line in gpu_advice(usage, gpus, part_gib << 30)] == ([True] if expected else [])
