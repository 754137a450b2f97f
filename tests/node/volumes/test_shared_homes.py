"""Which hosts' `homes` directories count as the shared one."""

import pytest

from node.volumes.shared_homes import Directory, compare, source_digests

NFS = Directory("a", 7, is_remote=True, has_files=True)
SERVER = Directory("a", 7, is_remote=False, has_files=True)
SQUASHED = Directory("", 7, is_remote=True, has_files=True)
OTHER_EXPORT = Directory("", 8, is_remote=True, has_files=True)
EMPTY = Directory("", 7, is_remote=False, has_files=False)
EMPTY_EXPORT = Directory("", 9, is_remote=True, has_files=False)
LOCAL = Directory("b", 7, is_remote=False, has_files=True)
BY_NAME = SQUASHED._replace(sources=source_digests("files:/homes", "rw,addr=10.0.0.1", "."))
BY_ADDRESS = SQUASHED._replace(sources=source_digests("10.0.0.1:/", "rw,addr=10.0.0.1", "homes"))
SECOND_ADDRESS = SQUASHED._replace(sources=source_digests("files:/homes/", "rw,addr=10.0.0.2", "."))
OTHER_DISK = SQUASHED._replace(sources=source_digests("files:/scratch", "rw,addr=10.0.0.1", "."))
OTHER_SERVER = SQUASHED._replace(sources=source_digests("old:/homes", "rw,addr=10.0.0.3", "."))
UNMARKED = Directory("", 7, is_remote=False, has_files=True)


@pytest.mark.parametrize(
    ("directories", "expected"),
    [
        ([NFS, NFS, SERVER], "..."),
        ([SQUASHED, SQUASHED, LOCAL], "..x"),
        ([SQUASHED, LOCAL], ".x"),
        ([BY_NAME, UNMARKED], ".x"),
        ([SQUASHED, NFS, NFS], "x.."),
        ([BY_NAME, BY_ADDRESS, SQUASHED], "..."),
        ([BY_NAME, SECOND_ADDRESS], ".."),
        ([OTHER_DISK, BY_NAME, BY_ADDRESS], "x.."),
        ([OTHER_SERVER, BY_NAME, BY_NAME], "x.."),
        ([OTHER_SERVER, OTHER_DISK, BY_NAME], "???"),
        ([EMPTY, EMPTY], ".."),
        ([EMPTY, EMPTY, SERVER], "xx."),
        ([EMPTY, SQUASHED], "x."),
        ([EMPTY_EXPORT, EMPTY_EXPORT, SERVER], "xx."),
        ([LOCAL, NFS], "x."),
        ([LOCAL, SERVER, SERVER], "x.."),
        ([OTHER_EXPORT, SQUASHED, SQUASHED], "x.."),
        ([OTHER_EXPORT, SQUASHED], "??"),
        ([LOCAL, SERVER], "??"),
        ([UNMARKED, UNMARKED, UNMARKED], "???"),
    ],
)
def test_only_less_plausible_directories_are_excluded(directories: list[Directory], expected: str) -> None:
    """`expected` has "x" for a host without sites, "?" for one that only reports a difference, and otherwise "."."""
    directories = [Directory.from_label(directory.to_label()) for directory in directories]
    found = ""
    for index, mine in enumerate(directories):
        difference = compare(mine, {f"n{other}": view for other, view in enumerate(directories) if other != index})
        found += "x" if difference.excludes_sites else "?" if difference.reason else "."
    assert found == expected


def test_release_0_10_reads_the_same_flags_from_a_label_with_sources() -> None:
    directory = BY_NAME._replace(is_remote=False, has_files=False, sources=frozenset({0xFFFF}))
    _, _, flags = directory.to_label().split(":")
    assert not {"r", "f"} & set(flags)
