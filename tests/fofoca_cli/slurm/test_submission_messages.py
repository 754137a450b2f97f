"""Test the messages that Slurm's commands print about a submission, in the wording that tools parse."""

from typing import Any

import pytest

from fofoca_cli.slurm.agent_client import AgentClient
from fofoca_cli.slurm.commands import program
from fofoca_cli.slurm.commands.submission import dry_run, submit
from fofoca_cli.slurm.options.submission_messages import (
    WOULD_WAIT,
    SubmissionRejected,
    expected_start,
    rejection_for,
    unschedulable_rejection,
)
from fofoca_cli.slurm.site_settings import Site
from node.base.errors import ApiProblem, InvalidValue

INSUFFICIENT_GPU = "the job waits until the cluster changes: gpu is short on 3 of 3 nodes"


def node(**more: Any) -> dict[str, Any]:
    return {"name": "n1", "state": "alive", "accepting": True, "labels": {}, "allocatable": {}, **more}


def test_rejection_starts_with_cause_and_ends_with_slurms_message() -> None:
    problem = ApiProblem(400, {"detail": "'x' is not valid", "field": "queueing.partition"})
    assert str(rejection_for(problem)).splitlines() == [
        "'x' is not valid",
        "Batch job submission failed: Invalid partition name specified",
    ]
    assert str(rejection_for(ApiProblem(503, {"detail": "no leader"}))) == "Batch job submission failed: no leader"
    too_large = ApiProblem(409, {"detail": "too many nodes", "code": "limit-exceeded"})
    assert str(rejection_for(too_large)).startswith("too many nodes\nBatch job submission failed: Job violates")


def unschedulable_message(*arguments, **options) -> str:
    return str(unschedulable_rejection(*arguments, **options) or "")


def test_missing_licence_is_recognized_by_its_subject() -> None:
    for text, subjects, is_rejected in (
        ("too many", ["licence/matlab"], True),
        ("but the cluster has", ["user/ana"], False),
    ):
        message = unschedulable_message([text], [node()], codes=["beyond-limit"], subjects=subjects)
        assert message.endswith("Invalid license specification") == is_rejected


def test_unschedulable_job_is_rejected_unless_unavailable_node_might_run_it() -> None:
    assert unschedulable_message([INSUFFICIENT_GPU], [node()], codes=["no-such-node"]).endswith(
        "Requested node configuration is not available"
    )
    assert unschedulable_message([INSUFFICIENT_GPU], [node(), node(state="failed")], codes=["no-such-node"]) == ""
    assert unschedulable_message([INSUFFICIENT_GPU], [node(), node(accepting=False)], codes=["no-such-node"]) == ""


def test_unknown_gres_type_is_distinguished_from_unknown_gres() -> None:
    nodes = [node(allocatable={"extra": {"gpu": 2, "gpu/a100": 2}})]
    for extra, sentence in (({"gpu": 1, "gpu/v100": 1}, "configuration is not available"), ({"fpga": 1}, "(gres)")):
        assert sentence in unschedulable_message(
            [INSUFFICIENT_GPU], nodes, codes=["no-such-node"], body={"extra": extra}
        )


def test_submission_warning_is_interpreted_by_its_code_and_not_its_text() -> None:
    for code, sentence in (("never-met", "Job dependency problem"), ("no-such-node", "configuration is not available")):
        assert unschedulable_message(["it is: so"], [node()], codes=[code]).endswith(sentence)
    assert unschedulable_message([INSUFFICIENT_GPU], [node()], codes=["beyond-limit"]) == ""


def test_unsatisfiable_dependency_is_rejected_and_satisfied_one_is_not() -> None:
    gone = "afterok:7001: there is no such job (any more), so it can never be met"
    assert unschedulable_message([gone], [node()], codes=["never-met"]).endswith("Job dependency problem")
    assert (
        unschedulable_message(
            ["afterany:7001: there is no such job (any more), so it is not waited for"], [node()], codes=[""]
        )
        == ""
    )


