"""Each word of sacctmgr has Slurm's meaning or is refused, and limits are reported with Slurm's reasons."""

import json
from typing import Any

import pytest

from fofoca.errors import ApiProblem
from fofoca_cli.slurm.agent_client import AgentClient
from fofoca_cli.slurm.commands import sacctmgr, sprio
from fofoca_cli.slurm.limit_reasons import limit_reason, refusal_reason
from fofoca_cli.slurm.limit_words import UNSUPPORTED, WORDS, Word
from fofoca_cli.slurm.options.option_parser import OptionError
from node.api.cluster.settings import document, setting
from node.api.framework.problems import from_error
from scheduler.model.errors import LimitExceeded
from scheduler.model.settings import AnySetting
from scheduler.settings.associations import check_references
from scheduler.settings.store import ClusterSettings

VALUES = {
    "seconds": "00:02:00",
    "tres": "cpu=2,gres/gpu:a100=1,mem=2G",
    "mem": "2G",
    "time": "01:30:00",
    "qos": "short",
    "flags": "NoDecay",
}
TEXTS = {"default_qos": "short", "parent": "top"}
TARGETS = {"account": "account lab", "association": "user ana", "qos": "qos short"}


@pytest.fixture(autouse=True)
def store(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> ClusterSettings:
    """Serve the settings endpoints from a real store, with a QOS, two accounts and a user."""
    monkeypatch.setattr("sys.argv", ["sacctmgr"])
    settings = ClusterSettings()

    def request(_: AgentClient, method: str, path: str, body: Any = None) -> Any:
        if method == "GET":
            entries = [document(entry.name, entry.value) for entry in settings.entries() if entry.value is not None]
            return entries if path.startswith("/v1/settings") else []
        if path == "/v1/settings":
            for change in body["changes"]:
                single = "PUT" if change["fields"] is None or change.get("replace") else "PATCH"
                request(_, single, f"{path}/{change['kind']}/{change['name']}", change["fields"])
            return []
        name = path.removeprefix("/v1/settings/")
        if method == "PATCH":
            stored = settings.entry(name)
            old = document(name, stored.value) if stored and stored.value else {}
            merged = old | body | {"kind": None, "name": None}
            body = {field: content for field, content in merged.items() if content is not None}
        value: AnySetting | None = None if body is None else setting(name.partition("/")[0], body)
        entry = settings.new_entry(name, value, 1, 1.0)
        check_references(settings, name, value)
        return settings.merge([entry], 1.0)

    monkeypatch.setattr(AgentClient, "request", request)
    for command in ("add qos Short", "add account top,LAB", "add user ana account=lab"):
        assert run(command) == 0
    capsys.readouterr()
    return settings


def run(command: str) -> int:
    return sacctmgr.main(["-Q", *command.split()])


def show(capsys: pytest.CaptureFixture[str], words: str) -> list[str]:
    assert run(f"-nP show {words}") == 0
    return capsys.readouterr().out.splitlines()


@pytest.mark.parametrize(
    ("word", "kind"),
    [(word, kind) for word in WORDS for kind in word.kinds],
    ids=lambda parameter: getattr(parameter, "name", parameter),
)
def test_every_word_is_stored_and_shown(
    word: Word, kind: str, store: ClusterSettings, capsys: pytest.CaptureFixture[str]
) -> None:
    value = TEXTS.get(word.field) or VALUES.get(word.syntax, "0" if word.syntax == "reset" else "3")
    before = {entry.name: entry.value for entry in store.entries()}
    for name in word.names.split():
        assert run(f"modify {TARGETS[kind]} set {name}={value}") == 0
        shown = show(capsys, f"{TARGETS[kind]} {'withassoc' * (kind == 'association')} format={name}")
        assert [cell.removesuffix(".000000") for cell in shown] == ["" if word.syntax == "reset" else value]
    assert {entry.name: entry.value for entry in store.entries()} != before


@pytest.mark.parametrize("name", [*UNSUPPORTED, "Bogus", "Max"])
def test_other_words_are_refused_without_any_change(name: str, store: ClusterSettings) -> None:
    before = store.digest
    with pytest.raises(OptionError, match="Unknown option"):
        run(f"modify user ana set MaxJobs=1 {name}=1")
    assert store.digest == before


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("add account a/b", "Invalid account name"),
        ("add user ben", "Need name of account"),
        ("add user ben account=missing", "doesn't exist"),
        ("modify account lab MaxJobs=1", "Unknown condition"),
        ("modify account lab set GrpTRES=energy=1", "Use cpu, mem"),
        ("modify qos short set Flags=NoReserve", "Only DenyOnLimit"),
        ("delete account lab", "default account of ana"),
        ("--readonly add account x", "readonly"),
        ("show account bogus=1", "Unknown condition"),
    ],
)
def test_mistake_is_refused(command: str, message: str) -> None:
    with pytest.raises(OptionError, match=message):
        run(command)


