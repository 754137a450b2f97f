"""Check that an emulated host's own mounts, cgroups, routes, firewall rules and kernel settings are unchanged."""

import json
import re
from pathlib import Path

from tests import host_state
from tests.hosts.machines import Host

AUTOMOUNTED = re.compile(r"mounts: /(home|projects)/\w+ nfs4 .*\(added\)")
SIZED_AT_BOOT = re.compile(
    r"sysctls: (net/ipv4/(tcp|udp)_mem|kernel/threads-max|user/\w+|fs/\w+/max_user_(watches|marks)) "
)
"""The kernel derives these settings from the free memory, which differs by a few pages between boots."""


def remember_own_state(host: Host) -> None:
    """Store a snapshot for `changes`. Call this before Fofoca is installed."""
    mount_home(host)
    host.disk.with_suffix(".state").write_text(_snapshot(host))


def mount_home(host: Host) -> None:
    """Make autofs mount the user's home directory, as a login does. `changes` then detects if it is unmounted."""
    host.wait_until("stat --file-system /home/ana/ /data && mountpoint /home/ana && mountpoint /data")


def changes(host: Host, *, installed: bool = True) -> list[str]:
    """Return the changes that Fofoca must not make. If it is not `installed`, this includes its leftovers."""
    before = json.loads(host.disk.with_suffix(".state").read_text())
    after = json.loads(_snapshot(host))
    differences = host_state.differences(before, after, installed)
    return [line for line in differences if not (AUTOMOUNTED.match(line) or SIZED_AT_BOOT.match(line))]


def _snapshot(host: Host) -> str:
    return host.run("python3 -", stdin=Path(host_state.__file__).read_bytes())
