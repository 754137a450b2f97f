"""The digest of a volume's listing changes with any file, and not with a read."""

import os
import time

from node.features.backup.volumes.changes import listing_digest
from tests.waiting import until


async def test_digest_detects_a_write_that_preserves_size_and_mtime(tmp_path):
    (tmp_path / "directory").mkdir()
    file = tmp_path / "directory/file"
    file.write_text("one")
    before = await listing_digest(tmp_path)
    await until(lambda: time.time() > file.stat().st_ctime + 0.02)  # The clock of file systems is coarse.
    file.read_text()
    assert await listing_digest(tmp_path) == before != ""
    status = file.stat()
    file.write_text("two")
    os.utime(file, ns=(status.st_atime_ns, status.st_mtime_ns))
    assert await listing_digest(tmp_path) not in (before, "")
    assert await listing_digest(tmp_path / "absent") == ""
