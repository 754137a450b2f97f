"""Every route that creates or changes work passes `admit`, and a rerun is admitted like a submission."""

import dataclasses
import inspect
import sys
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from node.api.app import ROUTES
from node.api.jobs import admission, admission_checks
from node.api.jobs.admission import Work, admit
from node.api.jobs.admission_checks import Request
from node.base.errors import InvalidValue
from node.host.mounts.volumes import SHARED_HOMES
from node.security.tokens import Principal, Role
from scheduler.core.clock import WallClock
from scheduler.model import used_options
from scheduler.model.cluster_version import ActiveVersion, VersionTooLow
from scheduler.model.config import SchedulerConfig
from scheduler.model.job import Constraint, JobSpec, Operator
from scheduler.model.resources import Resources
from scheduler.model.settings import Partition, Policy
from scheduler.model.spec.files import HOMES, Files, Volume
from scheduler.model.spec.networking import Networking, Publish
from scheduler.model.spec.queueing import Queueing
from scheduler.model.spec.user import HostUser
from scheduler.settings.change import repetition
from scheduler.settings.job_policy import JobPolicy
from scheduler.settings.resubmission import as_submitted
from scheduler.settings.store import ClusterSettings
from tests.node.api.route_inspection import names_used

ROOT = Path(__file__).parents[3]
MODULES_WITHOUT_WORK = (
    "node.api.cluster.",
    "node.api.storage.",
    "node.api.tasks.",
    "node.api.operations.",
    "node.features.backup.",
    "node.features.console.",
)
"""These routes manage the cluster, stored data, and the processes of tasks that already run, or call other routes."""
ROUTES_WITHOUT_WORK = {
    # They stop work.
    "DELETE /v1/jobs/{id}",
    "DELETE /v1/nodes/{name}/tasks/{id}",
    "DELETE /v1/schedules/{name}",
    "DELETE /v1/services/{name}",
    "DELETE /v1/sites/{key}",
    "POST /v1/jobs/{id}/hold",
    "POST /v1/schedules/{name}/pause",
    "POST /v1/sites/{key}/sleep",
    # They only decide when admitted work runs.
    "POST /v1/job-actions",
    "POST /v1/jobs/{id}/release",
    "POST /v1/sites/{key}/busy",
    "POST /v1/sites/{key}/restart",
    "POST /v1/sites/{key}/wake",
    # They configure the ingress.
    "DELETE /v1/host-names/{name}",
    "DELETE /v1/host-names/{name}/certificate",
    "PATCH /v1/ingress",
    "PUT /v1/host-names/{name}",
    "PUT /v1/host-names/{name}/certificate",
}
WORK_NAMES = {
    *("SubmitJob", "SubmitJobs", "UpdateJob", "RequeueJob", "DeployService", "ScaleService", "RollBackService"),
    *("SetSchedule", "EnsureSite", "submit", "submit_all", "resubmit", "update_job", "set_schedule", "deploy"),
    *("restart_event", "place_volumes", "define", "ensure_awake"),
}
"""The events and methods that create or change work."""


def test_every_route_that_changes_work_calls_admit():
    bypassing = []
    exempt = set()
    for path, methods in ROUTES.items():
        for method, route in methods.items():
            request = f"{method} {path}"
            module = route.handler.__module__
            names = names_used(inspect.getsource(sys.modules[module]), route.handler.__name__)
            is_exempt = method == "GET" or request in ROUTES_WITHOUT_WORK or module.startswith(MODULES_WITHOUT_WORK)
            exempt |= {request} & ROUTES_WITHOUT_WORK
            if "admit" not in names and (not is_exempt or names & WORK_NAMES):
                bypassing.append(request)
    assert not bypassing, "Call admit, or add a route that starts no work to ROUTES_WITHOUT_WORK."
    assert exempt == ROUTES_WITHOUT_WORK


def test_call_through_a_helper_is_found():
    source = "async def route(c):\n    await _helper(c)\nasync def _helper(c):\n    await c.jobs.submit()"
    assert names_used(source, "route") & {"admit", *WORK_NAMES} == {"submit"}


def test_only_admission_applies_permissions_to_specs():
    rules = ("clamp_priority(", "check_home_directories(request", ".check_notify(", ".check_ports(")
    users = {
        path.relative_to(ROOT).as_posix()
        for path in (ROOT / "node").rglob("*.py")
        if any(rule in path.read_text() for rule in rules)
    }
    assert users == {Path(admission_checks.__file__).relative_to(ROOT).as_posix()}


def job(**fields):
    return JobSpec(name="a", argv=("true",), request=Resources(1000, 1 << 20), **fields)


async def admitted(cluster, kind, spec, *, role=Role.USER, **rules):
    """Return the spec that `admit` commits for ana."""
    node = cluster["n1"].services
    defaults = {"services": SimpleNamespace(check_ports=lambda *_, **__: None)}
    defaults |= {"policy": node.policy, "admission": dataclasses.replace(node.admission, **rules)}
    context = SimpleNamespace(
        services=SimpleNamespace(**{**vars(node), **defaults}),
        principal=Principal("ana", role),
        is_host_user=False,
        declares=lambda _name: False,
    )

    async def commit(specs):
        return specs[0]

    return (await admit(context, kind, spec, commit))[0]


