"""Moves damaged or obsolete data out of the way, so that an operator can still inspect or restore it.

Fofoca never reads or deletes data that was set aside.
"""

import itertools
import os
import time
from pathlib import Path

from node.base import logs
from node.host.durable_file import sync_directory

MARK = ".aside-"

log = logs.get("storage")


def set_aside(path: Path, reason: str) -> Path | None:
    """Rename a file or directory to NAME.aside-TIMESTAMP, log the new path, and return it.

    Returns None if the path does not exist. An empty file, which a power failure often leaves, holds no data and is
    removed instead. This call blocks. Raises OSError if the path cannot be renamed.
    """
    if not os.path.lexists(path):
        return None
    if path.is_file() and path.stat().st_size == 0:
        path.unlink()
        return None
    name = f"{path.name}{MARK}{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}"
    candidates = (path.with_name(f"{name}-{count}" if count else name) for count in itertools.count())
    target = next(candidate for candidate in candidates if not os.path.lexists(candidate))
    path.rename(target)
    sync_directory(path.parent)
    log.warning("data was moved aside; delete it when you no longer need it", path=str(target), why=reason)
    return target


def set_aside_if_damaged(path: Path, error: Exception) -> None:
    """Preserve a file that failed to decode, before the caller replaces it. A failure to do so is only logged.

    An OSError does not show that the content is damaged, so the file then stays in place.
    """
    if isinstance(error, OSError):
        return
    try:
        set_aside(path, f"the file is damaged: {error}")
    except OSError as failure:
        log.error("cannot move a damaged file aside", path=str(path), why=str(failure))


def is_set_aside(path: Path) -> bool:
    return MARK in path.name
