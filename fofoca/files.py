"""Upload a job's input files, and download its artifacts. All functions block, and stream the data."""

import os
import time
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import chain
from pathlib import Path
from typing import IO, NamedTuple
lazy import shutil

from fofoca.archives import Archive, ArchiveError, extract, pack_path, spool_files
from fofoca.documents import JobDocument
from fofoca.errors import AgentUnreachable, ClientError
from fofoca.ranks import is_gang_array, task_label
from fofoca.risks import MISSING_RESULTS, Danger, require_complete
from fofoca.routes import API
from fofoca.sync_manifest import MANIFEST
from fofoca.transport.agents import Agents
from fofoca.warning_kinds import WarningText, as_advice
from fofoca.wholes import run_of
lazy from fofoca.result_names import ResultNames
lazy from fofoca.sync_cache import SyncCache, run_key
lazy from fofoca.sync_results import Runs, merge_results, retire_results

STALL_TIMEOUT_S = 120.0
COPY_BYTES_PER_S_MIN = 1 << 20
"""The slowest expected transfer between nodes. An upload is acknowledged only after a second node has it."""
ATTEMPTS_MAX = 3
TASKS_PER_PAGE = 10_000
STOP_WAIT_S = 60.0
"""How long a download waits for cancelled tasks to exit and store the results of `--sync`."""
STOP_POLL_S = 0.3
ACTIVE_STATES = ("pending", "running")
CALL_JOURNAL = ".fofoca/result.journal"
"""The checkpoint of a batch of Python calls, which only its later attempts read."""

Progress = Callable[[str, int, int], None]
"""Receives the name of a transfer, the number of bytes transferred so far, and the total or 0 if it is unknown."""
Warn = Callable[[WarningText], None]


class NoArtifacts(ClientError):
    """No task of a job has stored artifacts."""


def upload(
    agents: Agents,
    paths: Iterable[str | os.PathLike[str]],
    progress: Progress | None = None,
    base: str | os.PathLike[str] = ".",
) -> list[str]:
    """Upload local files and directories, and return the value of the job field `files.uploads`.

    Content that the cluster already has is not sent again. Raises ClientError if a path cannot be read or stored.
    """
    archives = {os.fspath(path): _pack(path, base, progress) for path in paths}
    return [upload_archive(agents, archive, progress, name) for name, archive in archives.items()]


def _pack(path: str | os.PathLike[str], base: str | os.PathLike[str], progress: Progress | None) -> Archive:
    if not os.fspath(path):
        raise ArchiveError("Cannot upload an empty path. Use '.' for the current directory.")
    if progress is not None:
        progress(os.fspath(path), 0, 0)
    try:
        return pack_path(path, base)
    except OSError as error:
        raise ArchiveError(f"Cannot upload {error.filename or path}: {error.strerror}.") from None


def upload_archive(agents: Agents, archive: Archive, progress: Progress | None = None, name: str = "") -> str:
    """Upload an archive unless the cluster has it, and return its digest. A broken transfer is repeated."""
    timeout_s = STALL_TIMEOUT_S + archive.size_bytes / COPY_BYTES_PER_S_MIN
    attempt = 1
    while True:
        try:
            if agents.find_missing_files({"digests": [archive.digest]}).json()["digests"]:
                chunks = _reporting(_readable(archive, name), progress, name, archive.size_bytes)
                agents.put_stream(API.put_file(archive.digest), chunks, timeout_s)
        except AgentUnreachable:
            if attempt == ATTEMPTS_MAX:
                raise
            attempt += 1
        else:
            return archive.digest


def _readable(archive: Archive, name: str) -> Iterator[bytes]:
    """Yield an archive's content. A local read error must not look like a network error to the transport."""
    try:
        yield from archive.chunks()
    except OSError as error:
        raise ArchiveError(f"Cannot upload {error.filename or name}: {error.strerror}.") from None


def _reporting(chunks: Iterable[bytes], progress: Progress | None, name: str, total_bytes: int) -> Iterator[bytes]:
    sent_bytes = 0
    for chunk in chunks:
        yield chunk
        sent_bytes += len(chunk)
        if progress is not None:
            progress(name, sent_bytes, total_bytes)


