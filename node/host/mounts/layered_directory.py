"""Mount a writable directory on top of shared read-only layers, with overlayfs.

A layered directory has three subdirectories. `UPPER` receives all writes, `MERGED` is the mount point, and the third
belongs to the kernel. `UPPER` stays visible beside the mount, so that `du` and size limits count only the writes.
"""

import os
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from node.host.durable_file import closing_fd
from node.host.mounts import mount_calls

UPPER = ".upper"
MERGED = ".merged"
_KERNEL = ".kernel"


def mount_layers(directory: Path, layers: Sequence[Path]) -> Path:
    """Mount `directory/UPPER` on `layers`, of which the last is on top. Return the mount point.

    Raises MountError or OSError.
    """
    for name in (MERGED, _KERNEL):
        (directory / name).mkdir(exist_ok=True)
    with ExitStack() as stack:

        def descriptor_path(path: Path) -> str:
            descriptor = stack.enter_context(closing_fd(os.open(path, os.O_PATH | os.O_CLOEXEC)))
            return f"/proc/self/fd/{descriptor}"

        # The options must fit in one page, and paths can contain separators. Descriptors avoid both problems.
        upper = descriptor_path(directory / UPPER)
        work = descriptor_path(directory / _KERNEL)
        lowers = [descriptor_path(layer) for layer in reversed(layers)]
        # Without redirect_dir, a task could not rename a directory of a layer.
        options = f"lowerdir={':'.join(lowers)},upperdir={upper},workdir={work},redirect_dir=on,index=off"
        mount_calls.mount("overlay", directory / MERGED, f"{options},volatile")
    return directory / MERGED


def visible_path(directory: Path) -> Path:
    """Return the path at which the files of a plain or layered directory appear."""
    if os.path.ismount(directory / MERGED):
        return directory / MERGED
    return directory


def unsupported_reason(parent: Path) -> str:
    """Return the reason why layered directories cannot be mounted below `parent`, or "" if they can."""
    with tempfile.TemporaryDirectory(dir=parent) as name:
        directory = Path(name)
        for subdirectory in (UPPER, "layer"):
            (directory / subdirectory).mkdir()
        try:
            mount_calls.detach(mount_layers(directory, [directory / "layer"]))
        except mount_calls.MountError as error:
            return str(error)
    return ""
