"""Every field of `policy/default` against every route that admits work, with the real scheduler.

Each case creates work under a lenient policy, tightens one field, and then requests more of the work as its owner.
"""

import inspect
import sys
import time
from collections.abc import Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from types import SimpleNamespace

import msgspec
import pytest
import trio

from cluster.operations import When
from node.api.app import ROUTES
from node.api.operations.tracking import check_restarts
from node.base.errors import NotPermitted, OutcomeUnknown
from node.driver.cluster_objects import ClusterObjects
from node.driver.service_control import ServiceControl
from node.features.ingress.directory import IngressDirectory
from node.gateway.sites.directory import SiteDirectory
from node.operations.containers import SetRunning
from node.operations.program import Plan
from node.operations.services import Scale
from node.security.tokens import Principal, Role
from node.store.store import Store
from scheduler.model.actions import StartContainer, StopContainer, UpdateContainer
from scheduler.model.events import ContainerEnded, ContainerStarted, ContainerUpdated, ResourcesMeasured
from scheduler.model.job import JobKind
from scheduler.model.resources import Resources
from scheduler.model.settings import Allowed, Policy
from scheduler.model.task import Result
from tests.node.api.conftest import make_cluster
from tests.node.api.route_inspection import names_used
from tests.node.api.samples import SITE_REQUEST, FakeSites
from tests.node.driver.homes import home_of
from tests.node.shell import NODE, CountingLedger, Wire, running

LENIENT = Policy(nesting=Allowed.EVERYONE)
PLAIN = {"argv": ["sleep"], "cpu_milli": 100, "memory_bytes": 64 << 20}
WEB = "/v1/services/web"
LABELS = (("services", "instances"),)


@dataclass
class Restriction:
    """The strict value of a policy field, a test for the specs that it forbids, and the fields of such a request."""

    value: object
    forbids: Callable
    body: dict = field(default_factory=dict)


def is_service(spec):
    return spec.kind is JobKind.SERVICE


RESTRICTIONS = {
    "require_association": Restriction(True, lambda spec: True),
    "services": Restriction(Allowed.OPERATORS, is_service),
    "bursting": Restriction(
        False, lambda spec: spec.limit.memory_bytes == 1 << 30, {"limit": {"memory_bytes": 1 << 30}}
    ),
    "stop_grace_max_s": Restriction(
        1.0, lambda spec: not is_service(spec) and spec.stop_grace_s > 1, {"stop_grace_s": 99}
    ),
    "service_stop_grace_max_s": Restriction(
        1.0, lambda spec: is_service(spec) and spec.stop_grace_s > 1, {"stop_grace_s": 99}
    ),
    "nesting": Restriction(Allowed.OPERATORS, lambda spec: spec.security.nesting, {"security": {"nesting": True}}),
    "resize": Restriction(Allowed.OPERATORS, lambda spec: spec.request.cpu_milli == 222),
}
OTHER_FIELDS = {
    # Defaults and exceptions forbid nothing.
    "rebalance_moves_per_hour",
    "reserve_usage",
    "strict",
    "schedule_lost_grace_s",
    *("batch_lost_grace_s", "builder_image", "python_image", "python_index", "service_users"),
    # These restrict requests that create no work.
    *("freeze", "user_images_bytes_max", "public_queue"),
}


