"""Reference counts for images, and least-recently-used eviction under a size limit.

Only unused images are evicted, and only if the `expendable` callback confirms that the cluster does not need this
node's copy.
"""

import time
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass

import msgspec
import trio

from node.images.errors import NoSpace

MARK_INTERVAL_S = 1.0


class UnusedImage(msgspec.Struct, frozen=True):
    """A stored image that is not in use."""

    digest: str
    size_bytes: int
    last_used_unix_s: float
    fetched: bool


class ImageUseCounts:
    """Reference counts by digest and user.

    `mark` is called when an image is acquired or released. Consecutive calls for the same image are limited to one per
    second, because many short-lived containers may share an image.
    """

    def __init__(self, mark: Callable[[str], None]) -> None:
        self._mark = mark
        self._users: dict[str, Counter[str]] = {}
        self._last_unix_s: dict[str, float] = {}
        self._marked = ("", 0.0)

    def __contains__(self, digest: object) -> bool:
        return digest in self._users

    def acquire(self, digest: str, user: str) -> None:
        self._users.setdefault(digest, Counter())[user] += 1
        self.touch(digest)

    def release(self, digest: str, user: str) -> None:
        users = self._users.get(digest, Counter())
        assert users[user] > 0, f"{digest} was released more often than it was acquired"
        users[user] -= 1
        if not users[user]:
            del users[user]
        if not users:
            del self._users[digest]
        self.touch(digest)

    def touch(self, digest: str) -> None:
        now_unix_s = self._last_unix_s[digest] = time.time()
        marked_digest, marked_unix_s = self._marked
        if digest != marked_digest or not 0 <= now_unix_s - marked_unix_s < MARK_INTERVAL_S:
            self._marked = digest, now_unix_s
            self._mark(digest)

    def set_last_used(self, digest: str, last_unix_s: float) -> None:
        self._last_unix_s[digest] = last_unix_s

    def forget(self, digest: str) -> None:
        self._last_unix_s.pop(digest, None)

    def users(self, digest: str) -> list[str]:
        return sorted(self._users.get(digest, ()))

    def last_unix_s(self, digest: str) -> float:
        """Return when the image was last acquired, released or imported, or 0 if it has been removed."""
        return self._last_unix_s.get(digest, 0.0)


async def _never(digest: str) -> bool:
    return False


@dataclass(eq=False)
class ImageSpace:
    """Enforces the limit on the total size of all images.

    `idle` lists the unused images, least recently used first. `remove` removes one of them. `measure` is called
    before images are evicted, because `stored_bytes` may be an overestimate until then.
    """

    bytes_max: int
    stored_bytes: Callable[[], int]
    idle: Callable[[], Sequence[UnusedImage]]
    remove: Callable[[str], Awaitable[bool]]
    measure: Callable[[], Awaitable[None]]

    def __post_init__(self) -> None:
        self._expected_bytes = 0
        self._eviction_lock = trio.Lock()
        self.expendable: Callable[[str], Awaitable[bool]] = _never

    @asynccontextmanager
    async def reserve(self, size_bytes: int) -> AsyncGenerator[None]:
        """Reserve space for an image that is about to be stored. Raises NoSpace if eviction cannot free enough."""
        async with self._eviction_lock:
            if size_bytes:
                await self._evict_for(size_bytes)
            self._expected_bytes += size_bytes
        try:
            yield
        finally:
            self._expected_bytes -= size_bytes

    async def _evict_for(self, size_bytes: int) -> None:
        if not self._fits(size_bytes):
            await self.measure()
        for idle in self.idle():
            if self._fits(size_bytes):
                return
            if await self.expendable(idle.digest):
                await self.remove(idle.digest)
        if not self._fits(size_bytes):
            raise NoSpace(
                f"Not enough space for an image of {size_bytes} bytes: {self.stored_bytes()} of {self.bytes_max} "
                "bytes (images.disk_bytes_max) are taken by images that are in use or that no other node has."
            )

    @property
    def free_bytes(self) -> int:
        return self.bytes_max - self.stored_bytes() - self._expected_bytes

    def _fits(self, size_bytes: int) -> bool:
        return size_bytes <= self.free_bytes
