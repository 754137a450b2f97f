"""Adapt a release's fixtures and helpers to the current code, so that its tests reach their own assertions.

Never change an assertion here. A test whose result has changed belongs in `expected.py`.
"""

import shutil
from pathlib import Path
from typing import NamedTuple

from tests.end_to_end.command_line import BUSYBOX_LAB
from tests.upgrade import released

CURRENT_FILES = (
    # This file assembles a node from its internal parts.
    "tests/node/api/conftest.py",
    # These files imitate the agent that serves the console, which always has the console's version.
    "tests/end_to_end/canned_cluster.py",
    "tests/end_to_end/canned_overviews.py",
    "tests/end_to_end/canned_workloads.py",
)


class Edit(NamedTuple):
    """A replacement of text that occurs exactly once in a released file."""

    file: str
    old: str
    new: str


EDITS = {
    "a346c97": (
        Edit("tests/end_to_end/test_container_reuse.py", "warm_containers.PREFIX", "warm_containers.WARM_PREFIX"),
        # test_host_users.py leaves a file with this name. The release ran the two files in different parts.
        Edit("tests/end_to_end/slurm/test_imported_preemption.py", "-e go ]", "-e end ]"),
        Edit("tests/end_to_end/slurm/test_imported_preemption.py", 'write("go"', 'write("end"'),
        # The drain dialog now starts in its field for a reason.
        Edit(
            "tests/end_to_end/browser.py",
            "self.type(name)",
            """self.run("document.getElementById('confirm-name').focus()"); self.type(name)""",
        ),
        # The comparison ignores one line of detail before Slurm's message. An unknown partition now has two.
        Edit(
            "tests/node/slurm/conformance.py",
            r"error: .*\n(?=",
            r"error: .*\n(?:\1: error: invalid partition specified: .*\n)?(?=",
        ),
    ),
    "f9d69a1": (
        Edit(
            "tests/end_to_end/test_container_reuse.py",
            'layer_usage, "LEFTOVER_BYTES_MAX"',
            '"node.containers.runtime.lxc.filesystems.LEFTOVER_BYTES_MAX"',
        ),
    ),
    "6a51c10": (
        Edit("tests/fofoca/test_own_modules.py", '[])], b"")', "[])])"),
        Edit("tests/end_to_end/test_lxc_files.py", "BASE + 1000}, BASE)", "BASE + 1000}, (BASE, BASE))"),
        Edit("tests/end_to_end/test_lxc_files.py", "BASE), BASE, modes)", "BASE), (BASE, BASE), modes)"),
        Edit("tests/end_to_end/test_lxc_files.py", '{"0": BASE}, BASE,', '{"0": BASE}, (BASE, BASE),'),
    ),
}


def adapt(tree: Path, commit: str) -> None:
    """Copy the current fixtures into a release's tree, and apply that release's edits."""
    for name in CURRENT_FILES:
        if (tree / name).parent.exists():
            shutil.copyfile(released.REPOSITORY / name, tree / name)
    for path in tree.glob("tests/end_to_end/command_line.py"):  # The releases' labs used busybox by default.
        path.write_text(path.read_text().replace('"FOFOCA_LAB": self.', f'**{BUSYBOX_LAB}, "FOFOCA_LAB": self.'))
    for edit in EDITS.get(commit[:7], ()):
        path = tree / edit.file
        source = path.read_text()
        assert source.count(edit.old) == 1, f"{edit.file} must contain {edit.old!r} once. Correct its entry in EDITS."
        path.write_text(source.replace(edit.old, edit.new))