class World:
    """One node with the real API, scheduler and store. Its containers run until stopped, unless they run `false`."""

    def __init__(self, node):
        self.node = node
        self.home = home_of(node)
        self.machine = self.home.machine
        self.site_specs = []
        self._wake = node.watcher
        node.watcher = self._run_containers
        node.effects.post(ResourcesMeasured(NODE, NODE, Resources(), LABELS))
        store = Store(None, Wire().join("n1"), list)
        ClusterObjects(node.effects, store).follow()
        self.ingress = IngressDirectory(store, None, self.machine)
        self.api = make_cluster(1)["n1"]
        sites = SimpleNamespace(show=FakeSites().show, may_exist=FakeSites().may_exist, ensure_awake=self._wake_site)
        self.api.provide(
            {SiteDirectory: sites, IngressDirectory: self.ingress},
            peers=Wire().join("n1"),
            jobs=self.home,
            services=ServiceControl(self.home, None, tuple),
            admission=replace(self.api.services.admission, ingress=self.ingress),
        )
        self.services = self.api.services

    async def _wake_site(self, site, wait_s):
        self.site_specs.append(site.spec)
        return await FakeSites().ensure_awake(site, wait_s)

    def _run_containers(self, action):
        self._wake(action)
        post = self.node.effects.post
        if isinstance(action, StartContainer):
            post(ContainerStarted(action.allocation.id, time.time()))
            if action.allocation.spec.argv == ("false",):
                post(ContainerEnded(action.allocation.id, Result(exit_code=1)))
        elif isinstance(action, UpdateContainer):
            post(ContainerUpdated(action.allocation.id, action.revision))
        elif isinstance(action, StopContainer):
            post(ContainerEnded(action.id, Result(exit_code=0)))

    async def set_policy(self, **fields):
        await self.home.change_settings({"policy/default": lambda: msgspec.structs.replace(LENIENT, **fields)}, "root")

    async def send(self, method, path, body=None, user="ana", role="user"):
        async with self.api.client(user, role) as client:
            response = await client.request(method, path, json=body)
        await trio.sleep(60)
        return response

    async def ok(self, *request, **caller):
        response = await self.send(*request, **caller)
        assert response.is_success, response.text
        return response.json()

    def work(self):
        """Return the spec of each unfinished job or instance, active schedule and site."""
        jobs = [self.machine.spec(job.id) for job in self.machine.jobs() if not job.state.final]
        schedules = [schedule.spec for schedule in self.machine.schedule_definitions() if not schedule.paused]
        return [*jobs, *schedules, *self.site_specs]


@asynccontextmanager
async def new_world():
    async with running(CountingLedger()) as node:
        world = World(node)
        await world.set_policy()
        yield world


# --- Each scenario prepares work from a body, and returns the path and body of the request under test.


def creation(path, wrap=lambda body: body):
    async def scenario(_world, body):
        return path, wrap(body)

    return scenario


def yearly(body):
    return {**body, "every": "0 0 1 7 *"}


def on_service(suffix, request=None):
    async def scenario(world, body):
        await world.ok("PUT", WEB, body)
        return WEB + suffix, request

    return scenario


def on_paused_schedule(suffix):
    async def scenario(world, body):
        await world.ok("PUT", "/v1/schedules/report", yearly(body))
        await world.ok("POST", "/v1/schedules/report/pause")
        return f"/v1/schedules/report{suffix}", None

    return scenario


async def rerun(world, body):
    job = await world.ok("POST", "/v1/jobs", body)
    await world.ok("DELETE", f"/v1/jobs/{job['id']}")
    return f"/v1/jobs/{job['id']}/rerun", {}


async def requeue(world, body):
    job = await world.ok("POST", "/v1/jobs", body)
    return f"/v1/jobs/{job['id']}/requeue", None


async def update(world, body):
    job = await world.ok("POST", "/v1/jobs", PLAIN)
    return f"/v1/jobs/{job['id']}", {"cpu_milli": 222, "limit": body.get("limit", {})}


async def rollback(world, body):
    await world.ok("PUT", WEB, body)
    await world.ok("PUT", WEB, {**PLAIN, "stop_grace_s": 1, "replicas": 3})
    return f"{WEB}/rollback", {}


SCENARIOS = {
    "POST /v1/jobs": creation("/v1/jobs"),
    "POST /v1/workflows": creation("/v1/workflows", lambda body: {"jobs": {"step": {"job": body}}}),
    "POST /v1/jobs/{id}/rerun": rerun,
    "POST /v1/jobs/{id}/requeue": requeue,
    "PATCH /v1/jobs/{id}": update,
    "PUT /v1/schedules/{name}": creation("/v1/schedules/report", yearly),
    "POST /v1/schedules/{name}/resume": on_paused_schedule("/resume"),
    "POST /v1/schedules/{name}/run": on_paused_schedule("/run"),
    "PUT /v1/services/{name}": creation(WEB),
    "PATCH /v1/services/{name}": on_service("", {"replicas": 3}),
    "POST /v1/services/{name}/scale": on_service("/scale", {"replicas": 3}),
    "POST /v1/services/{name}/restart": on_service("/restart"),
    "POST /v1/services/{name}/rollback": rollback,
    "POST /v1/volume-plans": creation("/v1/volume-plans", lambda body: {"services": [body]}),
    "POST /v1/sites": creation("/v1/sites", lambda _body: SITE_REQUEST),
}


