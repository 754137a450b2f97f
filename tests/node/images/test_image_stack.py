"""Tests for resolving users, groups and paths in stacked images, as their container sees them."""

from pathlib import Path

import pytest

from node.images.errors import ImageError
from node.images.stack import ContainerUser, find_user, merged_directories, real_path

PASSWD = """root:x:0:0:root:/root:/bin/sh
web:x:33:34:Web,,,:/srv/web:/bin/false
odd:x:70000:1::/:
"""
GROUP = """root:x:0:
www:x:34:web
video:x:44:ana,web
render:x:109:web
far:x:70000:web
webs:x:45:webmaster
adm:x:4:root,web2
broken
"""


@pytest.fixture
def root(tmp_path: Path) -> Path:
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc/passwd").write_text(PASSWD)
    (tmp_path / "etc/group").write_text(GROUP)
    return tmp_path


@pytest.mark.parametrize(
    ("wanted", "expected"),
    [
        ("web", ContainerUser(33, 34, "/srv/web", (44, 109))),
        ("33", ContainerUser(33, 34, "/srv/web", (44, 109))),
        ("web:video", ContainerUser(33, 44, "/srv/web")),
        ("web:7", ContainerUser(33, 7, "/srv/web")),
        ("1000", ContainerUser(1000, 0, "/")),
        ("root", ContainerUser(0, 0, "/root", (4,))),
    ],
)
def test_user_without_explicit_group_gets_all_supplementary_groups(
    root: Path, wanted: str, expected: ContainerUser
) -> None:
    assert find_user((root,), wanted) == expected


@pytest.mark.parametrize("wanted", ["nobody", "web:nobody", "odd", "70000", "web:70000"])
def test_unknown_or_out_of_range_user_is_named_in_error(root: Path, wanted: str) -> None:
    with pytest.raises(ImageError, match=wanted.partition(":")[2] or wanted):
        find_user((root,), wanted)


def test_symlinks_resolve_across_images_and_never_escape(tmp_path: Path) -> None:
    upper = tmp_path / "upper"
    lower = tmp_path / "lower"
    for directory in (upper / "run/app", lower / "run/app", lower / "srv", lower / "opt"):
        directory.mkdir(parents=True)
    (lower / "var").symlink_to("../../../srv")
    (lower / "srv/run").symlink_to("/run")
    (lower / "circle").symlink_to("circle")
    (upper / "opt").write_text("hides what is below")
    roots = (upper, lower)
    paths = [real_path(roots, path) for path in ("/var/run/app/new", "/var/../x", "/", "/circle/x")]
    assert paths == ["run/app/new", "x", "", None]
    assert merged_directories(roots, "/run/app") == [upper / "run/app", lower / "run/app"]
    assert merged_directories(roots, "/srv") == [lower / "srv"]
    assert merged_directories(roots, "/opt") == merged_directories(roots, "/absent") == []
