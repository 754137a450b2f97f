"""Compile Fofoca's C programs next to their sources, so that agents need no compiler.

Run `python -m node.containers.runtime.programs` when building a package.
"""

from __future__ import annotations

import shutil

from node.containers.runtime import launcher, steps, supervisor
from node.containers.runtime.lxc import cgroup_joiner

SOURCES = (supervisor.SOURCE, launcher.SOURCE, steps.SOURCE)


def main() -> None:
    built = {source: supervisor.ensure_compiled(source, source.parent) for source in SOURCES}
    if lxc_execute := shutil.which("lxc-execute"):  # needed to test the library
        built[cgroup_joiner.SOURCE] = cgroup_joiner.build(cgroup_joiner.SOURCE.parent, lxc_execute)
    for source, program in built.items():
        for existing in source.parent.glob(f"{source.stem}-*"):
            if existing != program:
                existing.unlink()
        if program is not None:
            program.chmod(0o755)  # override the umask: container users execute it


if __name__ == "__main__":
    main()