def test_matrix_has_every_policy_field():
    assert {*RESTRICTIONS, *OTHER_FIELDS} == set(Policy.__struct_fields__)


def test_matrix_has_every_route_that_admits_work():
    admitting = set()
    for path, methods in ROUTES.items():
        for method, route in methods.items():
            source = inspect.getsource(sys.modules[route.handler.__module__])
            if "admit(" in source and "admit" in names_used(source, route.handler.__name__):
                admitting.add(f"{method} {path}")
    assert admitting == set(SCENARIOS)


async def attempt(name, route, role):
    """Run a scenario. Return the response, and the number of forbidden specs that the request has added."""
    restriction = RESTRICTIONS[name]
    async with new_world() as world:
        path, body = await SCENARIOS[route](world, PLAIN | restriction.body)
        await world.set_policy(**{name: restriction.value})
        before = world.work()
        response = await world.send(route.split()[0], path, body, role=role)
        after = world.work()
    if not response.is_success:
        assert after == before, "A refusal has no effect."
    return response, sum(map(restriction.forbids, after)) - sum(map(restriction.forbids, before))


@pytest.mark.slow
@pytest.mark.parametrize("name", RESTRICTIONS)
async def test_no_route_adds_work_that_the_policy_forbids(autojump_clock, name):
    restricted_routes = []
    for route in SCENARIOS:
        response, added_by_operator = await attempt(name, route, "operator")
        assert response.is_success, (route, response.text)
        response, added_by_user = await attempt(name, route, "user")
        assert added_by_user <= 0, route
        if added_by_operator > 0:
            restricted_routes.append(route)
            assert response.is_success or response.json()["code"] in ("not-permitted", "not-a-member"), route
        elif route != "POST /v1/volume-plans":  # It refuses what the deployments that follow would refuse.
            assert response.is_success, (route, response.text)
    assert restricted_routes, "No scenario requests what this field forbids."


@pytest.mark.parametrize("name", RESTRICTIONS)
async def test_stricter_policy_lets_a_service_roll_back_and_shrink_with_what_it_has(autojump_clock, name):
    restriction = RESTRICTIONS[name]
    async with new_world() as world:
        await world.ok("PUT", WEB, PLAIN | restriction.body | {"replicas": 2})
        await world.ok("PATCH", WEB, {"argv": ["other"]})
        await world.set_policy(**{name: restriction.value})
        assert (await world.ok("POST", f"{WEB}/rollback", {}))["version"] == 1
        await world.ok("POST", f"{WEB}/scale", {"replicas": 1})
        assert [spec.argv for spec in world.work()] == [("sleep",)]


async def test_rollback_to_forbidden_limits_restores_the_command_with_lower_limits(autojump_clock):
    async with new_world() as world:
        await world.ok("PUT", WEB, PLAIN | RESTRICTIONS["bursting"].body)
        await world.set_policy(bursting=False)
        await world.ok("PATCH", WEB, {"argv": ["other"]})
        (warning,) = (await world.ok("POST", f"{WEB}/rollback", {}))["warnings"]
        assert "lowered to the request" in warning
        assert [(spec.argv, spec.limit.memory_bytes) for spec in world.work()] == [(("sleep",), 64 << 20)]


@pytest.mark.parametrize("name", ["bursting", "nesting", "service_stop_grace_max_s"])
@pytest.mark.parametrize(("is_strict", "instances"), [(True, 1), (False, 3)])
async def test_failed_rollout_does_not_multiply_a_forbidden_version(autojump_clock, name, is_strict, instances):
    restriction = RESTRICTIONS[name]
    async with new_world() as world:
        await world.ok("PUT", WEB, PLAIN | restriction.body)
        if is_strict:
            await world.set_policy(**{name: restriction.value})
        await world.ok("PUT", WEB, PLAIN | {"argv": ["false"], "replicas": 3})
        await trio.sleep(600)
        assert [spec.argv for spec in world.work()] == [("sleep",)] * instances


