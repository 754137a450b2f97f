"""Build and install command.c, the launcher that hands repeated commands to the command server."""

import os
import shutil
import sys
from pathlib import Path

from node.containers.runtime import compiler

COMMAND_LAUNCHER = compiler.Program("command")
FILE_NAME = "fofoca-launcher"
PACKAGED = Path(sys.executable).with_name(FILE_NAME)
"""The launcher of the packages, which exists on every host that has their interpreter."""


def install(target: Path, cache: Path) -> Path | None:
    """Copy the launcher to a path that upgrades do not remove, and return that path. Raises OSError.

    Return None if no compiler works, or if the file system forbids programs.
    """
    program = compiler.ensure_compiled(COMMAND_LAUNCHER, cache)
    if program is None:
        return None
    temporary = target.with_name(f"{target.name}.new")
    shutil.copyfile(program, temporary)
    temporary.chmod(0o755)
    temporary.replace(target)
    return target if os.access(target, os.X_OK) else None
