"""Find the name of the local time zone, from `TZ` or else from the host's configuration."""

from __future__ import annotations

import os
from pathlib import Path

ZONEINFO_DIRECTORY = "/zoneinfo/"


def local_timezone() -> str:
    """Return the local time zone's name, such as America/Sao_Paulo, or UTC if it cannot be determined."""
    name = os.environ.get("TZ", "").removeprefix(":")
    if name and Path("/usr/share/zoneinfo", name).is_file():
        return name
    return os.path.realpath("/etc/localtime").partition(ZONEINFO_DIRECTORY)[2] or "UTC"
