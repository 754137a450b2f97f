"""Stream a cluster backup together with the job archive, one segment at a time."""

from collections.abc import AsyncIterator

import trio
from msgspec.structs import replace

from cluster.history import Segment
from node.base.errors import Conflict
from node.features.backup.archive import ClusterBackup, Writer
from node.history.catalogue import SEGMENTS
from node.history.segments import Segments
from node.store.maintenance import decodable


async def with_archive(backup: ClusterBackup, files: Segments, *, partial: bool) -> ClusterBackup:
    """Return a backup that lists only the readable segments. Raises Conflict if there are others, unless `partial`."""
    segments = _segments_of(backup)
    holders = await files.holders([segment.digest for segment in segments])
    unavailable = {SEGMENTS.key(segment.digest): segment.jobs for segment in segments if not holders[segment.digest]}
    missing_jobs = sum(unavailable.values())
    if missing_jobs and not partial:
        raise Conflict(
            f"Cannot back up {missing_jobs:,} archived jobs, because no reachable host has a copy of them. "
            "Try again later, or add --partial to omit them."
        )
    objects = tuple(record for record in backup.objects if record.key not in unavailable)
    total_jobs = sum(segment.jobs for segment in segments)
    return replace(backup, objects=objects, archived_jobs=total_jobs - missing_jobs, missing_archived_jobs=missing_jobs)


async def stream(backup: ClusterBackup, files: Segments, writer: Writer) -> AsyncIterator[bytes]:
    yield await trio.to_thread.run_sync(writer.start, backup)
    for segment in _segments_of(backup):
        yield await trio.to_thread.run_sync(writer.add, await files.read(segment.digest))
    yield writer.finish()


def _segments_of(backup: ClusterBackup) -> list[Segment]:
    return [segment for _, segment in decodable(SEGMENTS, backup.objects)]
