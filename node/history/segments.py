"""Store this node's segments of the job archive, and read or copy those of other nodes."""

import sqlite3
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import count
from math import inf
from pathlib import Path

import trio

from cluster.copies import counted_holders
from cluster.history import Segment
from node.base import logs
from node.base.errors import Busy, DiskFull, NodeError, NotFound
from node.history import segment_file
from node.history.catalogue import Catalogue
from node.history.segment_file import DIGEST_LENGTH, PIECE_BYTES, Entry, Query
from node.host.set_aside import set_aside
from node.peers.method import BYTES, NOTHING, TEXT, Method, msgpack
from node.peers.rpc import Peers

Piece = tuple[str, int | None, int]
"""A segment's digest, the number of a block or None for the whole file, and an offset."""
LIST = Method("history.list", NOTHING, msgpack(list[str]))
SELECT = Method("history.select", msgpack(tuple[str, Query]), msgpack(list[Entry]))
READ: Method[Piece, bytes] = Method("history.read", msgpack(Piece), BYTES)
FETCH = Method("history.fetch", TEXT, NOTHING)
"""Makes the receiver copy a segment from the sender."""
LIST_TIMEOUT_S = 3.0
READ_TIMEOUT_S = 5.0
FETCH_TIMEOUT_S = 120.0
LOCATED_S = 1.0
"""How long a failed search for a segment's holders is not repeated."""
SUSPECT_S = 30.0
"""How long the other holders are preferred to a node whose read has failed."""


log = logs.get("history")


class SegmentUnavailable(Busy):
    """No reachable node has an intact copy of a segment."""

    def __init__(self) -> None:
        super().__init__(
            "Cannot read a part of the job archive, because no reachable host has a copy of it. "
            "Run `fofoca cluster` to check the hosts. If all are running, their logs name the damaged file."
        )