def test_forecast_shows_start_time_and_nodes() -> None:
    body = {"cpu_milli": 2000, "gang": {"nodes": 2}}
    message = expected_start(body, {"places": ["n1", "n2"], "start_in_s": 0, "summary": "", "cpu_milli": 4000})
    assert message.startswith("Job 0 to start at 20")
    assert message.endswith(" using 4 processors on nodes n[1-2] in partition all ")
    later = expected_start(body, {"places": {}, "expected_nodes": ["n2", "n3"], "start_in_s": 60, "summary": ""})
    assert later.endswith(" on nodes n[2-3] in partition all ")
    with pytest.raises(SubmissionRejected, match="allocation failure: too few"):
        expected_start(body, {"places": [], "start_in_s": None, "summary": "too few"})


def test_node_that_returns_during_submission_does_not_cause_rejection() -> None:
    """If a job would wait for a node but all nodes then turn out to be available, the submission is retried."""
    problem = {"type": WOULD_WAIT, "warnings": [INSUFFICIENT_GPU], "warning_codes": ["no-such-node"]}

    def fake_api(refusals: int, nodes: list[dict[str, Any]], requests: list[str]) -> Site:
        def respond(method: str, path: str, _: object) -> Any:
            requests.append(f"{method} {path}")
            if method == "GET":
                return nodes
            if path.endswith("strict=1") and sum(request.endswith("strict=1") for request in requests) <= refusals:
                raise ApiProblem(409, problem)
            return {"id": 1001}

        return Site(respond)

    strict = "POST /v1/jobs?strict=1"
    plain = "POST /v1/jobs"
    list_nodes = "GET /v1/nodes"
    for refusals, nodes, expected in (
        (0, [], [strict]),
        (1, [node()], [strict, list_nodes, strict]),
        (1, [node(), node(state="failed")], [strict, list_nodes, plain]),
    ):
        requests: list[str] = []
        assert submit(fake_api(refusals, nodes, requests), {}, "failed") == 1001
        assert requests == expected
    with pytest.raises(
        SubmissionRejected, match="gpu is short on 3 of 3 nodes\nfailed: Requested node configuration is not"
    ):
        submit(fake_api(2, [node()], []), {}, "failed")


@pytest.mark.parametrize(
    ("field", "value", "start"),
    [
        ("queueing.licences", "matlab", "--licenses: 'matlab' is"),
        ("time_limit_s", 7200.0, "--time: 2:00:00 is"),
        ("memory_bytes", 3 << 30, "Batch job submission failed: --mem: 3G is"),
    ],
)
def test_rejection_names_slurms_option(field: str, value: object, start: str) -> None:
    document = {"detail": str(InvalidValue(field, value, "Use another.")), "field": field, "value": value}
    assert str(rejection_for(ApiProblem(400, document))).startswith(start)


@pytest.mark.parametrize(
    ("constraints", "cause"),
    [
        ([], "the job requests 8 cores, and the largest node has 2"),
        (["node in (n1, n7)"], "--nodelist: there is no node n7"),
        (["node not in (n1)"], "--exclude excludes all nodes"),
    ],
)
def test_rejection_states_lasting_cause(constraints: list[str], cause: str) -> None:
    def respond(method: str, path: str, _: object) -> Any:
        if path.endswith("strict=1"):
            raise ApiProblem(
                409, {"type": WOULD_WAIT, "warnings": [INSUFFICIENT_GPU], "warning_codes": ["no-such-node"]}
            )
        forecast = {"unschedulable": "the job requests 8 cores, and the largest node has 2", "reasons": []}
        return [node()] if method == "GET" else forecast

    with pytest.raises(SubmissionRejected, match=f"^{cause}\nfailed: "):
        submit(Site(respond), {"constraints": constraints}, "failed")


def test_dry_run_names_default_partition() -> None:
    assert dry_run(Site(lambda *_: {"places": {"n1": 1}, "partition": "short"}), {}).endswith(" in partition short ")