def test_limits_are_inherited_and_can_differ_by_account(capsys: pytest.CaptureFixture[str]) -> None:
    for command in (
        "modify account top set MaxJobs=4",
        "modify account lab set parent=top",
        "add user ana account=top",
        "modify user ana where account=top set MaxJobs=1 qos+=short",
    ):
        assert run(command) == 0
    assert show(capsys, "assoc user=ana format=account,maxjobs,qos") == ["top|1|normal,short", "lab|4|normal"]
    assert (run("delete qos short"), run("delete user ana account=top")) == (0, 0)
    assert show(capsys, "assoc user=ana format=account") == ["lab"]
    assert (run("add account lab"), run("modify account missing set MaxJobs=1")) == (1, 1)


def test_deleting_a_qos_reports_its_associations_as_modified(capsys: pytest.CaptureFixture[str]) -> None:
    assert (run("add qos extra"), run("modify user ana set qos+=extra")) == (0, 0)
    capsys.readouterr()
    assert sacctmgr.main(["-i", "delete", "qos", "extra"]) == 0
    assert capsys.readouterr().out.splitlines() == [" Modify association lab:ana", " Delete qos extra"]


@pytest.mark.parametrize(
    ("limit", "reason"),
    [
        ("account/lab cpu", "AssocGrpCpuLimit"),
        ("user/ana memory", "AssocGrpMemLimit"),
        ("account/lab gpu/a100", "AssocGrpGRES"),
        ("account/lab cpu-minutes", "AssocGrpCPUMinutesLimit"),
        ("association/lab:ana user-jobs", "AssocMaxJobsLimit"),
        ("qos/long:ana gpu", "QOSMaxGRESPerUser"),
        ("qos/short job-time", "QOSMaxWallDurationPerJobLimit"),
    ],
)
def test_limit_has_slurm_reason(limit: str, reason: str) -> None:
    assert limit_reason(tuple(limit.split())) == reason


def test_sprio_orders_jobs_like_the_queue(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    class Line:
        state = "PENDING"
        reason = "Priority"
        partition = "all"
        qos = "normal"

        def __init__(self, job: dict[str, Any]) -> None:
            self.job = job
            self.id = str(job["id"])
            self.asked = {}

    queue = [{"job": 2, "waiting_s": 26, "share_s": 80_000}, {"job": 1, "waiting_s": 49, "share_s": 100}]
    monkeypatch.setattr(AgentClient, "get", lambda _, path, **__: {"jobs": queue} if path == "/v1/queue" else [])
    monkeypatch.setattr(
        AgentClient, "jobs", lambda *_, **__: [{"id": job_id, "submitted_unix_s": 0} for job_id in (1, 2)]
    )
    monkeypatch.setattr(sprio, "lines", lambda job: [Line(job)])
    assert sprio.main(["-h", "-o", "%i %Y %A %F"]) == 0
    assert capsys.readouterr().out.splitlines() == ["2 80026 26 80000", "1 149 49 100"]


def test_adding_a_resource_names_the_licence_setting() -> None:
    with pytest.raises(OptionError, match="fofoca settings set licence/NAME"):
        run("add resource name=matlab count=2 type=license")


@pytest.mark.parametrize(
    ("command", "unknown"),
    [
        ("modify account lab set GrpTRES=cpu=4,gres/gpus=2", ["gres/gpus"]),
        ("modify user ana set GrpTRESMins=gres/gpu:h100=60 MaxTRES=gres/gpu:h100=1", ["gres/gpu:h100"]),
        ("add qos long,wide MaxTRESPerUser=gres/fpga=0,gres/tpu=1", ["gres/fpga", "gres/tpu"]),
        ("modify account lab set GrpTRES=gres/gpu=2,gres/gpu:a100=1,billing=5", []),
        ("modify account lab set GrpTRES=gres/gpus=-1 Description=gres/none=1", []),
    ],
)
def test_limit_on_a_gres_that_no_node_has_prints_a_warning(
    command: str, unknown: list[str], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    nodes = [{"allocatable": {}}, {"allocatable": {"extra": {"gpu": 2, "gpu/a100": 2}}}]
    monkeypatch.setattr(AgentClient, "list_nodes", lambda _: nodes)
    assert run(command) == 0
    assert capsys.readouterr().err.splitlines() == [
        f"sacctmgr: warning: No node has {gres}, so its limit has no effect until a node offers it. "
        f"The nodes have gres/gpu, gres/gpu:a100. To remove the limit, set {gres}=-1."
        for gres in unknown
    ]


def test_concurrent_commands_keep_each_others_fields(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    before = AgentClient().get("/v1/settings")
    with monkeypatch.context() as patch:
        patch.setattr(AgentClient, "get", lambda self, path: before)
        assert run("modify account lab set GrpJobs=3") == 0
        assert run("modify account lab set Fairshare=7") == 0
    assert show(capsys, "account lab format=GrpJobs,Fairshare") == ["3|7"]


def test_refusal_identifies_its_limit_whatever_the_message_says() -> None:
    response = from_error(LimitExceeded("Other words.", limit=("qos/short", "job-time")))
    problem = ApiProblem(response.status_code, json.loads(response.body))
    assert refusal_reason(problem) == "QOSMaxWallDurationPerJobLimit"