class _Stored(NamedTuple):
    """The results of a job's tasks, by index."""

    job: JobDocument
    digests: dict[int, str]
    checkpoints: dict[int, str]
    """The checkpoints that must not replace other files."""
    runs: dict[int, int]
    is_stopping: bool
    """Whether cancelled tasks have yet to store their results."""
    labels: dict[int, str]
    """The label of each task, even if it has no results."""


def download(
    agents: Agents,
    job_id: int | str,
    directory: str | os.PathLike[str],
    progress: Progress | None = None,
    warn: Warn = lambda _text: None,
    dangers: Iterable[Danger] = (),
    *,
    reruns: int | None = None,
    only_new: bool = False,
) -> list[Path]:
    """Download the artifacts of a job's finished tasks into a directory, and return the paths of the files.

    `job_id` can select tasks, as in "12001.0-9". Each task of an array or a gang gets a subdirectory that is named
    after its index, or ELEMENT/RANK in an array of gangs. The results of `--sync` are merged into the directory instead
    (see `merge_results`). Raises NoArtifacts, or ClientError if the artifacts cannot be fetched or written. Raises
    IncompleteResults afterwards if there are `dangers`, or if the directory differs from that of a local run.

    With `reruns`, each task has the artifacts of its newest run, and each step of a workflow gets a subdirectory.
    `only_new` omits the runs whose results this directory has already received.
    """
    whole = _stored_artifacts(agents, job_id, reruns)
    job = whole.job
    # A later step has the newer version of a file.
    steps = {step["name"]: _stored_artifacts(agents, step["id"], reruns) for step in reversed(job.get("steps", ()))}
    parts = {step: stored for step, stored in (steps or {"": whole}).items() if stored.runs or stored.is_stopping}
    if not parts:
        raise NoArtifacts(_describe_no_artifacts(job))
    dangers = list(dangers)
    if any(stored.is_stopping for stored in parts.values()):
        text = f"Cancelled tasks have not stored their results yet. Run `fofoca job download {job_id}` later."
        dangers.append(Danger(MISSING_RESULTS, text))
    manifests = {run["id"]: run["sync_manifest"] for run in job.get("runs", ()) if run["state"] not in ACTIVE_STATES}
    if "runs" not in job and job["state"] not in ACTIVE_STATES:
        manifests[job["id"]] = job["asked"].get("sync_manifest", "")
    known = SyncCache(Path(directory).resolve()) if only_new else None
    received = {run for run, manifest in manifests.items() if known and known.has_received(run, manifest)}
    paths = list[Path]()
    try:
        for step, stored in parts.items():
            # Each run has received its own copy of the directory, which can contain the results of the earlier runs.
            for run in sorted(set(stored.runs.values()) - received):
                written, differences = _download_run(agents, job, stored, run, step, directory, progress, warn)
                paths += written
                dangers += differences
        if "." not in str(job_id) and any(manifests.values()):
            if str(job["id"]) == str(job_id) and len(job.get("runs", ())) > max(1, len(steps)):
                _retire(job, steps or {"": whole}, Path(directory), warn)
            _settle(manifests, Path(directory))
    except OSError as error:
        raise ArchiveError(
            f"Cannot write {error.filename2 or error.filename or directory}: {error.strerror}."
        ) from None
    require_complete(agents, dangers, warn, paths)
    return list(dict.fromkeys(paths))