def test_exceeded_quota_is_printed_as_warning(capsys: pytest.CaptureFixture[str]) -> None:
    assert (
        submit(Site(lambda *_: {"id": 1, "warnings": ["too many"], "warning_codes": ["beyond-limit"]}), {}, "failed")
        == 1
    )
    assert ": warning: too many. The job will stay pending until you reduce the request or " in capsys.readouterr().err


def test_missing_feature_is_named_if_all_nodes_are_drained() -> None:
    def respond(method: str, path: str, _: object) -> Any:
        if method == "GET":
            return [node(accepting=False)]
        if path.endswith("test_only=1"):
            return {}
        raise ApiProblem(409, {"type": WOULD_WAIT, "warnings": ["1 node cordoned"], "warning_codes": ["no-such-node"]})

    with pytest.raises(SubmissionRejected, match="no node has the feature avx2\nfailed: Invalid feature"):
        submit(Site(respond), {"constraints": ["avx2"]}, "failed")


def test_partition_time_limit_is_shown_in_slurms_format() -> None:
    error = InvalidValue("time_limit_s", 18000.0, "Partition compute allows at most 7200 seconds.")
    document = {"detail": str(error), "field": "time_limit_s", "value": 18000.0}
    assert "allows at most 2:00:00." in str(rejection_for(ApiProblem(400, document)))


@pytest.mark.parametrize("kind", ["limit", "hold", "dependency"])
def test_dry_run_accepts_a_job_that_would_wait(kind: str) -> None:
    forecast = {"places": {}, "start_in_s": None, "summary": "the cause", "reasons": [{"kind": kind}]}
    assert expected_start({}, forecast) == "Job 0 would be accepted, but its start time is unknown: the cause"


def fake_cluster(
    monkeypatch: pytest.MonkeyPatch, nodes: list[dict[str, Any]], usable: list[dict[str, Any]]
) -> list[dict[str, Any]]:
    """Accept a strict submission only if it fits on the `usable` nodes. Return the list of accepted jobs."""
    accepted: list[dict[str, Any]] = []

    def respond(_: AgentClient, method: str, path: str, body: Any = None) -> Any:
        if method == "GET":
            return nodes
        if path.endswith("test_only=1"):
            return {}
        large_enough = sum(node["allocatable"]["cpu_milli"] >= body["cpu_milli"] for node in usable)
        if path.endswith("strict=1") and large_enough < body.get("gang", {"nodes": 1})["nodes"]:
            raise ApiProblem(409, {"type": WOULD_WAIT, "warnings": ["waits: cpu"], "warning_codes": ["no-such-node"]})
        accepted.append(body)
        return {"id": 1001}

    monkeypatch.setattr(AgentClient, "request", respond)
    return accepted


def test_options_of_later_components_take_effect_or_are_reported(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    nodes = [node(allocatable={"cpu_milli": 4000})] * 2
    accepted = fake_cluster(monkeypatch, nodes, nodes)
    assert program.run("sbatch", ["-t5", ":", "-t", "5:00", "-n2", "--nice=3", "--wrap", "hostname"]) == 0
    assert "hostname" in accepted[0]["script"]["text"]
    warnings = [line.split()[1] for line in capsys.readouterr().err.splitlines() if "first component" in line]
    assert warnings == ["--nice"]
    assert program.run("sbatch", ["--wrap", "true", "-t5", ":", "-t50"]) != 0
    assert "All components must use the same value (5)" in capsys.readouterr().err


@pytest.mark.parametrize(("option", "is_warned"), [("--image=busybox", False), ("--output=out", True)])
def test_only_job_that_writes_an_output_file_is_warned_about_its_directory(
    option: str, is_warned: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    nodes = [node(allocatable={"cpu_milli": 4000})]
    fake_cluster(monkeypatch, nodes, nodes)
    assert program.run("sbatch", [option, "--chdir=/no/work", "--wrap", "true"]) == 0
    assert ("the job will fail" in capsys.readouterr().err) == is_warned
