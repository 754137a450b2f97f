"""Users' volumes are created only by accepted requests, and a missing volume is never replaced by an empty one."""

import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import cast

import pytest
import trio
from msgspec.structs import replace

from cluster import KeyRing
from node.base.errors import Busy, InvalidValue, VolumeUnavailable
from node.containers.allocations.faults import is_node_fault
from node.driver.home_service import HomeService
from node.images.exchange import ImageExchange
from node.security.job_secrets import JobSecrets
from node.volumes.registry import VOLUMES_PER_OWNER_MAX, UserVolume, VolumeRegistry
from scheduler.model.errors import InvalidSpec, OwnerOverloaded
from scheduler.model.events import DeployService, Drain, ResourcesMeasured, SetSetting
from scheduler.model.job import JobKind
from scheduler.model.notice import NoticeKind
from scheduler.model.resources import Resources
from scheduler.model.schedule import Schedule
from scheduler.model.settings import Licence, User
from scheduler.model.spec.files import PERSONAL_VOLUMES_ROOT, Config, Files, Secret, Volume
from scheduler.model.spec.gang import Gang
from scheduler.model.spec.queueing import Queueing
from tests.node.shell import NODE, SPEC, CountingLedger, Wire, running
from tests.node.volumes.volume_host import Host, using

pytestmark = pytest.mark.usefixtures("autojump_clock")


async def test_reinstalled_host_refuses_tasks_until_the_volume_is_removed(tmp_path: Path) -> None:
    wire = Wire()
    other = Host(wire, "n2", tmp_path / "n2")
    first = Host(wire, "n1", tmp_path / "n1")
    await first.start_task("rows")
    reinstalled = Host(wire, "n1", tmp_path / "reinstalled")
    wire.cut.add("n2")
    with pytest.raises(VolumeUnavailable, match="other nodes do not respond"):
        await reinstalled.start_task("rows")
    wire.cut.clear()
    for _ in range(2):
        with pytest.raises(VolumeUnavailable, match="rows is missing on n1") as refusal:
            await reinstalled.start_task("rows")
    assert is_node_fault(refusal.value)
    assert [(event.kind, event.owner) for event in reinstalled.events] == [(NoticeKind.VOLUME_MISSING, "ana")]
    await other.volumes.forget("ana", "rows")
    await reinstalled.start_task("rows")


async def test_volume_of_a_released_version_is_protected_and_returns_with_its_disk(tmp_path: Path) -> None:
    host = Host(Wire(), "n1", tmp_path)
    host.book.merge([UserVolume("ana", "rows", "n1", 1), UserVolume("ana", "unused", "n1", 1)])
    (host.directory / "ana/rows").mkdir(parents=True)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(host.volumes.run)
        while not host.volumes.sizes:
            await trio.sleep(1)
        nursery.cancel_scope.cancel()
    await host.start_task("unused")
    shutil.move(host.directory / "ana", tmp_path / "unmounted")
    with pytest.raises(VolumeUnavailable):
        await host.start_task("rows")
    shutil.move(tmp_path / "unmounted", host.directory / "ana")
    await host.start_task("rows")


async def test_empty_directory_at_the_path_does_not_pass_for_the_volume(tmp_path: Path) -> None:
    wire = Wire()
    Host(wire, "n2", tmp_path / "n2")
    first = Host(wire, "n1", tmp_path / "n1")
    await first.start_task("rows")
    await first.start_task("rows")  # The volume itself may be empty.
    reinstalled = Host(wire, "n1", tmp_path / "reinstalled")
    path = reinstalled.directory / "ana/rows"
    for empty in (path, path / "lost+found"):
        empty.mkdir(parents=True)
        with pytest.raises(VolumeUnavailable, match="rows is missing on n1"):
            await reinstalled.start_task("rows")
    (path / "table").write_text("restored")
    await reinstalled.start_task("rows")


async def test_volume_that_moved_to_another_disk_is_missing_without_that_disk(tmp_path: Path) -> None:
    host = Host(Wire(), "n1", tmp_path)
    path = host.directory / "ana/rows"
    mount_point = tmp_path / "mount-point"
    disk = tmp_path / "disk"
    await host.start_task("rows")
    disk.mkdir()
    (disk / "table").write_text("rows")
    path.rename(mount_point)
    disk.rename(path)
    await host.start_task("rows")
    path.rename(disk)
    mount_point.rename(path)
    with pytest.raises(VolumeUnavailable, match="rows is missing on n1"):
        await host.start_task("rows")


@asynccontextmanager
async def home_with_volumes(root: Path) -> AsyncIterator[tuple[HomeService, VolumeRegistry]]:
    async with running(CountingLedger()) as node:
        labels = (
            ("services", "instances"),
            ("volumes", PERSONAL_VOLUMES_ROOT),
            ("volumes-writable", PERSONAL_VOLUMES_ROOT),
        )
        node.effects.post(ResourcesMeasured(NODE, NODE, Resources(), labels))
        host = Host(Wire(), "n1", root)
        secrets = JobSecrets(KeyRing(bytes(32)))
        host.volumes.follow(node.effects.machine, node.effects.post)
        images = cast(ImageExchange, None)
        yield HomeService(node.effects, images, secrets, image_required=False, volumes=host.volumes), host.book


def service(*, plan: bool = False, replicas: int = 1) -> DeployService:
    return DeployService("ana", "db", replace(using("service"), kind=JobKind.SERVICE), replicas, None, 0.0, plan)


