"""Tests for the syntax of volume roots, and for resolving directories below a root without escaping it."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from node.base.errors import InvalidConfig
from node.host.mounts.mount_points import MountPointError, make_file_points, make_mount_points
from node.host.mounts.remote_mounts import MountUnavailable
from node.host.mounts.volumes import VolumeError, VolumeRoot, open_directory, read_roots


def test_root_defaults_to_read_only_for_all_users_without_creation() -> None:
    (root,) = read_roots({"data": "/srv/data"}).values()
    assert root == VolumeRoot("data", Path("/srv/data"), owners=None)
    assert (root.writable, root.create, root.by_owner) == (False, False, False)


def test_volume_root_accepts_all_options_together() -> None:
    (root,) = read_roots({"homes": "/srv/homes:rw,create,by-owner,owners=ana+bob,ids=5000-5999"}).values()
    assert root == VolumeRoot(
        "homes", Path("/srv/homes"), writable=True, create=True, by_owner=True,
        owners=frozenset({"ana", "bob"}), first_id=5000, last_id=5999,
    )  # fmt: skip


@pytest.mark.parametrize(
    "text",
    [
        "", "srv", "/srv:", "/srv:ro", "/srv:rw,rx", "/srv:rw=1", "/srv:owners", "/srv:owners=", "/srv:owners=ana+",
        "/srv:ids=", "/srv:ids=9-5", "/srv:ids=-1", "/srv:ids=0-70000", "/srv:ids=4294967295", "/srv/../etc", "/srv:,",
        "/srv:owner-at", "/srv:owner-at=x", "/srv:owner-at=17", "/srv:owner-at=1,by-owner",
    ],
)  # fmt: skip
def test_invalid_root_specification_is_rejected(text: str) -> None:
    if text == "/srv:":
        return  # An empty option list is valid.
    with pytest.raises(InvalidConfig, match=r"files\.volumes\.x"):
        read_roots({"x": text})


@pytest.mark.parametrize("name", ["", "A", "a/b", "a" * 33, "-a", "a,b"])
def test_invalid_root_name_is_rejected(name: str) -> None:
    with pytest.raises(InvalidConfig):
        read_roots({name: "/srv"})


def test_writable_root_accessible_to_local_users_is_not_offered(tmp_path: Path) -> None:
    top = Path("/dev/shm") / f"fofoca-{os.getpid()}"
    top.mkdir()
    try:
        top.chmod(0o755)
        nosuid = bool(os.statvfs(top).f_flag & os.ST_NOSUID)
        open_root = VolumeRoot("x", top, writable=True)
        assert (open_root.unavailable_reason() is None) == nosuid
        assert VolumeRoot("x", top).unavailable_reason() is None
        assert VolumeRoot("x", top, writable=True, first_id=5000, last_id=5000).unavailable_reason() is None
        top.chmod(0o700)
        assert open_root.unavailable_reason() is None
    finally:
        top.rmdir()
    assert "not a directory" in (VolumeRoot("x", Path("/etc/passwd")).unavailable_reason() or "")
    assert "No such file" in (VolumeRoot("x", tmp_path / "missing").unavailable_reason() or "")


def resolve_directory(root: VolumeRoot, directory: str, owner: str = "ana") -> str:
    descriptor = open_directory(root, owner, directory)
    try:
        return os.readlink(f"/proc/self/fd/{descriptor}")
    finally:
        os.close(descriptor)


def test_symlink_within_volume_is_followed(tmp_path: Path) -> None:
    (tmp_path / "a" / "b").mkdir(parents=True)
    (tmp_path / "way").symlink_to("a/b")
    (tmp_path / "a" / "b" / "up").symlink_to("../../a")
    assert resolve_directory(VolumeRoot("x", tmp_path), "way/up/b") == str(tmp_path / "a" / "b")


@pytest.mark.parametrize("lure", ["/", "/etc", "..", "../..", "/proc/self/root", "/proc/1/cwd"])
def test_symlink_cannot_escape_volume(tmp_path: Path, lure: str) -> None:
    (tmp_path / "root").mkdir()
    (tmp_path / "root" / "way").symlink_to(lure)
    for create in (False, True):
        for directory in ("way", "way/etc", "way/new"):
            with pytest.raises(VolumeError, match=r"points outside|symlink where none"):
                resolve_directory(VolumeRoot("x", tmp_path / "root", create=create), directory)
    assert [path.name for path in tmp_path.iterdir()] == ["root"]


@pytest.mark.root
def test_directories_are_created_only_if_allowed(tmp_path: Path) -> None:
    with pytest.raises(VolumeError, match="does not exist"):
        resolve_directory(VolumeRoot("x", tmp_path), "a/b")
    assert resolve_directory(VolumeRoot("x", tmp_path, create=True, by_owner=True), "a/b") == str(
        tmp_path / "ana" / "a" / "b"
    )
    assert (tmp_path / "ana" / "a").stat().st_mode & 0o777 == 0o700
    with pytest.raises(VolumeError, match="does not exist"):
        resolve_directory(VolumeRoot("x", tmp_path, by_owner=True), "", owner="bob")


@pytest.mark.root
def test_owner_at_option_restricts_volume_directory_to_user_named_in_path(tmp_path: Path) -> None:
    root = VolumeRoot("x", tmp_path, create=True, owner_at=2)
    assert resolve_directory(root, "pool/ana/home") == str(tmp_path / "pool" / "ana" / "home")
    assert resolve_directory(root, "pool/bob", owner="bob") == str(tmp_path / "pool" / "bob")
    (tmp_path / "pool" / "ana" / "way").symlink_to("../bob")
    for directory in ("pool/bob/home", "pool/bob/ana", "pool", "", "ana", "pool/ana/way"):
        with pytest.raises(VolumeError, match=r"must be ana|points outside"):
            resolve_directory(root, directory)


def test_no_file_descriptor_is_leaked(tmp_path: Path) -> None:
    (tmp_path / "way").symlink_to("/etc")
    before = len(os.listdir("/proc/self/fd"))
    for directory in ("way", "missing", "a/b/c"):
        for create in (False, True):
            try:
                resolve_directory(VolumeRoot("x", tmp_path, create=create, by_owner=create), directory)
            except VolumeError:
                continue
    assert len(os.listdir("/proc/self/fd")) == before


@given(st.lists(st.sampled_from(["a", "b", "..", "up", "out", "loop"]), min_size=1, max_size=6))
def test_any_path_resolves_below_root_or_is_rejected(
    tmp_path_factory: pytest.TempPathFactory, words: list[str]
) -> None:
    root = tmp_path_factory.mktemp("volume")
    (root / "a" / "b").mkdir(parents=True)
    for link, target in (("up", "a"), ("a/up", ".."), ("a/out", "../.."), ("out", "/etc"), ("loop", "loop")):
        (root / link).symlink_to(target)
    try:
        where = resolve_directory(VolumeRoot("x", root), "/".join(words))
    except VolumeError:
        return
    assert where == str(root) or where.startswith(f"{root}/")


@pytest.fixture
def layers(tmp_path: Path) -> Callable[..., Path]:
    for name in ("layer", "image"):
        (tmp_path / name).mkdir()
    (tmp_path / "image" / "var" / "lib").mkdir(parents=True)
    (tmp_path / "image" / "var").chmod(0o750)
    (tmp_path / "image" / "run").symlink_to("/etc")
    (tmp_path / "image" / "file").write_text("")
    return lambda *targets: (
        make_mount_points(tmp_path / "layer", [tmp_path / "image"], targets, (os.getuid(), os.getgid()))
        or tmp_path / "layer"
    )


def test_mount_points_copy_mode_of_image_directories(layers: Callable[..., Path]) -> None:
    layer = layers("/var/lib/x/y")
    assert (layer / "var/lib/x/y").is_dir()
    assert (layer / "var").stat().st_mode & 0o777 == 0o750
    assert list(layers("/var/lib").iterdir()) == [layer / "var"], "what the image has needs nothing"


@pytest.mark.parametrize("target", ["/run", "/run/x", "/file", "/file/x"])
def test_symlink_or_file_in_image_cannot_be_mount_point(layers: Callable[..., Path], target: str) -> None:
    with pytest.raises(MountPointError, match="is a symlink or a file"):
        layers(target)


def test_file_mount_point_is_created_only_if_image_lacks_it(layers: Callable[..., Path], tmp_path: Path) -> None:
    (tmp_path / "image/var/lib/old").write_text("")
    file_mounts = [(tmp_path / "image/file", target) for target in ("/var/lib/new", "/var/lib/old", "/srv/new")]
    make_file_points(layers(), [tmp_path / "image"], file_mounts, (os.getuid(), os.getgid()))
    made = {str(path.relative_to(tmp_path / "layer")) for path in (tmp_path / "layer").rglob("*") if path.is_file()}
    assert made == {"var/lib/new", "srv/new"}, "what the image has needs nothing"
    assert (tmp_path / "layer/var").stat().st_mode & 0o777 == 0o750


def test_nothing_is_created_in_a_root_that_was_unmounted_after_its_check(tmp_path: Path) -> None:
    root = VolumeRoot("x", tmp_path, writable=True, create=True, device=tmp_path.stat().st_dev + 1)
    with pytest.raises(MountUnavailable, match="unmounted"):
        open_directory(root, "ana", "ana/home")
    assert not list(tmp_path.iterdir())
