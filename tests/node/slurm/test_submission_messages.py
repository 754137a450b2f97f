"""What Slurm's commands say of a submission, in the words that tools read."""

from __future__ import annotations

from typing import Any

import pytest

from node.base.errors import ApiProblem
from node.slurm.commands import program
from node.slurm.commands.agent_client import Agent
from node.slurm.commands.submission import Ask, submit
from node.slurm.submission_messages import WOULD_WAIT, NotTaken, expected_start, hopeless, not_taken

SHORT = "it waits until the cluster changes: gpu is short on 3 of 3 nodes"


def node(**more: Any) -> dict[str, Any]:
    return {"name": "n1", "state": "alive", "accepting": True, "labels": {}, "allocatable": {}, **more}


def test_a_refusal_ends_with_slurms_sentence_and_begins_with_what_is_wrong() -> None:
    problem = ApiProblem(400, {"detail": "'x' is not valid", "field": "queueing.partition"})
    assert str(not_taken(problem)).splitlines() == [
        "'x' is not valid",
        "Batch job submission failed: Invalid partition name specified",
    ]
    assert str(not_taken(ApiProblem(503, {"detail": "no leader"}))) == "Batch job submission failed: no leader"


def test_a_job_that_no_node_could_run_is_refused_unless_one_that_is_away_might() -> None:
    assert hopeless([SHORT], [node()]).endswith("Requested node configuration is not available")
    assert hopeless([SHORT], [node(), node(state="failed")]) == ""
    assert hopeless([SHORT], [node(), node(accepting=False)]) == ""


def test_a_type_that_no_node_has_is_told_apart_from_a_thing_that_none_has() -> None:
    nodes = [node(allocatable={"extra": {"gpu": 2, "gpu/a100": 2}})]
    for extra, sentence in (({"gpu": 1, "gpu/v100": 1}, "configuration is not available"), ({"fpga": 1}, "(gres)")):
        assert sentence in hopeless([SHORT], nodes, body={"extra": extra})


def test_what_a_warning_means_is_its_codes_to_say() -> None:
    """However it is worded; agents of earlier releases send none."""
    for code, sentence in (("never-met", "Job dependency problem"), ("no-such-node", "configuration is not available")):
        assert hopeless(["it is: so"], [node()], codes=[code]).endswith(sentence)
    assert hopeless([SHORT], [node()], codes=["beyond-limit"]) == ""


def test_a_dependency_that_can_never_be_met_is_refused_and_one_that_is_met_is_not() -> None:
    gone = "afterok:7001: there is no such job (any more), so it can never be met"
    assert hopeless([gone], [node()]).endswith("Job dependency problem")
    assert hopeless(["afterany:7001: there is no such job (any more), so it is not waited for"], [node()]) == ""


def test_a_forecast_says_when_and_where_a_job_would_start() -> None:
    body = {"cpu_milli": 2000, "gang": {"nodes": 2}}
    said = expected_start(body, {"places": ["n1", "n2"], "start_in_s": 0, "summary": ""})
    assert said.startswith("Job 0 to start at 20")
    assert said.endswith(" using 4 processors on nodes n[1-2] in partition all ")
    with pytest.raises(NotTaken, match="allocation failure: too few"):
        expected_start(body, {"places": [], "start_in_s": None, "summary": "too few"})


def test_a_node_that_comes_back_while_it_is_asked_for_makes_no_job_hopeless() -> None:
    """What waits for a node, and finds all there when it looks, is asked for again."""
    told = {"type": WOULD_WAIT, "warnings": [SHORT]}

    def ask(refusals: int, nodes: list[dict[str, Any]], asked: list[str]) -> Ask:
        def answer(method: str, path: str, _: object) -> Any:
            asked.append(f"{method} {path}")
            if method == "GET":
                return nodes
            if path.endswith("strict=1") and sum(each.endswith("strict=1") for each in asked) <= refusals:
                raise ApiProblem(409, told)
            return {"id": 1001}

        return answer

    strict, plain, look = "POST /v1/jobs?strict=1", "POST /v1/jobs", "GET /v1/nodes"
    for refusals, nodes, expected in (
        (0, [], [strict]),
        (1, [node()], [strict, look, strict]),
        (1, [node(), node(state="failed")], [strict, look, plain]),
    ):
        asked: list[str] = []
        assert submit(ask(refusals, nodes, asked), {}, "failed") == 1001
        assert asked == expected
    with pytest.raises(NotTaken, match="gpu is short on 3 of 3 nodes\nfailed: Requested node configuration is not"):
        submit(ask(2, [node()], []), {}, "failed")


def test_tasks_that_the_cluster_has_too_few_nodes_for_are_told_as_they_were_asked_for(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    nodes = [node(allocatable={"cpu_milli": 2000, "extra": {}})] * 2

    def refused(_: Agent, method: str, path: str, body: Any = None) -> Any:
        if method == "GET":
            return nodes
        short = "it waits until the cluster changes: cpu is short on 2 of 2 nodes (asks 2 cores, at best 0 cores free)"
        raise ApiProblem(409, {"type": WOULD_WAIT, "warnings": [short], "warning_codes": ["no-such-node"]})

    monkeypatch.setattr(Agent, "ask", refused)
    assert program.run("sbatch", ["-n", "40", "--wrap", "true"]) == 1
    assert capsys.readouterr().err.splitlines()[-2:] == [
        "sbatch: error: 40 tasks need 20 nodes of 2 cores, and there are 2",
        "sbatch: error: Batch job submission failed: Requested node configuration is not available",
    ]
