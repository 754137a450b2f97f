"""Which hosts' `homes` directories count as the shared one."""

import pytest

from node.volumes.shared_homes import Directory, compare

NFS = Directory("a", 7, is_remote=True, has_files=True)
SERVER = Directory("a", 7, is_remote=False, has_files=True)
SQUASHED = Directory("", 7, is_remote=True, has_files=True)
OTHER_EXPORT = Directory("", 8, is_remote=True, has_files=True)
EMPTY = Directory("", 7, is_remote=False, has_files=False)
EMPTY_EXPORT = Directory("", 9, is_remote=True, has_files=False)
LOCAL = Directory("b", 7, is_remote=False, has_files=True)
UNMARKED = Directory("", 7, is_remote=False, has_files=True)


@pytest.mark.parametrize(
    ("directories", "expected"),
    [
        ([NFS, NFS, SERVER], "..."),
        ([SQUASHED, SQUASHED, SERVER], "..."),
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
