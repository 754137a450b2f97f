"""The deployments of a project take turns, and a rollback after a failed one ends on the last good release."""

import random
from itertools import pairwise

import pytest
import trio

from node.api.schema.job_schema import JobBody
from tests.simulation.cluster import HostSpec, simulate
from tests.simulation.support.deployments import SMALL, deploy, outcome, release, send
from tests.simulation.workload.bodies import OPTION_FIELDS
from tests.simulation.workload.values import Values, type_info


def assert_migrations_took_turns(cluster, count):
    runs = [run for run in cluster.runs() if run.allocation.spec.name == "shop-migrate"]
    runs.sort(key=lambda run: run.started_unix_s)
    assert len(runs) == count
    assert all(earlier.ended_unix_s <= later.started_unix_s for earlier, later in pairwise(runs))


def test_deployment_waits_for_the_earlier_one_and_for_a_cancelled_ones_migration():
    async def scenario(cluster):
        await cluster.start([HostSpec(), HostSpec()])
        cancelled = await deploy(cluster, "cancelled", "sleep 10")
        await trio.sleep(2)
        first = await deploy(cluster, "first", "sleep 5", "n2")
        withdrawn = await deploy(cluster, "withdrawn")
        second = await deploy(cluster, "second", "sleep 5")
        assert f"operation cancel {first['id']}" in str(second["lines"])
        for operation in (withdrawn, cancelled):
            await send(cluster, "DELETE", f"operations/{operation['id']}")
            assert await outcome(cluster, operation) == "cancelled"
        assert [await outcome(cluster, operation) for operation in (first, second)] == ["succeeded"] * 2
        assert await release(cluster) == "second"
        assert_migrations_took_turns(cluster, 3)

    simulate(1, scenario)


@pytest.mark.parametrize(("ha", "seed", "is_slow"), [(False, 1, False), (False, 2, True), (True, 1, False)])
def test_simultaneous_deployments_on_different_nodes_take_turns(ha, seed, is_slow):
    async def scenario(cluster):
        async def deploy_at(node):
            assert await outcome(cluster, await deploy(cluster, node, "sleep 3", node)) == "succeeded"

        await cluster.start([HostSpec()] * 3, ha=ha)
        if is_slow:
            cluster.network.latency_s = lambda source, target: 0.3
        async with trio.open_nursery() as nursery:
            for node in cluster.hosts:
                nursery.start_soon(deploy_at, node)
        assert_migrations_took_turns(cluster, 3)

    simulate(seed, scenario)


@pytest.mark.parametrize(
    ("broken", "state"),
    [
        ({"command": "exit 3"}, "failed"),
        ({"command": "exit 3", "detach": True}, "succeeded"),
        ({"command": "new", "migration": "exit 1"}, "failed"),
        ({"command": "new", "image": "absent"}, "refused"),
    ],
)
def test_rollback_after_a_failed_deployment_ends_on_the_last_good_release(broken, state):
    async def scenario(cluster):
        await cluster.start([HostSpec()])
        for command in ("old", "good"):
            assert await outcome(cluster, await deploy(cluster, command)) == "succeeded"
        assert await outcome(cluster, await deploy(cluster, **broken)) == state
        await trio.sleep(30)
        for expected in ("good",) if "detach" in broken else ("good", "old"):
            assert await outcome(cluster, await send(cluster, "POST", "projects/shop/rollback", {})) == "succeeded"
            assert await release(cluster) == expected

    simulate(1, scenario)


