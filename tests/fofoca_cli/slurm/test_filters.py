"""Every job filter option that squeue, sacct and scancel accept takes effect."""

import pytest

from fofoca_cli.slurm.agent_client import AgentClient, ClusterUnreachable
from fofoca_cli.slurm.commands import sacct, scancel, scontrol, seff, squeue
from fofoca_cli.slurm.options.option_parser import OptionError
from node.base.errors import ApiProblem

JOB_SPEC = {
    "cpu_milli": 4000,
    "memory_bytes": 1 << 30,
    "uid": 1,
    "gid": 0,
    "licences": {"matlab": 1},
    "account": "phys",
}


@pytest.fixture(autouse=True)
def ended(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Fake an agent that has one job with four cores on one node, and return the list that records its cancellation
    requests.
    """
    job = {"id": 7, "name": "fit", "owner": "ana", "state": "running", "asked": JOB_SPEC, "home": "n1", "waits_for": ""}
    job |= {"submitted_unix_s": 1.0, "started_unix_s": 1.0, "listed": [], "why": ""}
    requests: list[str] = []
    for method in ("jobs", "with_colleagues"):
        monkeypatch.setattr(AgentClient, method, lambda self, **query: [job])
    monkeypatch.setattr(AgentClient, "request", lambda self, method, path, body=None: requests.append(path))
    monkeypatch.setattr(squeue, "current_user", lambda: "ana")
    return requests


@pytest.mark.parametrize(
    ("words", "matches"),
    [
        ("--qos=normal", True),
        ("--qos=long", False),
        ("--notme", False),
        ("--licenses=matlab:2", True),
        ("--licenses=ansys", False),
        ("--account=bio", False),
    ],
)
def test_squeue_applies_filter(words: str, matches: bool, capsys: pytest.CaptureFixture[str]) -> None:
    assert squeue.main(["-h", "-o", "%i", words]) == 0
    assert capsys.readouterr().out == "7\n" * matches


def test_squeue_only_job_state_prints_only_states(capsys: pytest.CaptureFixture[str]) -> None:
    assert squeue.main(["-h", "--only-job-state", "-j", "7"]) == 0
    assert capsys.readouterr().out.split() == ["7", "RUNNING"]


@pytest.mark.parametrize(
    ("words", "matches"),
    [
        ("--qos=long", False),
        ("--ncpus=2-4", True),
        ("--ncpus=5", False),
        ("--nnodes=2-8", False),
        ("--group=root", True),
        ("--gid=77", False),
        ("--reason=None", True),
        ("--reason=Priority", False),
        ("--constraints=ib", False),
        ("--timelimit-min=5", False),
    ],
)
def test_sacct_applies_filter(words: str, matches: bool, capsys: pytest.CaptureFixture[str]) -> None:
    assert sacct.main(["-Xna", "-o", "jobid%-1", words]) == 0
    assert capsys.readouterr().out.split() == ["7"] * matches


def test_scancel_spares_jobs_excluded_by_filter(ended: list[str]) -> None:
    for words in (["--qos=long"], ["--user=root"], ["--state=PENDING"]):
        assert scancel.main([*words, "--account=phys"]) == 0
    assert ended == []
    assert scancel.main(["--qos=normal", "--user=ana"]) == 0
    assert ended == ["/v1/jobs/7"]


def test_filter_that_excludes_all_named_elements_cancels_nothing(
    ended: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    array = {"id": 7, "name": "fit", "owner": "ana", "state": "running", "asked": {**JOB_SPEC, "array": "0-9"}}
    array["untried"] = {"waiting": "2-6"}
    listed = [{"index": 8, "state": "running", "node": "n1", "attempt": 1, "started_unix_s": 1.0, "job_id": 2001}]
    monkeypatch.setattr(AgentClient, "jobs", lambda self, **query: [array | {"listed": listed}])
    assert scancel.main(["--state=PENDING", "7_8"]) == scancel.main(["--state=PENDING", "2001"]) == 0
    assert scancel.main(["--name=", "--partition=", "7"]) == 0
    assert ended == []
    assert scancel.main(["--state=PENDING", "7_[5-8]"]) == scancel.main(["--state=RUNNING", "2001"]) == 0
    assert ended == ["/v1/jobs/7.5-6", "/v1/jobs/7.8"]


@pytest.mark.parametrize(("waits_for", "request_count"), [("", 3), ("resources", 1)])
def test_signal_is_retried_for_starting_job(
    waits_for: str, request_count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    errors = [ApiProblem(409, {"title": "nothing runs"})] * 2
    paths: list[str] = []

    def fake_request(_: AgentClient, method: str, path: str, body: object = None) -> None:
        paths.append(path)
        if errors:
            raise errors.pop()

    monkeypatch.setattr(AgentClient, "request", fake_request)
    monkeypatch.setattr(
        AgentClient,
        "jobs",
        lambda self, **query: [{"id": 7, "state": "pending", "asked": {}, "waits_for": waits_for}],
    )
    monkeypatch.setattr(scancel, "POLL_S", 0.0)
    assert scancel.main(["--signal=USR1", "7"]) == 0
    assert paths == ["/v1/jobs/7/signal"] * request_count


def test_seff_reports_unknown_job(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr(AgentClient, "jobs", lambda self, **query: [])
    assert seff.main(["8"]) == 1
    assert capsys.readouterr().err == "Job not found: 8\n"


def test_suspending_array_freezes_all_running_elements(monkeypatch: pytest.MonkeyPatch) -> None:
    states = ("running", "running", "pending")
    listed = [{"index": index, "state": state, "job_id": 2001 + 1000 * index} for index, state in enumerate(states)]
    paths: list[str] = []
    monkeypatch.setattr(AgentClient, "jobs", lambda self, **query: [{"id": 1001, "asked": {}, "listed": listed}])
    monkeypatch.setattr(AgentClient, "request", lambda self, method, path, body=None: paths.append(path))
    for words, tasks in (("1001", [0, 1]), ("1001_1", [1]), ("2001", [0]), ("3001", [1])):
        paths.clear()
        assert scontrol.main(["suspend", words]) == 0
        assert paths == [f"/v1/jobs/1001/suspend?task={index}" for index in tasks]


def test_sacct_state_filter_finds_cancelled_elements_of_unfinished_array(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    array = {"id": 7, "name": "fit", "owner": "ana", "state": "pending", "asked": {**JOB_SPEC, "array": "0-9"}}
    summary = array | {"submitted_unix_s": 1.0, "listed": [], "untried": {"waiting": "0-8", "cancelled": "9"}}
    monkeypatch.setattr(AgentClient, "jobs", lambda self, **query: [summary])
    assert sacct.main(["-aXnP", "-o", "jobid", "-s", "CA", "-S", "2020-01-01", "-E", "now"]) == 0
    assert capsys.readouterr().out == "7_[9]\n"


def test_sacct_truncates_a_job_to_the_interval(capsys: pytest.CaptureFixture[str]) -> None:
    AgentClient().jobs()[0]["listed"] = [{"index": 0, "attempt": 1, "node": "n1", "state": "running"}]
    for start, end in (("2020-01-01", "2020-01-02"), ("2020-01-02", "2020-01-02T00:00:10")):
        assert sacct.main(["-XnaPT", "-S", start, "-E", end, "-o", "start,end,elapsedraw,cputimeraw"]) == 0
    assert capsys.readouterr().out.split() == [
        "2020-01-01T00:00:00|2020-01-02T00:00:00|86400|345600",
        "2020-01-02T00:00:00|2020-01-02T00:00:10|10|40",
    ]


def test_setting_an_unreachable_node_down_reports_what_remains(monkeypatch):
    def refuse(*_):
        raise ClusterUnreachable("Node n3 is unreachable.")

    monkeypatch.setattr(AgentClient, "request", refuse)
    with pytest.raises(OptionError, match=r"after SlurmdTimeout.*fofoca node rm n3"):
        scontrol.main(["update", "NodeName=n3", "State=DOWN"])
