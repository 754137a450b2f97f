"""A service gets volumes for its image's VOLUME paths, shares volumes only on request, and keeps them together."""

from pathlib import Path

import pytest
from msgspec.structs import replace
from trio.testing import MockClock

from node.base.errors import InvalidValue
from node.volumes import implied
from node.volumes.destinations import related
from node.volumes.instance_volumes import UNUSED_S, InstanceVolumes
from scheduler.model.errors import OperationNotAllowed
from scheduler.model.job import Constraint, Operator
from scheduler.model.service import Service, ServiceVersion
from scheduler.model.spec.files import Files, Tmpfs, Volume
from scheduler.model.spec.service import ServiceMember
from scheduler.model.task import Allocation, AllocationId
from scheduler.placement.requirements import requirements
from scheduler.services.shared_volumes import check_other_writers, check_writers
from tests.node.shell import Wire
from tests.node.volumes.volume_host import Host, using


def test_image_volume_is_added_only_where_nothing_is_mounted() -> None:
    spec = replace(using("data"), files=replace(using("data").files, tmpfs=(Tmpfs(target="/cache", size_bytes=4096),)))
    assert implied.unmounted(spec, ["/cache", "/data", "/data/inner"]) == ["/data/inner"]
    extended = implied.with_image_volume(spec, "/data/inner")
    assert extended is not None
    assert (len(extended.files.personal_volumes), implied.without_image_volumes(extended)) == (2, spec)
    assert implied.with_image_volume(spec, "/sys/fs/cgroup") is None


def test_root_volume_carries_its_requirement_and_must_be_a_whole_volume() -> None:
    root = Volume(name="own", folder="box", target="/")
    spec = implied.with_root_volume(replace(using(), files=Files(volumes=(root,))))
    assert (spec.files.root_volume, implied.with_root_volume(spec)) == ("box", spec)
    assert Constraint("files", Operator.HAS, ("root-volume",)) in requirements(spec)
    for bad in (replace(root, folder="box/d"), replace(root, name="homes"), replace(root, read_only=True)):
        with pytest.raises(InvalidValue, match="mounted at /"):
            implied.with_root_volume(replace(using(), files=Files(volumes=(bad,))))


def test_second_writer_needs_consent_once() -> None:
    one = Service("ana", "db", 1, "n1", (ServiceVersion(1, using("data")),), 1)
    two = replace(one, replicas=2)
    for old in (None, one):
        with pytest.raises(OperationNotAllowed, match="write to the volume data"):
            check_writers(old, two, allowed=False)
    check_writers(one, two, allowed=True)
    check_writers(two, replace(one, replicas=3), allowed=False)


def test_separate_services_share_a_volume_only_within_a_project() -> None:
    def service(name: str, path: str, project: str = "", replicas: int = 1) -> Service:
        spec = replace(using(path), project=project)
        return Service("ana", name, 1, "n1", (ServiceVersion(1, spec),), 1, replicas=replicas)

    database = service("db", "data/db", "shop")
    for old in (None, service("copy", "data", replicas=0)):
        with pytest.raises(OperationNotAllowed, match="copy and db both write to the volume data"):
            check_other_writers(old, service("copy", "data"), [database])
    check_other_writers(service("copy", "data"), service("copy", "data"), [database])
    check_other_writers(None, service("copy", "data"), [replace(database, replicas=0)])
    check_other_writers(None, service("logs", "data/logs"), [database])
    check_other_writers(None, service("backup", "data", "shop"), [database])


async def test_instance_finds_its_private_volume_until_it_has_left_the_node(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    host = Host(Wire(), "n1", tmp_path)
    volumes = InstanceVolumes(host.volumes)
    spec = implied.with_instance_volumes(replace(using(), service=ServiceMember("web", 1, 1)), ["/data", "/proc/x"])
    first, restarted, other = [
        await volumes.add(Allocation(id=AllocationId(job, 0, attempt), home="n1", owner="ana", spec=spec))
        for job, attempt in ((1001, 1), (1001, 2), (2001, 1))
    ]
    assert first.spec.files.volumes == restarted.spec.files.volumes != other.spec.files.volumes
    paths = [
        host.directory / "ana" / mount.folder
        for allocation in (first, other)
        for mount in allocation.spec.files.volumes
    ]
    for path in paths:
        path.mkdir()
    for expected in ([True, True], [True, False]):
        await volumes.sweep(lambda: [restarted])
        assert [path.exists() for path in paths] == expected
        autojump_clock.jump(UNUSED_S)


def test_volumes_of_related_services_and_snapshots_belong_together() -> None:
    specs = [using("a", "b"), using("b", "container.box"), using("c")]
    stored = ["a", "b", "c", "container.box", "container.box.snap0", "container.boxer"]
    assert related(specs, stored, "container.box.snap0") == ({"a", "b", *stored[3:5]}, specs[:2])
