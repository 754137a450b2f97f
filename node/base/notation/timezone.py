"""Names the time zone of this host's clock, or of the user who set another one."""

from __future__ import annotations

import os
from pathlib import Path

ZONEINFO_DIRECTORY = "/zoneinfo/"


def local_timezone() -> str:
    """Return a name such as America/Sao_Paulo; UTC where none is to be found."""
    if (name := os.environ.get("TZ", "").removeprefix(":")) and Path("/usr/share/zoneinfo", name).is_file():
        return name
    return os.path.realpath("/etc/localtime").partition(ZONEINFO_DIRECTORY)[2] or "UTC"
