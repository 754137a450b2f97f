"""A service gets volumes for its image's VOLUME paths, shares volumes only on request, and keeps them together."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from node.base.errors import InvalidValue
from node.containers.volumes import implied
from node.containers.volumes.destinations import related
from scheduler.model.errors import OperationNotAllowed
from scheduler.model.service import Service, ServiceVersion
from scheduler.model.spec.files import Files, Tmpfs, Volume
from scheduler.placement.requirements import requirements
from scheduler.services.shared_volumes import check_writers
from tests.node.containers.volumes.test_own_volumes import using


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
    assert implied.NEEDS_ROOT_VOLUMES in requirements(spec)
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


def test_volumes_of_related_services_and_snapshots_belong_together() -> None:
    specs = [using("a", "b"), using("b", "container.box"), using("c")]
    stored = ["a", "b", "c", "container.box", "container.box.snap0", "container.boxer"]
    assert related(specs, stored, "container.box.snap0") == ({"a", "b", *stored[3:5]}, specs[:2])
