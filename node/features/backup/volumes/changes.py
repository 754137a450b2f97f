"""Find out whether a volume has changed, without reading its files or pausing its tasks."""

import hashlib
import subprocess
from contextlib import aclosing
from pathlib import Path

from node.base.processes import start_process


async def listing_digest(volume: Path) -> str:
    """Return a digest of the inode and ctime of all files, or "" if one vanished meanwhile. Raises OSError.

    Take it before a backup. A write to a mapped page that is already dirty sets no time, but the backup syncs the
    volume, so it either contains that write or causes a new ctime.
    """
    command = ["find", "-H", str(volume), "-printf", "%i %C@ %s\n"]
    digest = hashlib.sha256()
    async with aclosing(await start_process(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)) as find:
        assert find.stdout is not None
        async for chunk in find.stdout:
            digest.update(chunk)
        return "" if await find.wait() else digest.hexdigest()[:32]
