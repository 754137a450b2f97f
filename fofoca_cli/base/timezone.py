"""Find the name of the local time zone, from `TZ` or else from the host's configuration."""

import os
import re
import sys
from pathlib import Path

lazy import tzlocal

ZONEINFO_FILE = re.compile(r"/zoneinfo(?:\.default)?/(.+)")  # macOS has the suffix.


def local_timezone() -> str:
    """Return the local time zone's name, such as America/Sao_Paulo, or UTC if it cannot be determined."""
    name = os.environ.get("TZ", "").removeprefix(":")
    if name and Path("/usr/share/zoneinfo", name).is_file():
        return name
    if sys.platform == "win32":
        return str(tzlocal.get_localzone_name() or "UTC")
    match = ZONEINFO_FILE.search(os.path.realpath("/etc/localtime"))
    return match[1] if match else "UTC"
