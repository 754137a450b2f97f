"""Upload the files of one executor, and submit its jobs."""

import math
import os
import pickle
import sys
import threading
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import cached_property, partial
from itertools import groupby
from types import MethodType
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

from fofoca import environments
from fofoca.archives import Archive, pack_bytes
from fofoca.client import Client, Job
from fofoca.errors import InvalidArgument, InvalidRequest, UnsafeCall
from fofoca.files import upload_archive
from fofoca.functions import payload, pickling, sources
from fofoca.functions.directory_copy import DirectoryCopy
from fofoca.functions.driver import event, graph
from fofoca.functions.local_modules import Code, LocalModules
from fofoca.functions.machine.model import Call, Content, Need, Source, Work
from fofoca.functions.map_results import Progress
from fofoca.functions.module_changes import ModuleChanges
from fofoca.functions.objects import Blob, Objects
from fofoca.functions.shared_generators import mark_sent
from fofoca.functions.unread_errors import UnreadErrors
from fofoca.functions.upload_changes import UploadChanges
from fofoca.functions.versions import VersionCheck
from fofoca.functions.watcher import Watcher
from fofoca.functions.worker import layout
from fofoca.functions.worker.risks import (
    MODULE_VARIABLES,
    OUTDATED_UPLOADS,
    PACKAGE_VERSIONS,
    UNSENT_MODULES,
    with_option,
)
from fofoca.functions.worker.supervisor import START_WINDOW
from fofoca.job_body import merged
from fofoca.operations import warn_caller
from fofoca.requirements import Requirements
from fofoca.routes import API
from fofoca.sync_manifest import MANIFEST
from fofoca.warning_kinds import as_advice

CPU_MILLI_DEFAULT = 1_000
MEMORY_BYTES_DEFAULT = 256 << 20
UPLOADS_MAX = 64
RETRIES_MAX = 1_000
BACKOFF_S_DEFAULT = 1.0
CONTINUATION_DELAY_S = 0.01
START_WINDOW_S_MIN = 20.0
"""The least time that a batch's task requests in addition to that of one call."""
CACHE_FRACTION = 0.25
"""The part of a task's memory request that it may use for the values of earlier calls."""

Initializer = tuple[Callable[..., object], tuple[Any, ...]]
Inputs = list[Need | Content]

_arguments: WeakValueDictionary[str, Source] = WeakValueDictionary()
"""The uploaded arguments of all executors by digest, so that none is evicted while any of them refers to it."""


def _own_variables(names: set[str]) -> list[str]:
    return sorted(name for name in names if name.isascii() and not name.startswith("FOFOCA_"))


class TaskFiles(NamedTuple):
    """The calls of one task, with the archives and the locations of the inputs that they need."""

    calls: list[Call]
    uploads: dict[Source, None]
    needs: list[Need]