NEW_WORK = (Work.JOB, Work.RERUN, Work.SCHEDULE, Work.SERVICE, Work.SITE)


@pytest.mark.parametrize("kind", NEW_WORK)
async def test_only_operators_get_a_higher_priority(cluster, kind):
    assert (await admitted(cluster, kind, job(priority=1000))).priority == 0
    assert (await admitted(cluster, kind, job(priority=1000), role=Role.OPERATOR)).priority == 1000


@pytest.mark.parametrize("kind", NEW_WORK)
async def test_home_directory_of_another_user_is_refused(cluster, kind):
    cluster["n1"].jobs.labels = (("volumes", SHARED_HOMES),)
    with pytest.raises(InvalidValue, match="your own directories"):
        await admitted(cluster, kind, job(files=Files(volumes=(Volume(name=HOMES, target="/h", folder="bob"),))))


@pytest.mark.parametrize("kind", NEW_WORK)
async def test_recipient_of_notifications_is_checked(cluster, kind):
    def refuse(_spec, _of_host):
        raise InvalidValue("notify.mail", "a@b", "No.")

    with pytest.raises(InvalidValue, match=r"notify\.mail"):
        await admitted(cluster, kind, job(), check_notify=refuse)


@pytest.mark.parametrize("kind", Work)
async def test_feature_that_is_newer_than_the_cluster_is_refused(cluster, kind, monkeypatch):
    monkeypatch.setitem(used_options._ROWS, "priority", used_options._ROWS["priority"]._replace(since=11))
    cluster["n1"].jobs.version = ActiveVersion(10)
    with pytest.raises(VersionTooLow):
        await admitted(cluster, kind, job(priority=-1))


def test_rerun_gets_the_effects_of_its_partition_only_once():
    settings = ClusterSettings()
    partition = Partition(priority=50, constraints=(Constraint("gpu", Operator.IN, ("a",)),))
    settings.merge([settings.new_entry("partition/fast", partition, 1, 1.0)], 1.0)
    policy = JobPolicy(SchedulerConfig(), settings, WallClock())
    spec = job(priority=-3, queueing=Queueing(partition="fast", nice=10, exclusive=True))
    stored = policy.apply("ana", spec, 1.0)
    assert stored.priority == 37
    assert as_submitted(settings, stored) == spec


@pytest.mark.parametrize(
    ("fields", "warned"),
    [
        ({}, []),
        ({"pids_max": 100}, []),
        ({"pids_max": 5000}, ["--pids"]),
        ({"life": {"restart": "on-failure"}}, ["--restart"]),
        ({"life": {"restart": "on-failure"}, "kind": "service"}, []),
    ],
)
async def test_option_without_effect_gets_a_warning(cluster, fields, warned):
    async with cluster["n1"].client() as client:
        accepted = (await client.post("/v1/jobs?strict=1", json={"argv": ["true"], **fields})).json()
    assert accepted["id"]
    assert [warning.split()[0] for warning in accepted.get("warnings", [])] == warned


@pytest.mark.parametrize(
    ("method", "path", "times"), [("POST", "/v1/jobs", {}), ("PUT", "/v1/schedules/report", {"every": "0 0 1 7 *"})]
)
async def test_loopback_port_of_a_job_is_refused(cluster, method, path, times):
    fields = times | {"networking": {"publish": [{"port": 80, "loopback": True}]}}
    async with cluster["n1"].client() as client:
        response = await client.request(method, path, json={"argv": ["true"], **fields})
    assert response.status_code == 400
    assert "Only a service can publish a port on loopback" in response.text


def test_stored_job_with_a_loopback_port_is_admitted_again():
    spec = JobSpec("web", ("true",), Resources(1, 1), networking=Networking(publish=(Publish(80, loopback=True),)))
    request = Request(None, Policy(), "ana", True, False, False, is_service=False, is_site=False)
    admission_checks._loopback_ports(request, repetition(spec, grows=True))


@pytest.mark.parametrize("nodes", [1, 2])
async def test_artifacts_of_a_multi_node_script_get_a_warning(cluster, nodes):
    body = {
        "script": {"text": "#!/bin/sh\n", "tasks": nodes},
        "gang": {"nodes": nodes},
        "files": {"artifacts": ["out"]},
    }
    async with cluster["n1"].client() as client:
        accepted = (await client.post("/v1/jobs", json=body)).json()
    assert "id" in accepted, accepted
    assert any("first node are stored" in warning for warning in accepted.get("warnings", [])) == (nodes > 1)


@pytest.mark.parametrize("owner", ["olga", "ana"])
async def test_only_the_callers_own_job_gets_its_host_account(cluster, monkeypatch, owner):
    account = HostUser("olga", 1000, 1000, ())
    monkeypatch.setattr(admission, "_with_host_user", lambda _, spec: msgspec.structs.replace(spec, user=account))
    async with cluster["n1"].client("olga", "operator") as client:
        accepted = (await client.post(f"/v1/jobs?owner={owner}", json={"argv": ["true"]})).json()
    assert "id" in accepted, accepted
    job = cluster["n1"].services.jobs.machine.job(accepted["id"], 0, 0)
    assert (job.owner, job.spec.user) == (owner, account if owner == "olga" else None)
