"""Find the programs that the package bundles: LXC, busybox, Caddy, etcd and restic.

A checkout or a wheel has no bundle, and uses the host's programs. The bundle is never added to this process's PATH,
because users' jobs would inherit it.
"""

import os
import shutil
import sys
from pathlib import Path

PACKAGE_PREFIX = "/usr/lib/fofoca"
DIRECTORIES = (Path(PACKAGE_PREFIX, "libexec"),) if sys.prefix == PACKAGE_PREFIX else ()


def search_path(*fallbacks: str) -> str:
    """Return a search path with the bundle, the directories of PATH, and `fallbacks`, in this order."""
    return os.pathsep.join((*map(str, DIRECTORIES), os.environ.get("PATH", os.defpath), *fallbacks))


def find(name: str, *fallbacks: str) -> str | None:
    """Return the path of the bundled program or else of the host's, or None if neither exists."""
    return shutil.which(name, path=search_path(*fallbacks))
