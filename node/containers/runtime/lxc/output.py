"""Locate the job steps of LXC containers."""

import os
from pathlib import Path

from node.containers.runtime import launcher, steps
from node.containers.runtime.lxc.parts import LxcParts
from node.containers.runtime.output import ContainerOutput


class LxcOutput(ContainerOutput):
    def __init__(self, parts: LxcParts) -> None:
        super().__init__(parts.index)
        self._warm = parts.warm

    def steps_path(self, name: str) -> Path | None:
        path = f"{self._index.root}/{name}/{steps.STEPS}"  # saved here on exit from a warm container
        if not os.path.exists(path):
            path = steps_file(self._index.root, self._warm.occupied_container(name) or name)
        try:
            return Path(path) if os.lstat(path).st_size else None
        except OSError:
            return None


def steps_file(root: Path, container: str) -> str:
    return f"{root}/{container}/fs/delta{launcher.JOB_DIRECTORY}/{steps.STEPS}"
