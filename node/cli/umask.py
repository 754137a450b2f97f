"""Returns this process's umask, for programs that are started elsewhere on its behalf."""

from __future__ import annotations

import os


def current_umask() -> int:
    """Return the umask, which can only be read by setting it."""
    mask = os.umask(0o077)
    os.umask(mask)
    return mask