def _download_run(
    agents: Agents,
    whole: JobDocument,
    stored: _Stored,
    run: int,
    step: str,
    directory: str | os.PathLike[str],
    progress: Progress | None,
    warn: Warn,
) -> tuple[list[Path], list[Danger]]:
    """Download the results that one run has. Return their paths, and the differences from a local run."""
    job, digests, checkpoints, runs, _, labels = stored
    indices = [index for index, owner in runs.items() if owner == run]
    aside = f"checkpoint-{run}"
    if not checkpoints.keys().isdisjoint(indices):
        warn(as_advice(f"only {aside} has the last complete checkpoint of a task that has not succeeded"))
    paths = list[Path]()
    staged = dict[str, Path]()
    local_names = ResultNames(directory)
    write = partial(extract, local_names=local_names)
    try:
        with ExitStack() as cleanup:
            for index in indices:
                label = labels[index]
                name = f"{run}.{label}" if label else str(run)
                if index in checkpoints:
                    checkpoint = fetch(agents, checkpoints[index], job["owner"], progress, name)
                    names = write(checkpoint, directory, checkpoints[index], below=f"{aside}/{label}")
                    paths += [Path(directory, path) for path in names]
                if not (digest := digests.get(index)):
                    continue
                is_synced, chunks = _starts_with_manifest(fetch(agents, digest, job["owner"], progress, name))
                if not is_synced:
                    below = "/".join(filter(None, (step, label)))
                    names = write(chunks, directory, digest, below=below, skip=CALL_JOURNAL)
                    paths += [Path(directory, path) for path in names]
                    continue
                if not staged:
                    known, staging = cleanup.enter_context(_staging(Path(directory)))
                    local_names.remember(known.originals)
                staged[label] = Path(staging, str(index))
                write(chunks, staged[label], digest, skip=CALL_JOURNAL)
            if not staged:
                return paths, []
            keys = _run_keys(job)
            own = keys.get(run) or run_key(run, job["asked"].get("sync_manifest", ""))
            related = Runs(own, [key for other, key in keys.items() if other < run], set(_run_keys(whole).values()))
            originals = local_names.originals
            merged, differences = merge_results(staged, Path(directory), run, known, warn, originals, related)
            return paths + merged, differences
    finally:
        for text in local_names.warnings():
            warn(as_advice(f"job {run}: {text}"))


def _run_keys(job: JobDocument) -> dict[int, str]:
    return {run["id"]: run_key(run["id"], run["sync_manifest"]) for run in job.get("runs", ())}


def _retire(whole: JobDocument, steps: Mapping[str, _Stored], directory: Path, warn: Warn) -> None:
    """Move the results of earlier runs aside that a clean run of the current rows and steps would not have."""
    tasks = dict.fromkeys(_run_keys(whole).values(), frozenset[str]())
    for stored in steps.values():
        # An element's ID selects only one task, and the record of an unreachable home node has no runs.
        if "runs" not in stored.job or len(stored.labels) < sum(stored.job["counts"].values()):
            return
        tasks |= dict.fromkeys(_run_keys(stored.job).values(), frozenset(stored.labels.values()))
    with SyncCache.locked(directory.resolve()) as known:
        retire_results(directory, whole["runs"][-1]["id"], known, warn, tasks)


@contextmanager
def _staging(directory: Path) -> Iterator[tuple[SyncCache, Path]]:
    """Lock a directory of `--sync`, and provide its record and an empty subdirectory."""
    directory.mkdir(parents=True, exist_ok=True)
    with SyncCache.locked(directory.resolve()) as known:
        staging = directory / known.staging_name
        shutil.rmtree(staging, ignore_errors=True)
        staging.mkdir(mode=0o700)
        try:
            yield known, staging
        finally:
            shutil.rmtree(staging, ignore_errors=True)


def _settle(manifests: Mapping[int, str], directory: Path) -> None:
    """Record that the results of runs have arrived. If the user has chosen another directory, they stay only there."""
    for root in {directory.resolve(), Path.cwd()}:
        with SyncCache.locked(root) as known:
            for run, manifest in manifests.items():
                known.settle(run, manifest)


def _stored_artifacts(agents: Agents, job_id: int | str, reruns: int | None) -> _Stored:
    """Like `_artifacts`, but wait for the results of cancelled tasks."""
    stored = _artifacts(agents, job_id, reruns)
    deadline = time.monotonic() + STOP_WAIT_S
    while stored.is_stopping and time.monotonic() < deadline:
        time.sleep(STOP_POLL_S)
        stored = _artifacts(agents, job_id, reruns)
    return stored


