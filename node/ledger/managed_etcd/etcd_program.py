"""Find the installed etcd, choose the options for its version, and interpret its exit messages."""

import functools
import os
import re
import subprocess
from collections.abc import Iterable

from cluster.replication.model import VERSION_MIN, Fault, format_version
from node.host import bundled_programs

OPERATORS_PROGRAM = "/usr/local/bin/etcd"
"""This program replaces an older bundled etcd, which might be unable to open the data that this one has written."""
VERSION_TIMEOUT_S = 20.0
LOG_ENTRIES = 1_000
"""The number of Raft entries between snapshots. etcd holds them in memory, and its default is up to 100,000."""
ENVIRONMENT = {
    "ETCD_UNSUPPORTED_ARCH": "arm64",  # etcd 3.4 requires this on arm64
    "GOGC": "50",  # By default, the heap grows to twice the live data.
}
OPTIONS = (
    "--client-cert-auth",
    "--peer-client-cert-auth",
    # The strict check rejects a new member while another is down, which prevents replacing a failed member.
    # cluster/replication/planner.py protects the quorum instead.
    "--strict-reconfig-check=false",
    "--pre-vote",
    # Hosts are busy with tasks, so a member that is briefly starved must not count as failed.
    "--heartbeat-interval=200",
    "--election-timeout=2000",
    "--auto-compaction-mode=periodic",
    "--auto-compaction-retention=10m",
    f"--snapshot-count={LOG_ENTRIES}",
    "--logger=zap",
    "--log-level=error",  # etcd logs a warning for each gateway write
    "--log-outputs=stderr",
)
EXIT_MESSAGES = (
    (Fault.DISK_FULL, ("no space left on device", "disk quota exceeded")),
    (Fault.CANNOT_LISTEN, ("address already in use", "cannot assign requested address")),
    (Fault.INCOMPATIBLE, ("incompatible with", "downgrade", "flag provided but not defined", "too many learner")),
    (Fault.CANNOT_RUN, ("permission denied", "read-only file system", "out of memory", "too many open files")),
)
"""Texts in etcd's output that show a problem of the host. Rebuilding the member would not fix these."""


def find_program() -> str | None:
    """Return the path of the etcd executable, or None if it is not installed. This call may block."""
    path = bundled_programs.find("etcd", "/usr/local/bin", "/usr/bin")
    if bundled_programs.DIRECTORIES and os.path.exists(OPERATORS_PROGRAM):
        path = max(path, OPERATORS_PROGRAM, key=_version_or_empty)
    return os.path.realpath(path) if path else None


def installed_version() -> tuple[int, ...]:
    """Return the version of the installed etcd, or () if it is missing or does not run. This call may block."""
    return _version_or_empty(find_program())


def _version_or_empty(program: str | None) -> tuple[int, ...]:
    try:
        if program is None:
            return ()
        return _version_of(program, os.stat(program).st_ctime_ns)
    except OSError, subprocess.SubprocessError:
        return ()


@functools.lru_cache(maxsize=2)
def _version_of(program: str, changed_ns: int) -> tuple[int, ...]:
    """Run `etcd --version`. `changed_ns` invalidates the cache after an upgrade."""
    done = subprocess.run(
        [program, "--version"], capture_output=True, text=True, env=ENVIRONMENT, timeout=VERSION_TIMEOUT_S, check=True
    )
    return parse_version(done.stdout)


def parse_version(text: str) -> tuple[int, ...]:
    """Return the first version number in `text`, or () if there is none."""
    match = re.search(r"(\d+)\.(\d+)\.(\d+)", text)
    return tuple(map(int, match.groups())) if match else ()


def unusable_reason() -> str:
    """Return the reason why this host's etcd cannot be used, or "" if it can. This call may block."""
    version = installed_version()
    if not version and find_program() is None:
        return "does not have etcd installed (on Debian: apt-get install etcd-server)"
    if not version:
        return "has an etcd that fails to run `etcd --version`"
    if version < VERSION_MIN:
        return f"has etcd {format_version(version)}, but needs {format_version(VERSION_MIN)} or newer"
    return ""


def promotion_warning(versions: Iterable[tuple[int, ...]]) -> str:
    """Return a warning if a member's etcd does not fully store the promotion of a learner, or "".

    etcd 3.6 treats such a member as a learner again (https://github.com/etcd-io/etcd/issues/19557).
    """
    affected = [version for version in versions if (3, 5, 1) <= version <= (3, 5, 19)]
    if not affected:
        return ""
    return (
        f"etcd {format_version(min(affected))} does not fully store this change, so upgrade all members to 3.5.26 or "
        "a later 3.5 release before you install 3.6"
    )


def options(version: tuple[int, ...]) -> list[str]:
    """Return the options that do not depend on the member."""
    # A node's source address does not matter, because its certificate proves that it has the cluster key.
    if version < (3, 6):
        return [*OPTIONS, "--experimental-peer-skip-client-san-verification"]
    return [*OPTIONS, "--peer-skip-client-san-verification", f"--snapshot-catchup-entries={LOG_ENTRIES}"]


def diagnose(exit_code: int, output: str) -> Fault:
    """Return the probable cause of an exit. etcd has dozens of messages for damaged data, so that is the default."""
    for fault, texts in EXIT_MESSAGES:
        if any(text in output for text in texts):
            return fault
    return Fault.CANNOT_RUN if exit_code < 0 else Fault.DAMAGED
