"""Every kind of workload is a dependent of its data, and survives new ciphertexts without a restart."""

from msgspec.structs import replace

from scheduler.model.events import ResourcesMeasured, SetSchedule
from scheduler.model.resources import Resources
from scheduler.model.schedule import Schedule
from scheduler.model.site import SitePhase
from scheduler.model.spec.files import Config, Files, Secret
from scheduler.queries.dependencies import DataKind, dependents, workloads
from scheduler.reencryption import ReencryptSecrets
from tests.scheduler.cluster import SPEC
from tests.scheduler.services.service_cluster import ServiceCluster, version
from tests.scheduler.sites.harness import KEY, SiteHarness, awake, site

OLD = b"old-ciphertext" * 4
NEW = b"new-ciphertext" * 4
FILES = Files(secrets=(Secret("p", sealed=OLD),))
ROTATION = ReencryptSecrets({OLD: NEW})


def busy_cluster():
    """Return a cluster with two versions of a service, a schedule and a held job, each with its own image."""

    def with_data(spec, digit):
        return replace(spec, files=FILES, image="app", image_digest="sha256:" + digit * 64)

    cluster = ServiceCluster()
    for host in cluster.world.hosts.values():
        host.labels = (*host.labels, ("files", "secrets"))
        host.post(ResourcesMeasured(host.capacity, host.capacity, Resources(), host.labels))
    cluster.run(12)
    for number in (1, 2):
        cluster.request(cluster.deploy_event(with_data(version(number), str(number)), 2))
        cluster.until(lambda number=number: cluster.healthy(number))
    cluster.advance(30)
    host = cluster.world.hosts["n1"]
    schedule = Schedule("ana", "tick", 0, "", with_data(replace(SPEC, name="tick"), "3"), "1d", "UTC")
    host.request(SetSchedule(schedule, host.unix()), lambda _: None)
    held = cluster.submit("n2", with_data(replace(SPEC, queueing=replace(SPEC.queueing, hold=True)), "4"))
    return cluster, held


def test_stored_versions_schedules_and_pending_jobs_need_their_images():
    cluster, held = busy_cluster()
    needed = {
        key[-1]: labels for key, labels in dependents(workloads(cluster.agent("n2")._parts), DataKind.IMAGE).items()
    }
    assert (needed["1"], needed["3"], needed["4"]) == (["service ana/web"], ["schedule ana/tick"], [f"job {held}"])


def test_new_ciphertexts_reach_every_ledger_row_and_restart_nothing():
    cluster, _ = busy_cluster()
    hosts = cluster.world.hosts.values()

    def tables_with(ciphertext):
        disks = (host.disk.items() for host in hosts)
        return {table for disk in disks for table, rows in disk if any(ciphertext in row for row in rows.values())}

    tables = tables_with(OLD)
    before = cluster.show()
    assert tables >= {"jobs", "allocations", "services", "schedules"}
    for host in hosts:
        host.post(ROTATION)
        cluster.advance(1)
    cluster.advance(30)
    assert (tables_with(OLD), tables_with(NEW)) == (set(), tables)
    after = cluster.show()
    assert (after.instances, after.service.version, after.service.previous) == (before.instances, 2, 1)


def test_site_keeps_its_container_when_its_configs_are_encrypted_again():
    harness = SiteHarness()
    job = awake(harness, replace(site(), spec=replace(site().spec, files=Files(configs=(Config("/c", sealed=OLD),)))))
    harness.call("replace_equivalent_specs", ROTATION.apply_to)
    harness.ensure(harness.controller.site(KEY))
    harness.advance(120)
    assert (list(harness.jobs), harness.phase()) == ([job], SitePhase.AWAKE)
    assert (OLD in harness.rows["sites"][KEY], NEW in harness.rows["sites"][KEY]) == (False, True)
