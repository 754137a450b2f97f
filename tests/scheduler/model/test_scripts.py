"""Tests for batch scripts and host users: validation, node requirements, output file names, and gangs that run a
script.
"""

import pytest

from scheduler.model.errors import InvalidSpec, Overloaded
from scheduler.model.events import GossipReceived, MemberUp
from scheduler.model.file_patterns import expand_file_pattern
from scheduler.model.gossip import encode_gossip
from scheduler.model.job import JobSpec, State
from scheduler.model.messages import Admit, Admitted, Ended, Reserved, Started, Stop
from scheduler.model.report import Report
from scheduler.model.resources import Resources
from scheduler.model.spec.gang import Gang
from scheduler.model.spec.script import TEXT_BYTES_MAX, Script
from scheduler.model.spec.user import HostUser
from scheduler.model.task import Result
from scheduler.model.validate import validate
from scheduler.placement.requirements import describe_missing, requirements
from tests.scheduler.home.harness import CAPACITY, Dispatcher

ANA = HostUser(name="ana", uid=1001, gid=1001, groups=(1001, 27), home="/home/ana")
TEXT = "#!/bin/sh\ntrue\n"
VALUES = {"j": "1001", "a": "7", "x": "fit", "N": "n1"}


def spec(**fields: object) -> JobSpec:
    whole = {"name": "job", "argv": (), "request": Resources(100, 1 << 20), "script": Script(text=TEXT), **fields}
    return JobSpec(**whole)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("pattern", "name"),
    [
        ("slurm-%j.out", "slurm-1001.out"),
        ("%x_%N-%4a", "fit_n1-0007"),
        ("%6x", "fit"),
        ("100%%j", "100%j"),
        ("%q%", "%q%"),
        ("%99j", "0000001001"),
        (r"\%j", "%j"),
        ("", ""),
    ],
)
def test_file_name_placeholders_expand_as_in_slurm(pattern: str, name: str) -> None:
    assert expand_file_pattern(pattern, VALUES) == name


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"script": Script(text="echo hi")}, "script.text"),
        ({"script": Script(text="#!" + "x" * TEXT_BYTES_MAX)}, "script.text"),
        ({"script": Script(text=TEXT, directory="here")}, "script.directory"),
        ({"script": Script(text=TEXT, directory="/a\nlxc.x = y")}, "script.directory"),
        ({"script": Script(text=TEXT, arguments=("a\0b",))}, "script.arguments"),
        ({"script": Script(text=TEXT, stdin="a\0u0"), "user": ANA}, "script.stdin"),
        ({"script": Script(text=TEXT, umask=0o1000)}, "script.umask"),
        ({"script": Script(text=TEXT, tasks=0)}, "script.tasks"),
        ({"script": Script(text=TEXT, stdout="x")}, "script.stdout"),
        ({"script": Script(text=TEXT, stdin="x")}, "script.stdin"),
        ({"script": Script(text=TEXT, stderr="x")}, "script.stderr"),
        ({"argv": ("true",)}, "argv"),
        ({"script": Script()}, "argv"),
        ({"script": Script(), "image": "host", "user": ANA}, "argv"),
        ({"image": "host"}, "image"),
        ({"network": "host"}, "network"),
        ({"user": HostUser(name="root", uid=0, gid=0)}, "user"),
    ],
)
def test_invalid_script_or_user_is_rejected_with_field_name(fields: dict[str, object], field: str) -> None:
    with pytest.raises(InvalidSpec) as refused:
        validate(spec(**fields))
    assert refused.value.field == field


def test_script_size_does_not_count_toward_spec_limit() -> None:
    validate(spec(script=Script(text=TEXT + "#" * 1_000_000)))


def test_large_script_stays_on_home_until_fetched() -> None:
    home = ScriptHome(scripts_bytes_max=1 << 20)
    text = TEXT + "#" * 600_000
    job = home.submit(argv=(), script=Script(text=text))
    (admit,) = [item for _, item in home.sent if isinstance(item, Admit)]
    assert admit.spec.script == Script(text_at_home=True)
    assert home.machine.script(job) == text
    with pytest.raises(Overloaded, match="scripts"):
        home.submit(argv=(), script=Script(text=text))
    home.submit(argv=(), script=Script(text=TEXT))


def test_script_job_requires_nodes_that_allow_scripts() -> None:
    needed = {requirement.values for requirement in requirements(spec(user=ANA, image="host"))}
    assert needed == {("users",), ("scripts",), ("files",)}
    (one,) = requirements(spec())
    assert describe_missing(one) == "jobs may not use the host's scripts"
    assert requirements(spec(script=None, argv=("true",))) == ()


class ScriptHome(Dispatcher):
    """A home whose peers accept scripts."""

    def up(self, name: str) -> None:
        labels = (("host", "files,scripts,users"),)
        self.handle(MemberUp(name, int(name[1:]), 1))
        report = Report(name, int(name[1:]), 1, int(self.now * 1000) + 1, CAPACITY, CAPACITY, labels=labels)
        self.handle(GossipReceived(name, "report", encode_gossip(report)))


@pytest.mark.parametrize(("code", "state"), [(0, State.SUCCEEDED), (3, State.FAILED)])
def test_gang_stops_when_script_in_first_task_exits(code: int, state: State) -> None:
    home = ScriptHome()
    job = home.submit(argv=(), script=Script(text=TEXT), gang=Gang(nodes=2))
    members = home.requested_attempts()
    assert [id_.index for _, id_ in members] == [0, 1]
    for node, id_ in members:
        home.receive(node, Reserved(job, ((id_.index, id_.attempt),)))
    for node, id_ in members:
        home.receive(node, Admitted(job, ((id_.index, id_.attempt),)), Started(id_))
    (node, first), (other, second) = members
    sent = home.receive(node, Ended(first, Result(exit_code=code, started_unix_s=1.0, ended_unix_s=2.0)))
    assert (other, second) in [(to, item.id) for to, item in sent if isinstance(item, Stop)]
    home.receive(other, Ended(second, Result(signal=15, exit_code=143, stopped=True)))
    assert home.machine.job_state(job) is state
    states = [task.state for task in home.machine.job(job).tasks]
    assert states == ([State.SUCCEEDED] * 2 if code == 0 else [State.FAILED, State.CANCELLED])
