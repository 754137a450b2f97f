"""Apply a job search to the archive.

A segment's own index lacks accounts, partitions and nodes. A node therefore decodes a segment's jobs when a search
first reaches it, and keeps their facets compressed in memory. Segments are immutable, so nothing invalidates these.
"""

import zlib
from array import array
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from operator import attrgetter
from typing import NamedTuple

import msgspec
import trio

from cluster.history import Segment
from node.history.archive import JobArchive, may_match
from node.history.segment_file import Order, Query, unpack
from node.history.segments import SegmentUnavailable
from scheduler.queries.job_index import BATCH_JOBS, job_facets
from scheduler.queries.job_list import JobFilter
from scheduler.queries.job_search import JobFacets, JobSearch, SearchResult

CACHED_RESULTS_MAX = 32
CACHED_HITS_MAX = 10_000

_decode = msgspec.msgpack.Decoder(list[JobFacets]).decode


class _Chunk(NamedTuple):
    ids: Sequence[int]
    """The IDs of the jobs, in ascending order."""
    compressed: bytes


@dataclass
class _Index:
    chunks: list[_Chunk] = field(default_factory=list)
    is_complete: bool = False


class ArchiveResult(NamedTuple):
    found: SearchResult
    """Callers share this object, and must not change it."""
    is_complete: bool
    unavailable: list[Segment]


class ArchiveFacets:
    """The facets of the archived jobs that searches on this node have reached, and the latest results."""

    def __init__(self) -> None:
        self._indexes: dict[str, _Index] = {}
        self._results: dict[object, SearchResult] = {}
        self._indexing = trio.Lock()

    async def search(
        self, archive: JobArchive, search: JobSearch, ledger_ids: Collection[int], indexing_s: float
    ) -> ArchiveResult:
        """Search all jobs except `ledger_ids`. After `indexing_s`, the older segments are left to the next search."""
        current = {segment.digest: segment for segment in archive.catalogue.segments()}
        self._indexes = {digest: self._indexes.get(digest) or _Index() for digest in current}
        query = Query(search.bounds)
        newest_first = sorted(current.values(), key=attrgetter("written_unix_s"), reverse=True)
        indexes = {segment: self._indexes[segment.digest] for segment in newest_first if may_match(segment, query)}
        deadline_s = trio.current_time() + indexing_s
        unavailable = []
        for segment, index in indexes.items():
            try:
                await self._build(archive, segment, index, deadline_s)
            except SegmentUnavailable:
                unavailable.append(segment)
        is_complete = all(index.is_complete or segment in unavailable for segment, index in indexes.items())
        chunks = [chunk for index in indexes.values() for chunk in index.chunks]
        progress = tuple((segment.digest, len(index.chunks)) for segment, index in indexes.items())
        duplicates = await _also_archived(frozenset(ledger_ids), chunks)
        key = (search, progress, duplicates)
        found = self._results.pop(key, None) or await _evaluate(search, chunks, duplicates)
        if len(found.hits) <= CACHED_HITS_MAX:
            self._results[key] = found
        if len(self._results) > CACHED_RESULTS_MAX:
            del self._results[next(iter(self._results))]
        return ArchiveResult(found, is_complete, unavailable)

    async def _build(self, archive: JobArchive, segment: Segment, index: _Index, deadline_s: float) -> None:
        while not index.is_complete and trio.current_time() < deadline_s:
            async with self._indexing:
                if not index.is_complete and trio.current_time() < deadline_s:
                    await _add_chunk(archive, segment, index)


async def _add_chunk(archive: JobArchive, segment: Segment, index: _Index) -> None:
    from_id = index.chunks[-1].ids[-1] + 1 if index.chunks else 0
    query = Query(JobFilter(limit=BATCH_JOBS), Order.ID, from_id=from_id)
    entries = await archive.segments.select(segment.digest, query)
    facets: list[JobFacets] = []
    block_of = attrgetter("block")
    for number, members in groupby(sorted(entries, key=block_of), block_of):
        block = await archive.segments.read(segment.digest, number)
        facets += await trio.to_thread.run_sync(_facets_in, segment.home, block, [entry.id for entry in members])
    if entries:
        ids = array("q", (entry.id for entry in entries))
        index.chunks.append(_Chunk(ids, zlib.compress(msgspec.msgpack.encode(facets), level=1)))
    index.is_complete = len(entries) < BATCH_JOBS


def _facets_in(home: str, block: bytes, ids: list[int]) -> list[JobFacets]:
    return [job_facets(finished.job) for finished in unpack(home, block, ids)]


async def _also_archived(ids: frozenset[int], chunks: Sequence[_Chunk]) -> frozenset[int]:
    duplicates: frozenset[int] = frozenset()
    lowest_id = min(ids, default=0)
    for chunk in chunks:
        if ids and chunk.ids[-1] >= lowest_id:
            duplicates |= ids.intersection(chunk.ids)
            await trio.lowlevel.checkpoint()
    return duplicates


async def _evaluate(search: JobSearch, chunks: Sequence[_Chunk], skipped: frozenset[int]) -> SearchResult:
    found = SearchResult()
    counted = set(skipped)  # During a merge, a job is in two segments.
    for chunk in chunks:
        jobs = search.select(_decode(zlib.decompress(chunk.compressed)))
        found.add_matches(search, [job for job in jobs if job.id not in counted])
        counted.update(job.id for job in jobs)
        await trio.lowlevel.checkpoint()
    return found
