"""Hold large arguments and the values of `put`, which pickles only refer to.

A durable call needs them in the cluster. A warm call does not, so they stay in the client, which sends them directly.
"""

import hashlib
import math
import os
import threading
import time
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from weakref import WeakValueDictionary, finalize

from fofoca.archives import Archive, pack_bytes
from fofoca.functions.machine.model import Source
from fofoca.functions.worker import layout

HELD_BYTES_MAX = 512 << 20
"""The total size of the objects in the client. Further ones are stored in the cluster."""
RECENT_BYTES_MAX = 64 << 20
RECENT_MAX = 64
"""The limits on the arguments that are cached after their calls, in case another call has the same ones."""
CONFIRMED_S = 30.0
"""The time for which an uploaded object is assumed to exist. It is below the shortest expiry that a node accepts."""
SAMPLE_BYTES = 1024


@dataclass(eq=False)
class Blob:
    """An immutable object. Warm workers delete their copies when this instance has been garbage-collected."""

    name: str
    size_bytes: int
    is_put: bool
    content: bytes | None = field(default=None, repr=False)
    upload: Source | None = None
    """The archive that contains the object. It may be evicted once this instance has been garbage-collected."""
    confirmed_at: float = -math.inf
    """The time at which the cluster last had `upload`."""

    @property
    def path(self) -> str:
        return f"{layout.OBJECTS}/{self.name}"


class Objects:
    """The objects of one executor. With `is_direct`, they stay in the client as far as they fit."""

    def __init__(self, upload: Callable[[Archive], Source], *, is_direct: bool) -> None:
        self._upload = upload
        self._is_direct = is_direct
        self._lock = threading.RLock()
        self._live: WeakValueDictionary[object, Blob] = WeakValueDictionary()
        self._held_sizes: dict[str, int] = {}
        self._recent: OrderedDict[Blob, int] = OrderedDict()

    def add(self, content: memoryview, is_put: bool) -> Blob:
        """Return a snapshot of the content, which is an existing one if possible. This may block for an upload."""
        with self._lock:
            blob = self._hold(content, is_put) or self._store(content, is_put)
            if self._is_direct and not is_put:
                self._remember(blob)
            return blob

    def upload_of(self, blob: Blob) -> Source:
        """Return the archive of an object, and upload it first if necessary."""
        if blob.content is not None:
            with self._lock:
                self._confirm(blob, memoryview(blob.content))
        assert blob.upload is not None
        return blob.upload

    def clear_cache(self) -> None:
        with self._lock:
            self._recent.clear()

    def _hold(self, content: memoryview, is_put: bool) -> Blob | None:
        if not self._is_direct:
            return None
        # A sample and a comparison find a repeated argument many times faster than a hash of its content.
        stride = (len(content) // SAMPLE_BYTES) | 1  # Odd, and therefore never 0.
        key = is_put, len(content), bytes(content[::stride])
        blob = self._live.get(key)
        if blob is not None and blob.content is not None and blob.content.startswith(content):
            return blob
        held_bytes = sum(self._held_sizes.copy().values())  # A finalizer can remove an entry at any time.
        if held_bytes + len(content) > HELD_BYTES_MAX:
            return None
        source = content.obj
        snapshot = source if type(source) is bytes and len(source) == len(content) else bytes(content)
        blob = self._live[key] = Blob(os.urandom(16).hex(), len(content), is_put, snapshot)
        self._held_sizes[blob.name] = blob.size_bytes
        finalize(blob, self._held_sizes.pop, blob.name)
        return blob

    def _store(self, content: memoryview, is_put: bool) -> Blob:
        name = hashlib.sha256(content).hexdigest()
        blob = self._live.setdefault(name, Blob(name, len(content), is_put))
        self._confirm(blob, content)
        return blob

    def _confirm(self, blob: Blob, content: memoryview) -> None:
        if time.monotonic() - blob.confirmed_at > CONFIRMED_S:
            blob.upload = self._upload(pack_bytes({blob.path: content}))
            blob.confirmed_at = time.monotonic()

    def _remember(self, blob: Blob) -> None:
        self._recent[blob] = len(blob.content or b"")
        self._recent.move_to_end(blob)
        while len(self._recent) > RECENT_MAX or sum(self._recent.values()) > RECENT_BYTES_MAX:
            self._recent.popitem(last=False)