def schedule(every: str = "1h") -> Schedule:
    return Schedule("ana", "backup", 0, "", using("schedule"), every, "UTC")


async def test_only_accepted_requests_create_volumes(tmp_path: Path) -> None:
    async with home_with_volumes(tmp_path) as (home, book):
        assert (await home.forecast("ana", using("job"))).places == {"n1": 1}
        await home.deploy(service(plan=True))
        await home.set_schedule(schedule(), new=False, test=True, by="ana")
        await home.resolve_site_spec("ana", using("site"))
        with pytest.raises(InvalidSpec):
            await home.deploy(service(replicas=-1))
        with pytest.raises(InvalidSpec):
            await home.set_schedule(schedule("1s"), new=False, test=False, by="ana")
        with pytest.raises(InvalidSpec):
            await home.submit_all("ana", [using("listed"), replace(SPEC, time_limit_s=-1.0)])
        nameless = replace(SPEC, files=Files(volumes=(Volume(name=PERSONAL_VOLUMES_ROOT, target="/data"),)))
        with pytest.raises(InvalidValue, match=r"\[1\]"):
            await home.submit_all("ana", [using("listed"), nameless])
        assert book.table.entries() == []
        await home.submit("ana", using("job"))
        await home.submit_all("ana", [using("listed"), using("listed", "job")])
        await home.deploy(service())
        await home.set_schedule(schedule(), new=False, test=False, by="ana")
        assert [volume.name for volume in book.of("ana")] == ["job", "listed", "schedule", "service"]


async def test_dry_runs_apply_the_same_limits_as_real_requests(tmp_path: Path) -> None:
    async with home_with_volumes(tmp_path) as (home, book):
        book.merge(UserVolume("ana", f"v{number}", "n1", 1) for number in range(VOLUMES_PER_OWNER_MAX - 1))
        await home.request(SetSetting("user/bo", User(submitted_jobs_max=1), 0.0))
        await home.submit("bo", SPEC)
        for request in (home.forecast, home.submit):
            with pytest.raises(Busy, match="the limit is 1000"):
                await request("ana", using("one", "two"))
            with pytest.raises(OwnerOverloaded):
                await request("bo", using("one"))
        with pytest.raises(Busy, match="the limit is 1000"):
            await home.submit_all("ana", [using("one"), using("two")])
        assert len(book.table.entries()) == VOLUMES_PER_OWNER_MAX - 1


async def test_forecast_accepts_secrets_and_configs(tmp_path: Path) -> None:
    files = Files(secrets=(Secret(name="key", content=b"x"),), configs=(Config(target="/etc/x", content=b"x"),))
    async with home_with_volumes(tmp_path) as (home, _):
        await home.forecast("ana", replace(SPEC, files=files))


async def test_multi_node_job_with_a_user_volume_is_refused_and_creates_no_volume(tmp_path: Path) -> None:
    async with home_with_volumes(tmp_path) as (home, book):
        with pytest.raises(InvalidSpec, match="stored on one node"):
            await home.submit("ana", replace(using("shared"), gang=Gang(nodes=2)))
        assert book.table.entries() == []


async def test_forecast_reports_a_missing_volume_and_an_exceeded_quota(tmp_path: Path) -> None:
    async with home_with_volumes(tmp_path) as (home, book):
        book.merge([UserVolume("ana", "rows", "n1", 1, created=True)])
        forecast = await home.forecast("ana", using("rows"))
        assert (forecast.places, forecast.start_in_s) == ({}, None)
        assert "rows is missing on n1" in forecast.why.summary
        await home.request(SetSetting("licence/sol", Licence(count=1), 0.0))
        forecast = await home.forecast("ana", replace(SPEC, queueing=Queueing(licences={"sol": 2})))
        assert (forecast.places, forecast.start_in_s, forecast.never) == ({}, None, True)


async def test_failover_agent_neither_reports_nor_replaces_the_volumes_of_its_node(tmp_path: Path) -> None:
    host = Host(Wire(), "n1", tmp_path, has_disk=False)
    entry = UserVolume("ana", "rows", "n1", 1, created=True)
    await host.book.offer([entry])
    assert await host.volumes.describe_missing("ana", using("rows")) == ""
    for name in ("rows", "new"):
        with pytest.raises(VolumeUnavailable, match="the host of n1 is unreachable"):
            await host.start_task(name)
    assert (host.events, host.book.of("ana")) == ([], [entry])


async def test_job_with_volumes_on_two_nodes_is_refused_with_their_locations(tmp_path: Path) -> None:
    async with home_with_volumes(tmp_path) as (home, book):
        book.merge([UserVolume("ana", "v1", "n1", 1), UserVolume("ana", "v2", "n2", 1)])
        with pytest.raises(InvalidValue, match="but v1 is on n1, v2 is on n2") as refusal:
            await home.submit("ana", using("v1", "v2"))
        assert refusal.value.value == "v2"


async def test_plan_warns_about_a_volume_on_a_drained_node(tmp_path: Path) -> None:
    async with home_with_volumes(tmp_path) as (home, _):
        assert not (await home.deploy(replace(service(), plan=True))).warnings
        await home.submit("ana", using("service"))
        await home.request(Drain(None, 0.0))
        plan = await home.deploy(replace(service(), plan=True))
        assert not plan.would_fail
        assert "a new instance would wait: 1 node cordoned" in plan.warnings[0]