def _starts_with_manifest(chunks: Iterator[bytes]) -> tuple[bool, Iterator[bytes]]:
    """Return whether an archive has the results of `--sync`, and its content. An archive starts with its first path."""
    marker = f"{MANIFEST}\0".encode()
    head = b""
    while len(head) < len(marker) and (chunk := next(chunks, None)) is not None:
        head += chunk
    return head.startswith(marker), chain((head,), chunks)


def unsuccessful_tasks(job_id: int, counts: Mapping[str, int]) -> list[Danger]:
    """Describe the tasks that have not succeeded, if there are any."""
    tasks = ", ".join(f"{count} {state}" for state, count in counts.items() if count and state != "succeeded")
    text = f"The artifacts of job {job_id} were downloaded, but may be incomplete, because of these tasks: {tasks}."
    return [Danger(MISSING_RESULTS, text)] if tasks else []


def spool_artifacts(agents: Agents, digest: str, prefix: str) -> dict[str, IO[bytes]]:
    """Download the files of a task's artifacts whose path starts with `prefix`. The caller closes them."""
    return spool_files(fetch(agents, digest), digest, prefix)


def fetch(
    agents: Agents, digest: str, owner: str | None = None, progress: Progress | None = None, name: str = ""
) -> Generator[bytes]:
    """Yield an archive's content. After a broken connection, continue at the same offset through any node."""
    offset = 0
    attempt = 1
    while True:
        try:
            start = offset
            lengths = [0]  # The transport appends the response's length. 0 means unknown.
            request = API.get_file(digest, owner=owner, offset=offset)
            for chunk in agents.get_sized_stream(request, STALL_TIMEOUT_S, lengths.append):
                offset += len(chunk)
                if progress is not None:
                    total_bytes = start + lengths[-1] if lengths[-1] else 0
                    progress(name, offset, total_bytes)
                yield chunk
        except AgentUnreachable:
            if attempt == ATTEMPTS_MAX:
                raise
            attempt += 1
        else:
            return


def _artifacts(agents: Agents, job_id: int | str, reruns: int | None) -> _Stored:
    runs = dict[int, int]()
    checkpoints = dict[int, str]()
    is_stopping = False
    digests = dict[int, str]()
    labels = dict[int, str]()
    first = 0
    ranks = None
    while True:
        job = agents.get_job(job_id, first=first, count=TASKS_PER_PAGE, ranks=ranks, reruns=reruns, wait_s=0).json()
        if is_gang_array(job) and not ranks:
            ranks = 1
            continue
        has_many_tasks = bool(job["asked"].get("array") or job["asked"].get("nodes"))
        is_script = bool(job["asked"].get("directory")) and not job["asked"].get("command")  # Only rank 0 has results.
        with_rank = is_gang_array(job) and not is_script
        for task in job["tasks"]:
            labels[task["index"]] = task_label(task["index"], with_rank=with_rank) if has_many_tasks else ""
            result = task.get("result")
            if result and result.get("artifacts"):
                digests[task["index"]] = result["artifacts"]
            if "checkpoint" in task:  # With --sync, it must not bypass the merge and replace local files.
                is_aside = task["index"] in digests or "sync_manifest" in job["asked"]
                (checkpoints if is_aside else digests)[task["index"]] = task["checkpoint"]
            if task["index"] in digests or task["index"] in checkpoints:
                runs[task["index"]] = run_of(job, task)
            if task["state"] == "cancelled" and task["node"] and not result:
                is_stopping |= all(earlier["attempt"] != task["attempt"] for earlier in task["previous"])
        first += TASKS_PER_PAGE
        if len(job["tasks"]) < TASKS_PER_PAGE:
            return _Stored(job, digests, checkpoints, runs, is_stopping and "sync_manifest" in job["asked"], labels)


def _describe_no_artifacts(job: JobDocument) -> str:
    if job["state"] in ACTIVE_STATES:
        return f"Job {job['id']} has no artifacts yet, because it is {job['state']}. Wait for it to finish."
    if job["state"] != "succeeded":
        return f"Job {job['id']} has no artifacts. Its state is {job['state']}."
    return (
        f"Job {job['id']} has no artifacts. Only the files that were declared as artifacts at submission are stored. "
        "Either the job declared none, or its patterns matched no file."
    )
