"""Upload the files of one executor, and submit its jobs."""

from __future__ import annotations

import hashlib
import math
import sys
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import cached_property, partial
from types import MethodType
from typing import Any

from fofoca import environments
from fofoca.archives import Archive, pack_bytes
from fofoca.client import Client, Job
from fofoca.errors import InvalidArgument
from fofoca.files import upload_archive
from fofoca.functions import payload, pickling, worker
from fofoca.functions.local_modules import LocalModules
from fofoca.functions.lost_state import LostState
from fofoca.functions.upload_changes import UploadChanges
from fofoca.functions.watcher import Receiver, Watcher
from fofoca.job_body import merged
from fofoca.operations import LogPosition, warn_caller
from fofoca.requirements import Requirements

CPU_MILLI_DEFAULT, MEMORY_BYTES_DEFAULT = 1_000, 256 << 20
UPLOADS_MAX = 64
KNOWN_OBJECTS_MAX = 1024
CONFIRMED_S = 30.0
"""The time for which an uploaded object is assumed to exist. It is below the shortest expiry that a node accepts."""

Initializer = tuple[Callable[..., object], tuple[Any, ...]]


class Jobs:
    """Creates and watches the jobs of one executor. `body` has the fields that all of them share."""

    def __init__(
        self,
        client: Client,
        body: dict[str, Any],
        python: str,
        pip: Requirements | None,
        initializer: Initializer | None,
    ) -> None:
        self.client = client
        self.operations, self.run = client._operations, client._run
        self.watcher = Watcher(self.operations)
        threads = str(math.ceil(body.get("cpu_milli", CPU_MILLI_DEFAULT) / 1000))
        # Process 1 would ignore the SIGABRT of a failed assertion in a library.
        self._requested = merged({"env": {worker.THREADS: threads}, "life": {"init": True}}, body)
        self._python, self._pip, self._initializer = python, pip, initializer
        self._lock = threading.RLock()
        self._modules, self._lost_state = LocalModules(), LostState()
        self._has_new_modules = bool(body.get("security", {}).get("api_access"))
        if self._has_new_modules:
            self._modules.add_client()
        self.module_uploads: tuple[str, ...] = ()
        self._objects: OrderedDict[str, tuple[str, float]] = OrderedDict()
        """The digest of each object's archive by name, and the time at which the cluster last had it."""

    @cached_property
    def _body(self) -> dict[str, Any]:
        return self.run(environments.with_image(self.operations, self._requested))

    @property
    def _has_image(self) -> bool:
        return self._body.get("image") not in (None, "host")

    def command(self, shape: payload.MapShape | None = None) -> list[str]:
        return payload.command(self._python, self._has_image, shape)

    # --- Uploads

    @cached_property
    def _common_uploads(self) -> list[str]:
        """The digests of the files that all jobs need. The user's files are read once, at the first call."""
        uploads = list(self.run(self.operations.upload(self._requested)).get("files", {}).get("uploads", ()))
        if self._pip is not None:
            interpreters = payload.interpreters(self._python, self._has_image)
            uploads.insert(0, self.run(environments.build(self.operations, self._pip, self._body, interpreters)))
        if self._initializer is not None:
            references = self.references()
            data = pickling.dumps((*self._initializer, _globals_in(self._initializer)), references=references)
            uploads += [*references.uploads, self._upload(pack_bytes({worker.INITIALIZER: data}))]
            self._add_modules(references.modules)
        return uploads

    @cached_property
    def _upload_changes(self) -> UploadChanges:
        return UploadChanges(self._requested.get("files", {}).get("uploads", ()))

    def prepare_uploads(self, references: pickling.References, *, throttle: bool) -> None:
        """Upload the user's files at the first call, and new own modules. Warn once if the files have changed."""
        with self._lock:
            _ = self._common_uploads
            self._add_modules(references.modules)
            if self._initializer is None:  # An initializer may set up that state.
                self._lost_state.check(references.generators, self._modules.sources)
        if path := self._upload_changes.first_change(throttle=throttle) or self._modules.changes.first_change(
            throttle=throttle
        ):
            warn_caller(
                f"{path} has changed since this Executor uploaded its files, and its calls still receive the earlier "
                "files. Create a new Executor to upload them again."
            )

    def _add_modules(self, names: Iterable[str]) -> None:
        self._has_new_modules |= self._modules.add(names)
        if self._has_new_modules:  # It stays set if the upload fails.
            files = {f"{worker.MODULES}/{path}": source for path, source in self._modules.sources.items()}
            self.module_uploads, self._has_new_modules = (self._upload(pack_bytes(files)),), False

    def references(self) -> pickling.References:
        return pickling.References(self._store)

    def _store(self, content: memoryview) -> tuple[str, str]:
        name = hashlib.sha256(content).hexdigest()
        with self._lock:
            digest, confirmed_at = self._objects.pop(name, ("", -math.inf))
            if time.monotonic() - confirmed_at > CONFIRMED_S:
                digest, confirmed_at = self._upload(pack_bytes({f"{worker.OBJECTS}/{name}": content})), time.monotonic()
            self._objects[name] = digest, confirmed_at
            if len(self._objects) > KNOWN_OBJECTS_MAX:
                self._objects.popitem(last=False)
        return name, digest

    @cached_property
    def _runtime(self) -> str:
        return self._upload(payload.runtime_archive())

    def _upload(self, archive: Archive) -> str:
        return self.run(self.operations.cluster.transfer(partial(upload_archive, archive=archive)))

    # --- Jobs

    def capacity(self) -> int:
        cpu: int = self._requested.get("cpu_milli", CPU_MILLI_DEFAULT)
        memory: int = self._requested.get("memory_bytes") or MEMORY_BYTES_DEFAULT
        sizes = (node.allocatable for node in self.client.nodes() if node.state == "alive" and node.accepting)
        return max(1, sum(min(size.cpu_milli // cpu, size.memory_bytes // memory) for size in sizes))

    def submit_calls(
        self, name: str, calls: Sequence[tuple[bytes, list[int | bytes]]], secret: bytes, uploads: Collection[str]
    ) -> Job:
        needs = [each for _, needs in calls for each in needs]
        return self.submit(name, payload.calls_archive(calls, secret), needs, uploads, {})

    def submit(
        self, name: str, archive: Archive, needs: list[int | bytes], uploads: Collection[str], fields: Mapping[str, Any]
    ) -> Job:
        """Submit a job that runs the calls in `archive`, and stores their results."""
        digests = [*self._common_uploads, *uploads, self._runtime, *self.module_uploads, self._upload(archive)]
        if uploads and len(digests) > UPLOADS_MAX:
            expected = f"A job can have at most {UPLOADS_MAX} uploads. Store related values with one call of put."
            raise InvalidArgument("arguments", f"{len(uploads)} stored objects", expected)
        artifacts = [*self._body.get("files", {}).get("artifacts", ()), worker.RESULT, f"{worker.RESULT}.*"]
        files: dict[str, Any] = {"uploads": digests, "artifacts": artifacts}
        body = {"name": name, "argv": self.command(), **self._body, **fields}
        if jobs := dict.fromkeys(each for each in needs if isinstance(each, int)):
            files["inputs"] = [{"job": each, "directory": f"{worker.NEEDS}/{each}"} for each in jobs]
            after = [{"kind": "afterok", "job": each} for each in jobs]
            body = merged(body, {"queueing": {"after": after, "unmet": "cancel"}})
        return self.client.job(self.run(self.operations.submit_body(merged(body, {"files": files}))))

    def submit_worker(self, objects: Iterable[str]) -> tuple[Job, set[str]]:
        """Submit a warm worker with as many of the objects as fit. Return its job and its uploads."""
        required = [*self._common_uploads, self._runtime, *self.module_uploads]
        digests = [*list(objects)[: max(0, UPLOADS_MAX - len(required))], *required]
        body = merged({"name": "python-worker", "argv": self.command(), **self._body}, {"files": {"uploads": digests}})
        return self.client.job(self.run(self.operations.submit_body(body))), set(digests)

    def watch(self, job: Job, receiver: Receiver) -> None:
        self.watcher.watch(job.id, {0: receiver})

    def stderr_reader(self, job: Job) -> Callable[[], bytes]:
        position = LogPosition(0, "stderr")
        return lambda: self.run(self.operations.next_output(job.id, position, False))


def _globals_in(initializer: Initializer) -> dict[str, object]:
    """Return the main script's variables that an initializer receives as `self` or as arguments, and can modify."""
    function, received = initializer[0], [*initializer[1]]
    while isinstance(function, partial):
        received += [*function.args, *function.keywords.values()]
        function = function.func
    received += [function.__self__ if isinstance(function, MethodType) else function]
    mutable = {id(each) for each in received if not isinstance(each, int | float | str | bytes | tuple | None)}
    return {name: each for name, each in list(vars(sys.modules["__main__"]).items()) if id(each) in mutable}
