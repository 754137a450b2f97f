"""Test limits of docs/reference/limits.md at their default values and just past them.

The values are literals, so that these tests do not follow a changed constant. The output limit is tested with the
supervisor, in tests/node/containers/runtime/test_supervisor.py.
"""

import dataclasses
from collections.abc import Iterable
from pathlib import Path

import pytest
from msgspec.structs import replace

from cluster import BadPacket, BodyCipher, KeyRing
from node.base.errors import Busy
from node.config.agent import AgentConfig
from node.network.bridges import PoolExhausted
from node.network.pools import AddressPool, AddressRange
from node.peers.events.event import EventQuery
from node.peers.events.log import EventLog
from node.volumes.registry import UserVolume, VolumeRegistry
from scheduler.core.effects import Effects
from scheduler.home.job_records import UNATTEMPTED
from scheduler.home.jobs import Job
from scheduler.home.retention import JobRetention
from scheduler.model.config import SchedulerConfig
from scheduler.model.errors import Overloaded
from scheduler.model.job import JobRecord
from scheduler.model.notice import Notice, NoticeKind
from scheduler.model.service import Service
from scheduler.services.definitions import SERVICE_KIND, Definitions
from tests.node.store.nodes import lone_store
from tests.scheduler.home.clock_offsets import computed_offset
from tests.scheduler.parts import make_shared
from tests.scheduler.sites.harness import SPEC, SiteHarness, site

CONFIG = AgentConfig()
SCHEDULER_CONFIG = SchedulerConfig(
    history_jobs=CONFIG.scheduler.history_jobs_max,
    sites_max=CONFIG.gateway.sites_max,
    sites_per_owner_max=CONFIG.gateway.sites_per_user_max,
    sites_up_per_owner_max=CONFIG.gateway.sites_up_per_user_max,
)


# --- Services


def services_of(owners: Iterable[str]) -> Definitions[Service]:
    """Return a node's definitions after it has received one service for each item of `owners`."""
    definitions: Definitions[Service] = Definitions(SERVICE_KIND, make_shared(SCHEDULER_CONFIG))
    for number, owner in enumerate(owners):
        service = Service(owner, f"s{number}", 1, "n1", (), 0)
        definitions.merge(Effects(0.0), [SERVICE_KIND.entry(service.key, 1, 1, service, 0.0)])
    return definitions


def change(definitions: Definitions[Service], key: str, service: Service | None) -> None:
    definitions.apply(Effects(0.0), definitions.propose(Effects(0.0), key, service, lambda _: None).entry)


def deploy(definitions: Definitions[Service], owner: str, name: str) -> None:
    service = Service(owner, name, 1, "n1", (), 0)
    change(definitions, service.key, service)
    assert definitions.get(service.key) == service


def test_cluster_holds_5000_services() -> None:
    definitions = services_of(f"user{number}" for number in range(4_999))
    deploy(definitions, "ana", "last")
    with pytest.raises(Overloaded, match="The cluster has reached its limit of 5,000 services"):
        deploy(definitions, "bob", "excess")
    deploy(definitions, "ana", "last")  # an update needs no free slot
    change(definitions, "ana/last", None)
    deploy(definitions, "bob", "excess")
    assert len(definitions.all()) == 5_000


def test_one_user_owns_four_fifths_of_the_services() -> None:
    definitions = services_of(["ana"] * 3_999)
    deploy(definitions, "ana", "last")
    with pytest.raises(Overloaded, match=r"ana has 4,000 of .* limit is 5,000, .* reserved for other users"):
        deploy(definitions, "ana", "excess")
    deploy(definitions, "bob", "first")


# --- Volumes, sites and addresses


@pytest.mark.parametrize(
    ("owner", "limit", "message"),
    [
        ("ana", 1000, "ana has 1000 volumes, and the limit is 1000"),
        ("user{}", 50_000, "the cluster has 50,000 volumes, and the limit is 50,000"),
    ],
)
def test_volume_limits(tmp_path: Path, owner: str, limit: int, message: str) -> None:
    registry = VolumeRegistry(lone_store())
    registry.merge(UserVolume(owner.format(number), f"v{number}", "n1", 1) for number in range(limit - 1))
    registry.merge([registry.next_entry("ana", "last", "n1", 0.0)])
    with pytest.raises(Busy, match=message):
        registry.next_entry("ana", "excess", "n1", 0.0)
    registry.merge([registry.next_entry("ana", "last", "", 0.0)])
    assert registry.next_entry("ana", "excess", "n1", 0.0).node == "n1"


@pytest.mark.parametrize(
    ("owner", "limit", "message"),
    [
        ("ana", 100, r"ana has reached the limit of 100 sites \(gateway.sites_per_user_max\)"),
        ("user{}", 10_000, r"limit of 10,000 sites \(gateway.sites_max\)"),
    ],
)
def test_site_limits(owner: str, limit: int, message: str) -> None:
    harness = SiteHarness(SCHEDULER_CONFIG)
    *allowed, excess = (replace(site(f"s{number}", owner.format(number)), hosts=()) for number in range(limit + 1))
    for allowed_site in allowed:
        harness.ensure(allowed_site)
    with pytest.raises(Overloaded, match=message):
        harness.ensure(excess)
    harness.ensure(allowed[-1])  # an existing site needs no free slot
    assert len(list(harness.controller.site_keys())) == limit


