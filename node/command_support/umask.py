"""Read this process's umask, so that programs started remotely on its behalf can inherit it."""

from __future__ import annotations

import os


def current_umask() -> int:
    """Return the umask. Reading it requires setting it temporarily."""
    mask = os.umask(0o077)
    os.umask(mask)
    return mask