async def test_only_the_admitted_command_keeps_nesting(autojump_clock):
    async with new_world() as world:
        await world.ok("PUT", WEB, PLAIN | RESTRICTIONS["nesting"].body)
        await world.set_policy(nesting=Allowed.OPERATORS)
        await world.ok("PATCH", WEB, {"cpu_milli": 200})
        assert (await world.send("PATCH", WEB, {"argv": ["other"]})).status_code == 403


@pytest.mark.parametrize("withdrawal", ["deployment", "policy"])
async def test_granted_nesting_lasts_until_an_operator_withdraws_it(autojump_clock, withdrawal):
    nested = PLAIN | RESTRICTIONS["nesting"].body
    operator = {"user": "olga", "role": "operator"}
    async with new_world() as world:
        await world.set_policy(nesting=None)
        assert (await world.send("PUT", WEB, nested)).status_code == 403
        await world.ok("PUT", f"{WEB}?owner=ana", nested, **operator)
        policy = await world.ok("PATCH", "/v1/settings/policy/default", {"freeze": "operators"}, **operator)
        assert policy["nesting"] == "operators"
        for replicas in (0, 1, 2):
            await world.ok("POST", f"{WEB}/scale", {"replicas": replicas})
        await world.ok("PUT", WEB, nested | {"argv": ["other"]})
        assert [(spec.argv, spec.security.nesting) for spec in world.work()] == [(("other",), True)] * 2
        if withdrawal == "policy":
            await world.ok("PATCH", "/v1/settings/policy/default", {"nesting": "operators"}, **operator)
            assert (await world.send("POST", f"{WEB}/scale", {"replicas": 3})).status_code == 403
        else:
            await world.ok("PUT", f"{WEB}?owner=ana", PLAIN, **operator)
            assert (await world.send("POST", f"{WEB}/rollback", {})).status_code == 403
        assert (await world.send("PUT", WEB, nested)).status_code == 403


@pytest.mark.parametrize("start", [Scale("web", 1, when=When.ALWAYS), SetRunning("web", True, when=When.ALWAYS)])
async def test_operation_does_not_stop_a_service_that_it_could_not_start_again(autojump_clock, start):
    async with new_world() as world:
        await world.ok("PUT", WEB, PLAIN | RESTRICTIONS["bursting"].body)
        caller = Principal("ana", Role.USER)
        context = SimpleNamespace(services=world.services, principal=caller, is_host_user=False)
        plan = Plan([Scale("web", 0), start], ["web"])
        await check_restarts(context, "ana", plan)
        await world.set_policy(bursting=False)
        with pytest.raises(NotPermitted, match="Cannot stop web"):
            await check_restarts(context, "ana", plan)


SHOP = PLAIN | {"deploy": {"ingress": ["shop.example.test:80", "www.example.test:80"]}}


@pytest.mark.parametrize("mistake", [{"image": "nosuch"}, {"replicas": -1}, {"time_limit_s": 5}])
async def test_refused_deployment_claims_no_host_name_and_keeps_earlier_claims(autojump_clock, mistake):
    async with new_world() as world:
        await world.ingress.claim("ana", "www.example.test")
        assert (await world.send("PUT", WEB, SHOP | mistake)).status_code == 400
        assert dict(world.ingress.names.items()) == {"www.example.test": "ana"}


async def test_host_name_stays_claimed_after_an_unknown_outcome(autojump_clock):
    async with new_world() as world:
        with pytest.raises(OutcomeUnknown):
            async with world.ingress.claiming("ana", ["shop.example.test"]):
                raise OutcomeUnknown("The store did not respond.")
        assert world.ingress.names.get("shop.example.test") == "ana"


async def test_rollback_cannot_use_a_host_name_that_another_user_has_now(autojump_clock):
    async with new_world() as world:
        await world.ok("PUT", WEB, SHOP)
        await world.ok("PUT", WEB, PLAIN)
        await world.ingress.names.update("shop.example.test", lambda _owner: None)
        await world.ingress.claim("bob", "shop.example.test")
        assert (await world.send("POST", f"{WEB}/rollback", {})).status_code == 409