def test_default_address_pool_holds_253_containers() -> None:
    pool = AddressPool(AddressRange.parse(CONFIG.runtime.address_pool), {}, {})
    assert len({pool.allocate(f"c{number}", 0.0) for number in range(253)}) == 253
    with pytest.raises(PoolExhausted, match=r"No address is free in \S+/24: 253 are in use"):
        pool.allocate("excess", 0.0)
    assert CONFIG.runtime.address_capacity == 253, "the scheduler must not place more containers than the pool holds"


@pytest.mark.parametrize(("pool", "capacity"), [("10.77.0.0/23", 509), ("10.77.0.0/22", 1_000)])
def test_larger_address_pool_holds_at_most_1000_containers(pool: str, capacity: int) -> None:
    assert dataclasses.replace(CONFIG.runtime, address_pool=pool).address_capacity == capacity


# --- Retention


def test_recent_jobs_are_archived_past_256_mib() -> None:
    retention = JobRetention(make_shared(SCHEDULER_CONFIG), ())
    for number in range(1, 130):
        assert retention.next_batch(0.0, 1e9, lambda _: False) == []
        job = finished_job(number, 1)
        job.size_bytes = 2 << 20
        retention.add(job)
    assert [job.id for job in retention.next_batch(0.0, 1e9, lambda _: False)] == list(range(1, 33))


def finished_job(number: int, tasks: int) -> Job:
    return Job(JobRecord(number, "ana", SPEC, 0.0), 0.0, dict.fromkeys(range(tasks), UNATTEMPTED))


@pytest.mark.parametrize(("jobs", "tasks_each"), [(10_000, 1), (10, 10_000)], ids=["jobs", "tasks"])
def test_recent_jobs_are_archived_only_past_the_limit(jobs: int, tasks_each: int) -> None:
    retention = JobRetention(make_shared(SCHEDULER_CONFIG), ())
    for number in range(1, jobs + 1):
        retention.add(finished_job(number, tasks_each))
    assert not retention.next_batch(0.0, 1e9, lambda job: False)
    retention.add(finished_job(jobs + 1, 1))
    assert retention.next_batch(0.0, 1e9, lambda job: False)[0].id == 1


async def oldest_after_pruning(events: EventLog) -> str:
    await events.flush()
    events._prune()
    (oldest,) = (await events.read(EventQuery(limit=1))).events
    return oldest.notice.text


@pytest.mark.parametrize(("of_jobs", "limit"), [(True, 100_000), (False, 20_000)], ids=["jobs", "other"])
async def test_oldest_event_is_deleted_only_past_count_limit(of_jobs: bool, limit: int) -> None:
    events = EventLog(None, CONFIG.events.keep_s, CONFIG.events.count_max, clock=lambda: 1e9)
    kind = NoticeKind.TASK_ENDED if of_jobs else NoticeKind.NODE_LOST
    *allowed, excess = (Notice(kind, str(number), job=number if of_jobs else 0) for number in range(1, limit + 2))
    events.emit(allowed)
    assert await oldest_after_pruning(events) == "1"
    events.emit([excess])
    assert await oldest_after_pruning(events) == "2"
    events.close()


async def test_event_is_deleted_only_after_one_week() -> None:
    now = 1e9
    events = EventLog(None, CONFIG.events.keep_s, CONFIG.events.count_max, clock=lambda: now)
    events.emit([Notice(NoticeKind.NODE_LOST, "old")])
    now += 7 * 86_400
    events.emit([Notice(NoticeKind.NODE_LOST, "new")])
    assert await oldest_after_pruning(events) == "old"
    now += 0.001
    assert await oldest_after_pruning(events) == "new"
    events.close()


# --- Clocks


@pytest.mark.parametrize(("sign", "direction"), [(1, "ahead of"), (-1, "behind")])
def test_requests_are_accepted_up_to_30_seconds_of_clock_skew(sign: int, direction: str) -> None:
    def receive(skew_s: float) -> tuple[str, bytes]:
        ring = KeyRing(bytes(32))
        request = BodyCipher(ring, "n1", b"sessionA", lambda: 1e9 + sign * skew_s).encrypt(b"start")
        return BodyCipher(ring, "n2", b"sessionB", lambda: 1e9).decrypt(request)

    assert receive(30.0) == ("n1", b"start")
    with pytest.raises(BadPacket, match=rf"30\.1 s {direction} the receiver's clock, and the limit is 30 s"):
        receive(30.1)


@pytest.mark.parametrize("sign", [1, -1])
def test_node_reports_its_clock_as_wrong_only_past_30_seconds(sign: int) -> None:
    """Reports carry whole seconds."""
    assert [computed_offset((3, sign * skew_s), (1, 0.0), (2, 0.0)) for skew_s in (30.0, 31.0)] == [0, sign * 31]