class Segments:
    """The segment files of the cluster. It implements `replicator.Content`. The constructor blocks.

    `alive` returns the other reachable nodes. `require_space` raises DiskFull if no copy should be accepted.
    """

    def __init__(
        self,
        directory: Path,
        catalogue: Catalogue,
        peers: Peers,
        alive: Callable[[], Iterable[str]],
        require_space: Callable[[], None],
    ) -> None:
        self._directory = directory
        self._catalogue = catalogue
        self._peers = peers
        self._alive = alive
        self._require_space = require_space
        self.local = {path.name for path in directory.glob("?" * DIGEST_LENGTH)}
        self._verified: dict[str, int] = {}
        """The modification time of each local file when it last matched its digest."""
        self._lost: set[str] = set()
        """The local files that were found to be damaged or missing."""
        self._remote: dict[str, set[str]] = {}
        self._missed_s: dict[str, float] = {}
        self._failed_s: dict[str, float] = {}
        self._writing = trio.Lock()
        self._download_numbers = count()
        for unfinished in directory.glob("*.new"):
            unfinished.unlink()
        peers.register(LIST, self._on_list)
        peers.register(SELECT, self._on_select)
        peers.register(READ, self._on_read)
        peers.register(FETCH, self._on_fetch)

    # --- Reading from any holder. These methods raise SegmentUnavailable.

    async def select(self, digest: str, query: Query) -> list[Entry]:
        return await self._call_holder(digest, SELECT, (digest, query))

    async def read(self, digest: str, block: int | None = None) -> bytes:
        """Return a compressed block, or the whole file."""
        content = bytearray()
        while True:
            piece = await self._call_holder(digest, READ, (digest, block, len(content)))
            content += piece
            if len(piece) < PIECE_BYTES:
                break
        if block is None and await trio.to_thread.run_sync(segment_file.digest_of, content) != digest:
            raise SegmentUnavailable
        return bytes(content)

    async def _call_holder[Request, T](self, digest: str, method: Method[Request, T], request: Request) -> T:
        tried: set[str] = set()
        has_located = trio.current_time() - self._missed_s.get(digest, -inf) < LOCATED_S
        while True:
            untried = [node for node in self._known_holders(digest) if node not in tried]
            if untried:
                node = untried[0]
                tried.add(node)
                try:
                    return await self._peers.call(node, method, request, READ_TIMEOUT_S)
                except NodeError as error:
                    self._failed_s[node] = trio.current_time()
                    log.info("cannot read a segment of the job archive", segment=digest, host=node, why=str(error))
            elif has_located:
                raise SegmentUnavailable
            else:
                await self._locate()
                has_located = True

    def _known_holders(self, digest: str) -> list[str]:
        """Return the nodes that store a segment. Those whose read has recently failed come last."""
        nodes = [self._peers.name] if digest in self.local else []
        nodes += (node for node in self._alive() if digest in self._remote.get(node, ()))
        return sorted(nodes, key=lambda node: trio.current_time() - self._failed_s.get(node, -inf) < SUSPECT_S)

    async def _locate(self) -> None:
        listed = {segment.digest for segment in self._catalogue.segments()}
        responses = await self._peers.call_each(self._alive(), LIST, None, LIST_TIMEOUT_S)
        self._remote = {node: set(digests) for node, digests in responses.values.items()}
        self._missed_s = dict.fromkeys(listed.difference(self.local, *self._remote.values()), trio.current_time())

    # --- Copies

    def needed(self) -> list[str]:
        """Return the local segments, because every holder maintains their copies."""
        return sorted(digest for digest in self.local if digest in self._catalogue)

    async def holders(self, items: Sequence[str]) -> dict[str, list[str]]:
        if items:
            await self._locate()
        return {digest: self._known_holders(digest) for digest in items}

    async def single_copies(self, diskless: Collection[str] = ()) -> list[tuple[str, str]]:
        """Return the home node and the holder of the segments that only one reachable node stores."""
        homes = {segment.digest: segment.home for segment in self._catalogue.segments()}
        holders = await self.holders(list(homes))
        counted = {digest: counted_holders(nodes, diskless) for digest, nodes in holders.items()}
        return sorted({(homes[digest], nodes[0]) for digest, nodes in counted.items() if len(nodes) == 1})

    async def jobs_by_copies(self, diskless: Collection[str] = ()) -> Counter[int]:
        """Return the number of archived jobs for each number of reachable copies."""
        segments = self._catalogue.segments()
        holders = await self.holders([segment.digest for segment in segments])
        jobs: Counter[int] = Counter()
        for segment in segments:
            copy_count = len(counted_holders(holders[segment.digest], diskless))
            jobs[copy_count] += segment.jobs
        return jobs

    async def copy(self, item: str, host: str) -> None:
        await self._peers.call(host, FETCH, item, FETCH_TIMEOUT_S)

    async def fetch(self, digest: str) -> Path:
        """Return the path of an intact local copy, which is downloaded if necessary. Raises NodeError."""
        if not await self.verify(digest):
            await self._download(digest)
        return self._directory / digest

    async def replace_lost(self) -> None:
        """Replace this node's lost copies before another holder counts them. Raises DiskFull."""
        for digest in sorted(self._lost):
            if (self._directory / digest).exists():  # An operator has put the file back.
                self.local.add(digest)
            try:
                if digest in self._catalogue:
                    await self.fetch(digest)
            except SegmentUnavailable:
                log.debug("no reachable host can replace a lost segment", segment=digest)
            else:
                self._lost.discard(digest)

    async def _download(self, digest: str) -> None:
        """Copy a segment to this node, with one piece in memory at a time."""
        self._require_space()
        download = self._directory / f"download-{next(self._download_numbers)}.new"
        try:
            for offset in count(0, PIECE_BYTES):
                piece = await self._call_holder(digest, READ, (digest, None, offset))
                await trio.to_thread.run_sync(segment_file.append_piece, download, piece)
                if len(piece) < PIECE_BYTES:
                    break
            if not await trio.to_thread.run_sync(segment_file.finish_download, download, digest):
                raise SegmentUnavailable
        except OSError as error:
            raise DiskFull(f"Cannot write to {self._directory}: {error.strerror}.") from None
        finally:
            if download.exists():
                download.unlink()
        self.local.add(digest)

    # --- Local files

    async def store(self, content: bytes) -> Segment:
        """Store a segment durably on this node. Raises DiskFull."""
        self._require_space()
        try:
            async with self._writing:
                path = await trio.to_thread.run_sync(segment_file.store, self._directory, content)
        except OSError as error:
            raise DiskFull(f"Cannot write to {self._directory}: {error.strerror}.") from None
        self.local.add(path.name)
        return await self.describe(path.name)

    async def describe(self, digest: str) -> Segment:
        return await self._read_local(digest, segment_file.describe)

    async def remove(self, digest: str) -> None:
        self.local.discard(digest)
        self._verified.pop(digest, None)
        await trio.to_thread.run_sync(lambda: (self._directory / digest).unlink(missing_ok=True))

    async def verify(self, digest: str) -> bool:
        """Return whether this node has an intact copy. A damaged one is moved aside, so that it is replaced."""
        self._verified.pop(digest, None)
        try:
            return await self._read_local(digest, lambda _: True)
        except NotFound:
            return False

    async def _read_local[T](self, digest: str, read: Callable[[Path], T]) -> T:
        """Call `read` in a thread. SQLite does not detect all damage, so the digest is checked on first use."""
        path = self._directory / digest

        def check_and_read() -> T:
            modified_ns = path.stat().st_mtime_ns
            if self._verified.get(digest) != modified_ns and segment_file.digest_of_file(path) != digest:
                set_aside(path, "it does not match its digest")
                raise FileNotFoundError("it does not match its digest")
            self._verified[digest] = modified_ns
            return read(path)

        try:
            if digest in self.local:
                return await trio.to_thread.run_sync(check_and_read)
        except (OSError, sqlite3.Error) as error:
            log.warning("a segment of the job archive is missing or unreadable", path=str(path), why=str(error))
            self._verified.pop(digest, None)
            if isinstance(error, FileNotFoundError):
                self.local.discard(digest)
                self._lost.add(digest)
        raise NotFound("This node has no intact copy of the segment.")

    async def _on_list(self, _sender: str, _request: None) -> list[str]:
        digests = sorted(self.local)
        return await trio.to_thread.run_sync(lambda: [name for name in digests if (self._directory / name).exists()])

    async def _on_select(self, _sender: str, request: tuple[str, Query]) -> list[Entry]:
        digest, query = request
        return await self._read_local(digest, lambda path: segment_file.select(path, query))

    async def _on_read(self, _sender: str, request: Piece) -> bytes:
        digest, block, offset = request
        return await self._read_local(digest, lambda path: segment_file.read_piece(path, block, offset))

    async def _on_fetch(self, sender: str, digest: str) -> None:
        self._remote.setdefault(sender, set()).add(digest)
        await self.fetch(digest)