class Jobs:
    """Creates and watches the jobs of one executor. `body` has the fields that all of them share."""

    def __init__(
        self,
        client: Client,
        body: dict[str, Any],
        python: str,
        pip: Requirements | None,
        initializer: Initializer | None,
        *,
        is_warm: bool,
        sync: bool = False,
        risks: frozenset[str] = frozenset(),
    ) -> None:
        self.risks = risks
        self.unread = UnreadErrors()
        self.client = client
        self.operations = client._operations
        self.run = client._run
        threads = str(math.ceil(body.get("cpu_milli", CPU_MILLI_DEFAULT) / 1000))
        self.cache_bytes = int(CACHE_FRACTION * (body.get("memory_bytes") or MEMORY_BYTES_DEFAULT))
        self.returned_files = ["*"] if sync else list(body.get("files", {}).get("artifacts", ()))
        variables = {layout.THREADS: threads, layout.CACHE_BYTES: str(self.cache_bytes)}
        if self.returned_files:
            variables[layout.RETURNED_FILES] = "\n".join(self.returned_files)
        if risks:
            variables[layout.ACCEPTED_RISKS] = " ".join(sorted(risks))
        self._variable_names = set(os.environ)
        variables[layout.CLIENT_VARIABLES] = "=".join(_own_variables(self._variable_names))
        if "TZ" in os.environ:  # The C library reads it, so a call could not be refused for it.
            variables["TZ"] = os.environ["TZ"]
        if not (sync or body.get("files", {}).get("uploads") or body.get("files", {}).get("inputs")):
            variables[layout.HAS_NO_FILES] = "1"
        if python:
            variables[layout.OWN_PYTHON] = "1"
        # Process 1 would ignore the SIGABRT of a failed assertion in a library.
        self._requested = merged({"env": variables, "life": {"init": True}}, body)
        self.retries: int = body.get("retries") or 0
        self.has_oom_group = bool(body.get("limits", {}).get("oom_group"))
        """Whether a call that runs out of memory kills all processes of its task."""
        self._directory = DirectoryCopy(client, self._requested) if sync else None
        self.watcher = Watcher(self.operations, None if self._directory is None else self._directory.receive)
        self._python = python
        self._pip = pip
        self._initializer = initializer
        self._lock = threading.RLock()
        has_api_access = bool(body.get("security", {}).get("api_access"))
        self._modules = LocalModules(with_client=has_api_access, may_omit=UNSENT_MODULES in risks)
        self.has_initializer = initializer is not None
        self._module_changes = ModuleChanges(sends_values=MODULE_VARIABLES not in risks)
        self._known_state: set[str] = set()
        """The main script's state that the initializer sets up, or that a warning has already described."""
        self.initializer_objects: set[str] = set()
        self._outdated_upload = ""
        self._is_warm = is_warm
        self._pool_name = os.urandom(8).hex()
        self.objects = Objects(self.upload_argument, is_direct=is_warm)

    @cached_property
    def _body(self) -> dict[str, Any]:
        return self.run(environments.with_image(self.operations, self._requested))

    @property
    def _has_image(self) -> bool:
        return self._body.get("image") not in (None, "host")

    @cached_property
    def check_versions(self) -> VersionCheck | None:
        """The check for tasks that should have the client's packages, because the user has selected no others."""
        is_selected = self._has_image or self._python or self._pip
        return None if is_selected or PACKAGE_VERSIONS in self.risks else VersionCheck()

    def command(self, shape: payload.MapShape | None = None) -> list[str]:
        return payload.command(self._python, self._has_image, shape)

    # --- Uploads

    @cached_property
    def _common_uploads(self) -> list[str]:
        """The digests of the files that all jobs need. The user's files are read once, at the first call."""
        uploaded = {} if self._directory else self.run(self.operations.upload(self._requested))
        uploads = list(uploaded.get("files", {}).get("uploads", ()))
        if self._pip is not None:
            interpreters = payload.interpreters(self._python, self._has_image)
            uploads.insert(0, self.run(environments.build(self.operations, self._pip, self._body, interpreters)))
        if self._initializer is not None:
            references = self.references()
            data = pickling.dumps((*self._initializer, _globals_in(self._initializer)), references=references)
            for upload in map(self.objects.upload_of, references.blobs):
                upload.is_disposable = False  # All later jobs need it.
                uploads.append(upload.digest)
            uploads.append(self._upload(pack_bytes({layout.INITIALIZER: data})))
            self._modules.current(references.modules)
            self.initializer_objects = {blob.name for blob in references.blobs}
            self._known_state |= references.process_state
            mark_sent(references.generators)
        return uploads

    @cached_property
    def _upload_changes(self) -> UploadChanges:
        return UploadChanges(self._requested.get("files", {}).get("uploads", ()))

    def prepare(
        self, references: pickling.References, shared_generators: Callable[[], set[int]], *, throttle: bool
    ) -> tuple[Code, bytes]:
        """Upload the user's files at the first call. Raises UnsafeCall.

        Return the code that a call must run, and the start of its first section. See `layout.CONTEXT`.
        """
        with self._lock:
            _ = self._common_uploads  # The first access of this cached property uploads the files.
            code = self._modules.current(references.modules, throttle=throttle)
            code = self._module_changes.add_state(code, self._modules.sources, throttle=throttle)
            if self._is_warm:
                self._warn_about_resets(references.process_state)
            if self._directory is not None:
                self._directory.check_current()
                self._directory.refresh(throttle=throttle)
            elif OUTDATED_UPLOADS not in self.risks:
                self._check_uploads(throttle=throttle)
            has_new_names = not throttle or len(os.environ) != len(self._variable_names)
            new_names = _own_variables(os.environ.keys() - self._variable_names) if has_new_names else []
            # The initializer may share generators too.
            context = shared_generators(), self._module_changes.changes, new_names
        return code, layout.CONTEXT + pickle.dumps(context) if any(context) else b""

    def _warn_about_resets(self, descriptions: set[str]) -> None:
        for description in sorted(descriptions - self._known_state):
            self._known_state.add(description)
            warn_caller(
                as_advice(
                    f"Each call resets {description}, because the main script is sent with every call. "
                    "To keep it for a worker's lifetime, set it up in the Executor's initializer, or "
                    "move it to a module."
                )
            )

    def _check_uploads(self, *, throttle: bool) -> None:
        for path in self._upload_changes.changes(throttle=throttle):
            if not self._modules.is_sent(path):
                self._outdated_upload = self._outdated_upload or path
        if self._outdated_upload:
            text = (
                f"{self._outdated_upload} has changed since this Executor uploaded its files, so a call would receive "
                "the earlier files. Create a new Executor to upload them again, or pass sync=True."
            )
            raise UnsafeCall(with_option(OUTDATED_UPLOADS, text))

    def store(self, blobs: Iterable[Blob], code: Code) -> list[Source]:
        """Upload the objects and the code of a durable call if necessary, and return the objects' archives."""
        if code.files:
            code.digest = code.digest or self._upload(pack_bytes(code.files))
        return list(map(self.objects.upload_of, blobs))

    def references(self) -> pickling.References:
        return pickling.References(self.objects.add)

    @cached_property
    def _runtime(self) -> str:
        return self._upload(payload.runtime_archive())

    def _upload(self, archive: Archive) -> str:
        return self.run(self.operations.cluster.transfer(partial(upload_archive, archive=archive)))

    def upload_argument(self, archive: Archive) -> Source:
        source = _arguments.get(archive.digest)
        if source is None:
            source = self.watcher.sources.new(digest=archive.digest, size_bytes=archive.size_bytes)
            _arguments[archive.digest] = source
        if archive.size_bytes >= sources.SMALL_BYTES:  # The upload may need the quota of the dropped archives.
            self.watcher.sources.report_drops()
        self._upload(archive)
        return source

    def provide(self, inputs: Inputs, uploads: dict[Source, None]) -> list[Need]:
        """Return the locations of a call's inputs, and add those that no job has to `uploads`. Raises ClientError."""
        needs: list[Need] = []
        for item in inputs:
            if not isinstance(item, Content):
                needs.append(item)
                continue
            assert item.source is not None
            # The runtime, the calls, the user's code and the copy of a directory also need uploads.
            fits = item.source in uploads or len(self._common_uploads) + len(uploads) < UPLOADS_MAX - 8
            if fits and item.member.startswith(layout.OBJECTS) and sources.store(item.source):
                uploads[item.source] = None
                needs.append(("", item.member))
            else:
                needs.append(sources.repickle(item))
        return needs

    # --- Jobs

    def capacity(self) -> int:
        cpu: int = self._requested.get("cpu_milli", CPU_MILLI_DEFAULT)
        memory: int = self._requested.get("memory_bytes") or MEMORY_BYTES_DEFAULT
        sizes = (node.allocatable for node in self.client.nodes() if node.state == "alive" and node.accepting)
        return max(1, sum(min(size.cpu_milli // cpu, size.memory_bytes // memory) for size in sizes))

    def permitted_size(self, size: int, *, shares_state: bool) -> int:
        """Return the number of calls, up to `size`, for which a task can have enough time or enough attempts."""
        limit_s = self._requested.get("time_limit_s") or 0
        size_max = max(1, (RETRIES_MAX + 1) // (self.retries + 1)) if limit_s else size
        if size <= size_max or (shares_state and self._task_limit_s(size) > size * limit_s):
            return size
        return size_max

    def _task_limit_s(self, calls: int) -> float:
        """Return the time for a task's start and this many calls, or for fewer if the cluster would object."""
        limit_s: float = self._requested["time_limit_s"]
        unavoidable = self._objections(limit_s)
        while calls:
            total_s = math.ceil(calls * limit_s + max(START_WINDOW_S_MIN, START_WINDOW * limit_s)) + 1
            if self._objections(total_s) <= unavoidable:
                return total_s
            calls //= 2
        return limit_s

    def batch_fields(self, size: int, *, shares_state: bool) -> dict[str, Any]:
        """Return the fields of a job whose workers apply the time limit and the retries to each of `size` calls.

        With a time limit, each try of each call may need an attempt of its own. See `worker/supervisor.py`.
        If the calls may rely on sharing their state, the task requests time for all of them.
        """
        limit_s = self._requested.get("time_limit_s") or 0
        if size == 1:
            return {}
        files = {"resume": True} if limit_s or self.retries else {}
        if not self.returned_files:  # A failed call's files cannot be told from the others.
            files = {"resume": True, "resume_reruns": True}
        life: dict[str, float] = {}
        if limit_s or self.retries:
            life["retry_exit_code"] = layout.UNFINISHED
        if not limit_s:
            return {"env": {layout.CALL_LIMITS: f"0 {self.retries}"}, "files": files, "life": life}
        total_s = self._task_limit_s(size if shares_state else 1)
        backoff_s = self._requested["life"].get("backoff_s") or BACKOFF_S_DEFAULT
        life |= {"backoff_s": CONTINUATION_DELAY_S, "backoff_max_s": CONTINUATION_DELAY_S}
        return {
            "env": {layout.CALL_LIMITS: f"{limit_s} {self.retries} {backoff_s} {total_s} {shares_state:d}"},
            "time_limit_s": total_s,
            "retries": min(size * (self.retries + 1) - 1, RETRIES_MAX),
            "life": life,
            "files": files,
        }

    def _objections(self, limit_s: float) -> set[str]:
        """Return the facts of the cluster's response to a time limit that must not differ from those of one call."""
        body = {"argv": self.command(), **self._body, "files": {}, "time_limit_s": limit_s}
        try:
            forecast = self.run(self.operations.cluster.call(API.submit_job(body, test_only=1))).json()
        except InvalidRequest as problem:
            return {str(problem)}
        waits = () if forecast["places"] else ["waits"]  # For example, it would overlap a reservation.
        return {forecast["partition"], f"never={forecast['never']}", *waits}

    def submit_calls(self, calls: Sequence[tuple[Call, Work, Inputs]]) -> Job:
        _, first, _ = calls[0]
        uploads = dict.fromkeys(self.store([blob for _, work, _ in calls for blob in work.blobs], first.code))
        resolved = [(work.sections[0], self.provide(inputs, uploads)) for _, work, inputs in calls]
        needs = [need for _, call_needs in resolved for need in call_needs]
        archive = payload.calls_archive(resolved)
        uploads[self.upload_argument(archive)] = None
        return self.submit(first, [TaskFiles([call for call, _, _ in calls], uploads, needs)], {})

    def submit(self, work: Work, tasks: list[TaskFiles], fields: Mapping[str, Any]) -> Job:
        """Submit a job that runs calls and stores their results. `tasks` is in the order of the indices."""
        body = merged({"name": work.name, "argv": self.command(), **self._body}, fields)
        common, subsets = _divide(tasks)
        code = [work.code.digest] if work.code.files else []
        digests = [*self._common_uploads, *code, self._runtime, *common["uploads"]]
        if self._directory is not None:
            digests += self._directory.uploads()
        count = len(digests) + max((len(subset["uploads"]) for subset in subsets), default=0)
        if count > UPLOADS_MAX and any(len(task.uploads) > 1 for task in tasks):
            expected = f"A job can have at most {UPLOADS_MAX} uploads. Store related values with one call of put."
            raise InvalidArgument("arguments", f"{count} stored objects", expected)
        artifacts = [*self._body.get("files", {}).get("artifacts", ()), layout.RESULT, f"{layout.RESULT}.*"]
        files = {**common, "uploads": digests, "artifacts": [*artifacts, MANIFEST] if self._directory else artifacts}
        after = [{"kind": "afterok", "job": each["job"]} for each in common["inputs"]]
        for subset in subsets:
            files.setdefault("subsets", []).append(subset)
            indices = subset["first"], subset["last"]
            after += ({"kind": "afterok", "job": each["job"], "for_tasks": indices} for each in subset["inputs"])
        input_ids = {dependency["job"] for dependency in after}
        if after:
            after += body.get("queueing", {}).get("after", ())
            body = merged(body, {"queueing": {"after": after, "unmet": "cancel"}})
        job_id = self.run(self.operations.submit_body(merged(body, {"files": files})))
        self.watcher.inputs.by_job[job_id] = input_ids
        with event(is_query=True):
            for task in tasks:
                for call in task.calls:
                    graph.hold_uploads(call, task.uploads)
        return self.client.job(job_id)

    def submit_worker(self, blobs: list[Blob]) -> tuple[Job, list[Blob]]:
        """Submit a warm worker with as many of the objects as fit. Return its job and those objects."""
        free_uploads = UPLOADS_MAX - len(self._common_uploads) - 1  # The runtime takes one.
        included = blobs[: max(0, free_uploads)]
        digests = [*self._common_uploads, *(self.objects.upload_of(blob).digest for blob in included), self._runtime]
        files = {"uploads": digests, "artifacts": [f"{layout.SAVED}/*"]}
        body = merged({"name": "python-worker", "argv": self.command(), **self._body}, {"files": files})
        job_id = self.run(self.operations.submit_body(merged(body, {"queueing": {"worker_pool": self._pool_name}})))
        return self.client.job(job_id), included

    def watch_batches(self, job: Job, calls: Mapping[int, Call]) -> None:
        receivers = {index: Progress(call, is_early=not self.returned_files) for index, call in calls.items()}
        self.watcher.watch(job.id, receivers)


def _divide(tasks: list[TaskFiles]) -> tuple[dict[str, Any], list[dict[str, Any]]]:
    """Return the `uploads` and `inputs` that all tasks receive, and the `subsets` with the others."""
    by_task: list[dict[int | str, None]] = []
    for task in tasks:
        origins = (need[0] if isinstance(need, tuple) else need for need in task.needs)
        job_ids = (origin for origin in origins if isinstance(origin, int))
        by_task.append(dict.fromkeys([*job_ids, *(upload.digest for upload in task.uploads)]))
    uses = Counter(item for items in by_task for item in items)
    common = {item: None for item, count in uses.items() if count == len(tasks)}

    subsets = []
    for own, group in groupby(range(len(tasks)), lambda index: [item for item in by_task[index] if item not in common]):
        indices = list(group)
        if own:
            subsets.append({"first": indices[0], "last": indices[-1], **_file_fields(own)})
    return _file_fields(common), subsets


def _file_fields(items: Collection[int | str]) -> dict[str, Any]:
    """Return the API's fields for these job IDs and digests."""
    inputs = [{"job": item, "directory": f"{layout.NEEDS}/{item}"} for item in items if isinstance(item, int)]
    return {"uploads": [item for item in items if isinstance(item, str)], "inputs": inputs}


def _globals_in(initializer: Initializer) -> dict[str, object]:
    """Return the main script's variables that an initializer receives as `self` or as arguments, and can modify."""
    function, arguments = initializer
    received = list(arguments)
    while isinstance(function, partial):
        received += [*function.args, *function.keywords.values()]
        function = function.func
    received += [function.__self__ if isinstance(function, MethodType) else function]
    mutable_ids = {id(value) for value in received if not isinstance(value, int | float | str | bytes | tuple | None)}
    return {name: value for name, value in list(vars(sys.modules["__main__"]).items()) if id(value) in mutable_ids}