@pytest.mark.parametrize("project", ["", "shop"])
def test_exported_definition_deploys_unchanged_and_a_stop_remembers_the_replicas(project):
    body = SMALL | {
        "argv": ["serve"],
        "project": project,
        "replicas": 3,
        "env": {"MODE": "fast"},
        "limit": {"memory_bytes": 32 << 20},
        "constraints": ["node in (n1, n2)|gpu", "!slow"],
        "life": {"health": {"command": ["exit", "0"]}},
        "files": {
            "secrets": [{"name": "key", "content": "c2VjcmV0"}],
            "volumes": [{"name": "data", "target": "/data", "read_only": True}],
        },
    }

    async def scenario(cluster):
        await cluster.start([HostSpec(config={"files": {"own_volumes_bytes": 1 << 30}})])
        created = await send(cluster, "PUT", "services/web", body)
        assert "name" in created, created
        await trio.sleep(15)
        (version,) = await send(cluster, "GET", "services/web/versions")
        assert version["outcome"] == "healthy", (await send(cluster, "GET", "services/web"))["failed_reason"]
        exported = version["definition"]
        assert exported == (await send(cluster, "GET", "services/web"))["definition"]
        assert (exported["env"], exported["life"]) == (body["env"], body["life"])
        assert "c2VjcmV0" not in str(exported)
        again = await send(cluster, "PUT", f"services/{exported['name']}", exported)
        assert (again["name"], again["version"], again["replicas"]) == (created["name"], 1, 3)
        assert [job["nodes"] for job in await send(cluster, "GET", "jobs")] == [["n1"]] * 3
        foreign = await cluster.request("n1", "GET", "/v1/services/web/versions?owner=ana", user="eve")
        assert foreign.is_client_error
        for _ in range(2):
            assert (await send(cluster, "POST", "services/web/scale", {"replicas": 0}))["stopped_replicas"] == 3

    simulate(1, scenario)


def test_project_starts_with_the_replicas_that_it_had():
    async def scenario(cluster):
        await cluster.start([HostSpec()])
        await outcome(cluster, await deploy(cluster, "serve"))
        await send(cluster, "POST", "services/web/scale", {"replicas": 3})
        for action in ("stop", "start"):
            assert await outcome(cluster, await send(cluster, "POST", f"projects/shop/{action}", {})) == "succeeded"
        assert (await send(cluster, "GET", "services/web"))["ready"] == 3

    simulate(1, scenario)


def test_every_accepted_option_survives_an_export():
    async def scenario(cluster):
        await cluster.start([HostSpec()])
        values = Values(random.Random(0), ["n1"], ["ana"])
        changes = {}
        for field in OPTION_FIELDS:
            body = SMALL | {"argv": ["serve"], "replicas": 0}
            values.set_field(body, type_info(JobBody), field)
            created = await send(cluster, "PUT", "services/web", body)
            if "name" in created:
                exported = (await send(cluster, "GET", f"services/{created['name']}"))["definition"]
                plan = await send(cluster, "PUT", "services/web?plan=1", exported)
                changes[field] = plan.get("changes", plan)
        assert len(changes) > len(OPTION_FIELDS) / 2
        assert not {field: change for field, change in changes.items() if change}

    simulate(1, scenario)


def test_unnamed_service_or_clone_fails_validation():
    async def scenario(cluster):
        await cluster.start([HostSpec()])
        for name in ("", "web/"):
            problem = await send(cluster, "PUT", "projects/shop", {"services": [{"name": name, "definition": {}}]})
            assert (problem["status"], problem["field"]) == (400, "services[0].name")
            problem = await send(cluster, "POST", "containers/box/copy", {"to": name})
            assert (problem["status"], problem["field"]) == (400, "to")

    simulate(0, scenario)


def test_migration_belongs_to_the_projects_owner_when_an_operator_deploys():
    async def scenario(cluster):
        await cluster.start([HostSpec()])
        job = SMALL | {"argv": ["exit", "0"]}
        services = [
            {"name": "migrate", "definition": job, "awaited": "service_completed_successfully"},
            {"name": "web", "definition": SMALL | {"argv": ["serve"]}},
        ]
        started = await cluster.request("n1", "PUT", "/v1/projects/shop?owner=ana", json={"services": services})
        assert await outcome(cluster, started.json()) == "succeeded"
        owners = {run.allocation.spec.name: run.allocation.owner for run in cluster.runs()}
        assert owners == {"shop-migrate": "ana", "shop-web": "ana"}
        refused = await cluster.request("n1", "POST", "/v1/jobs?owner=ana", user="ben", json=job)
        assert refused.status_code == 403

    simulate(1, scenario)
