"""Data that a workload on any node needs stays usable: its secrets, its images and its archives."""

import pytest
import trio
from msgspec.structs import replace

from cluster.gossip.encryption import KeyRing
from node.driver.dependency_service import DependencyService
from node.peers.dependents import Dependents
from node.security.job_secrets import JobSecrets, SecretUnreadable
from scheduler.model.actions import StartContainer
from scheduler.model.events import CancelJob, ContainerEnded, ContainerStarted
from scheduler.model.spec.files import Files, Secret
from scheduler.model.spec.transfers import Input
from scheduler.model.task import Result
from tests.node.images.image_cluster import Cluster
from tests.node.shell import SPEC, CountingLedger, Wire, running
from tests.node.store.nodes import lone_store

OLD_KEY = b"o" * 32
NEW_KEY = b"n" * 32
HELD = replace(SPEC, queueing=replace(SPEC.queueing, hold=True))
UPLOAD = "sha256:" + "1" * 64
ARTIFACTS = "sha256:" + "2" * 64


def encrypted(ring):
    return JobSecrets(ring).encrypt("ann", replace(HELD, files=Files(secrets=(Secret("p", b"value"),))))


async def test_pending_and_finished_jobs_need_only_the_new_key_after_a_rotation(autojump_clock):
    ring = KeyRing(OLD_KEY)
    wire = Wire()
    ledger = CountingLedger()
    async with running(ledger) as node:
        DependencyService(node.effects, lone_store(), wire.join("n1"), list, ring)
        wire.join("starting")
        jobs = [await node.submit(encrypted(ring)) for _ in range(2)]
        await node.effects.request(CancelJob(jobs[0], 0.0))
        ring.replace(NEW_KEY, OLD_KEY)
        wire.cut.add(wire.join("down").name)
        findings = await Dependents(wire.join("n2"), lambda: ["n1", "starting", "down"]).reencrypt()
        assert (findings.merged(), sorted(findings.silent)) == ([], ["down", "n2", "starting"])
        first, second = (node.effects.machine._parts.home.jobs[job].spec.files.secrets[0] for job in jobs)
        assert JobSecrets(KeyRing(NEW_KEY)).decrypt("ann", first) == b"value"
        assert first == second
        assert all(first.sealed in row for row in ledger.durable["jobs"].values())
        with pytest.raises(SecretUnreadable):
            JobSecrets(KeyRing(OLD_KEY)).decrypt("ann", first)


def test_starting_task_can_decrypt_its_secret_after_the_key_was_removed():
    ring = KeyRing(OLD_KEY)
    (secret,) = encrypted(ring).files.secrets
    ring.replace(NEW_KEY)
    assert JobSecrets(ring).decrypt("ann", secret) == b"value"
    assert ring.keys == (NEW_KEY,)


@pytest.mark.parametrize("loses_name_by", ["import", "removal"])
async def test_image_of_a_pending_job_on_another_node_is_retained(tmp_path, loses_name_by):
    cluster = Cluster(tmp_path)
    images = await cluster.add("n2")
    digest = await cluster.put("n2", "app")
    async with running(CountingLedger()) as node:
        await cluster.add("n1")
        DependencyService(node.effects, lone_store(), cluster.nodes["n1"]._peers, list, None)
        job = await node.submit(replace(HELD, image="app", image_digest=digest))
        await (cluster.put("n2", "app", text="new") if loses_name_by == "import" else images.remove("app", "latest"))
        assert (await images.prune(0, dry_run=False), images.store.resolve(digest) is None) == ([], False)
        await node.effects.request(CancelJob(job, 0.0))
        assert [image.digest for image in await images.prune(0, dry_run=False)] == [digest]


async def test_last_two_copies_of_an_image_survive_concurrent_pruning(tmp_path):
    cluster = Cluster(tmp_path)
    for name in ("n1", "n2", "n3"):
        await cluster.add(name)
    digest = await cluster.put("n1", "app")
    for name in ("n2", "n3"):
        await cluster.nodes[name].ensure(digest)
    del cluster.nodes["n1"]
    async with trio.open_nursery() as nursery:
        decisions = []

        async def decide(node):
            decisions.append(await node.garbage_collector.expendable(digest))

        for node in cluster.nodes.values():
            nursery.start_soon(decide, node)
    assert False in decisions


async def test_waiting_job_needs_its_uploads_and_the_artifacts_of_its_inputs(autojump_clock):
    peers = Wire().join("n1")
    async with running(CountingLedger()) as node:
        service = DependencyService(node.effects, lone_store(), peers, list, None)
        source = await node.submit()
        await trio.sleep(5)
        (start,) = node.of(StartContainer)
        node.effects.post(ContainerStarted(start.allocation.id, 1.0))
        node.effects.post(ContainerEnded(start.allocation.id, Result(0, artifacts=ARTIFACTS)))
        await trio.sleep(5)
        job = await node.submit(replace(HELD, files=Files(uploads=(UPLOAD,), inputs=(Input(source),))))
        assert await service.needed_archives() == {"ann": [UPLOAD, ARTIFACTS]}
        for digest in (UPLOAD, ARTIFACTS):
            assert await Dependents(peers, list).of_archive("ann", digest) == [f"job {job}"]
            assert await Dependents(peers, list).of_archive("eve", digest) == []
        await node.effects.request(CancelJob(job, 0.0))
        assert await service.needed_archives() == {}
