"""Find the processes that users have started on this host outside of Fofoca."""

from contextlib import suppress
from pathlib import Path

from node.host.accounts import NOBODY, first_regular_uid

NO_LOGIN = "4294967295"


def has_user_session() -> bool:
    """Return whether a regular user has a process outside of containers and system services. This call blocks."""
    regular_uids = range(first_regular_uid(), NOBODY)
    own_namespace = Path("/proc/self/ns/pid").readlink()
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # The process has exited.
            if process.stat().st_uid in regular_uids and (process / "ns/pid").readlink() == own_namespace:
                is_service = "/system.slice/" in (process / "cgroup").read_text()
                if not is_service or (process / "loginuid").read_text() != NO_LOGIN:
                    return True
    return False
