"""Detect the files of a repository that another program has changed or deleted, without reading the others.

A journal in the repository records the size and times of each file. It is only a hint, so it is not synced: a lost
line causes one needless verification, or leaves a file to the daily one. The functions block.
"""

import hashlib
from pathlib import Path

from node.base import logs

JOURNAL = "fingerprints"
ABSENT = "-"
READ_BYTES_MAX = 256 << 20
"""More changed data is left to a full verification, because the caller has a timeout."""

log = logs.get("backups")


def is_intact(path: Path) -> bool:
    """Return whether a file exists and matches the digest in its name."""
    try:
        with path.open("rb") as file:
            return hashlib.file_digest(file, "sha256").hexdigest() == path.name
    except OSError as error:
        log.info("cannot read a file of a repository", file=str(path), why=str(error))
        return False


def record(root: Path, path: Path) -> None:
    """Record that the agent itself has written or deleted a file."""
    _store(root, {str(path.relative_to(root)): _fingerprint(path)}, mode="a")


def needs_verification(root: Path) -> bool:
    """Return whether a file may have been damaged since the last call. Raises OSError."""
    if not root.is_dir():
        return False
    recorded = _load(root)
    current = {}
    for directory in ("keys", "data/*", "index", "snapshots"):
        for path in root.glob(f"{directory}/[0-9a-f]*"):
            current[str(path.relative_to(root))] = _fingerprint(path)
    changed = [root / name for name in current if name in recorded and recorded[name] != current[name]]
    is_suspect = (
        any(name not in current for name in recorded)
        or sum(path.stat().st_size for path in changed) > READ_BYTES_MAX
        or not all(map(is_intact, changed))
    )
    _store(root, current, mode="w")
    return is_suspect


def _fingerprint(path: Path) -> str:
    try:
        status = path.stat()
    except FileNotFoundError:
        return ABSENT
    return f"{status.st_size},{status.st_mtime_ns},{status.st_ctime_ns}"


def _load(root: Path) -> dict[str, str]:
    journal = root / JOURNAL
    if not journal.exists():
        return {}
    latest = {}
    for line in journal.read_text(errors="replace").splitlines():
        name, _, fingerprint = line.partition(" ")
        latest[name] = fingerprint
    return {name: fingerprint for name, fingerprint in latest.items() if fingerprint != ABSENT}


def _store(root: Path, fingerprints: dict[str, str], mode: str) -> None:
    try:
        with (root / JOURNAL).open(mode) as journal:
            journal.write("".join(f"{name} {fingerprint}\n" for name, fingerprint in fingerprints.items()))
    except OSError as error:  # A full disk must not prevent the deletions that free it.
        log.info("cannot record the files of a repository", repository=root.name, why=str(error))
