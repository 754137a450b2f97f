"""The operations of `Client` and `AsyncClient`, written once as generators of I/O steps (see `steps.py`)."""

import json
import os
import sys
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Literal, NamedTuple, SupportsInt, cast

from fofoca import files, submitter
from fofoca.api import QueryValue, Request
from fofoca.documents import JobDocument, NamedJobsDocument, OperationDocument
from fofoca.errors import (
    AgentUnreachable,
    ApiProblem,
    ClusterWarning,
    Conflict,
    InvalidArgument,
    InvalidRequest,
    JobFailed,
    NotFound,
    Unavailable,
    WaitTimeout,
)
from fofoca.failover import Failover
from fofoca.job_body import Command, job_body
from fofoca.keyword_errors import naming_keywords, with_keywords
from fofoca.ranks import member_index
from fofoca.reruns import Rerun, edited_body
from fofoca.result_table import ResultPages, Row
from fofoca.results import ClusterOperation, Event, Identity, JobStatus, Node, Service, Task, Volume
from fofoca.risks import MISSING_RESULTS, Danger, require_complete
from fofoca.routes import API
from fofoca.steps import Operation
from fofoca.transport.agents import ApiResponse
from fofoca.warning_kinds import WarningText, as_delay, relayed
from fofoca.wholes import OLD_NODE, RunEvents, missing_runs, refuses_whole, run_of

LONG_POLL_S = 10.0
"""The time for which a node holds a request open. A silent node is abandoned after this time plus the margin."""
MARGIN_S = 15.0
TASKS_PER_PAGE = 10_000
JOBS_PER_PAGE = 1_000

LocalPath = str | os.PathLike[str]
Stream = Literal["both", "stdout", "stderr"]


class Origin(NamedTuple):
    """A line of the user's code, with the global variables of its module."""

    file: str
    line: int
    namespace: dict[str, Any]


_origin: ContextVar[Origin | None] = ContextVar("origin", default=None)


@dataclass
class LogPosition:
    """The position of a reader in a task's output."""

    task: int | None
    """The task's index, or None for the job's first task."""
    stream: Stream
    offset: str = "0"
    attempt: int = 0
    is_complete: bool = False
    rank: int = 0
    """The rank of a gang's member, until the first request has included it in `task`."""
    needs_all: bool = False
    """Whether missing output raises IncompleteResults. Otherwise it is skipped."""
    reruns: int | None = None
    """With 1, the task's newest run is read."""
    run: int = 0
    """The job that has the task, once the first request has found it."""


@dataclass
class EventPosition:
    """The filter and the position of a reader of events. The cursor is valid on every node."""

    query: dict[str, QueryValue]
    cursor: str | None = None
    whole: int = 0
    """The job or workflow whose runs are selected, until the first request has created `runs`."""
    runs: RunEvents | None = None


class Operations:
    """The operations on one cluster. `is_local` means that one of its nodes is on this machine."""

    def __init__(self, cluster: Failover, progress: files.Progress | None = None, *, is_local: bool = False) -> None:
        self.progress = progress
        self.cluster = cluster
        self._is_local = is_local

    def _get[Decoded](self, request: Request[Decoded], until: float | None = None) -> Operation[ApiResponse[Decoded]]:
        return self.cluster.call(request._replace(timeout_s=LONG_POLL_S + MARGIN_S), until=until)

    def _list[Decoded](self, request: Request[Decoded]) -> Operation[ApiResponse[Decoded]]:
        response = yield from self._get(request)
        if response.missing:
            warn_caller(
                as_delay(f"The list may be incomplete, because these nodes did not respond: {response.missing}.")
            )
        return response

    def _change[Decoded](
        self, request: Request[Decoded], *, repeatable: bool = True
    ) -> Operation[ApiResponse[Decoded]]:
        """Send a request that changes something, and issue the warnings in its response."""
        response = yield from self.cluster.call(request, repeatable=repeatable)
        is_json = request.method != "GET" and "json" in response.headers.get("content-type", "")
        document = response.json() if is_json else None
        if isinstance(document, dict):
            for warning in document.get("warnings", ()):
                warn_caller(relayed(with_keywords(warning)))
        return response

    def request(self, method: str, path: str, body: Any = None) -> Operation[Any]:
        response = yield from self._change(Request(method, path, body), repeatable=method in ("GET", "PUT"))
        is_json = "json" in response.headers.get("content-type", "")
        return response.json() if is_json else response.body

    def fetch[Decoded](self, request: Request[Decoded]) -> Operation[Decoded]:
        """Send a request, and return its decoded response."""
        response = yield from self._change(request, repeatable=request.method in ("GET", "PUT"))
        return response.json()

    def whoami(self) -> Operation[Identity]:
        response = yield from self._get(API.get_identity())
        return Identity.from_json(response.json())

    def nodes(self) -> Operation[list[Node]]:
        response = yield from self._get(API.list_nodes())
        return [Node.from_json(raw) for raw in response.json()]

    # --- Jobs

    def _transfer[Result](self, function: Callable[..., Result], **arguments: Any) -> Operation[Result]:
        """Call a function that transfers files, and issue its warnings in the caller's thread."""
        texts: list[WarningText] = []
        try:
            return (
                yield from self.cluster.transfer(
                    partial(function, warn=texts.append, progress=self.progress, **arguments)
                )
            )
        finally:
            for text in texts:
                warn_caller(relayed(with_keywords(text)))

    def upload(self, body: Mapping[str, Any], base: LocalPath = ".", sync: bool = False) -> Operation[dict[str, Any]]:
        """Upload the local paths in the body of a job or workflow, and return the body with their digests instead."""
        if not sync and not any(map(submitter.has_files, submitter.jobs_of(body))):
            return dict(body)
        return (yield from self._transfer(submitter.with_uploads, body=body, directory=base, sync=sync))

    def described(self, body: Mapping[str, Any], base: LocalPath = ".") -> Mapping[str, Any]:
        """Return the body of a job or workflow with its submitter, if a node can use that."""
        if self._is_local and not submitter.has_images(body):
            return submitter.with_submitter(body, base)
        return body

    def submit_with[Decoded](
        self, send: Callable[[Any], Operation[ApiResponse[Decoded]]], body: Mapping[str, Any]
    ) -> Operation[Decoded]:
        """Send the body of a job or workflow. If the node requires a copy of the directory, send that too."""
        try:
            return (yield from send(body)).json()
        except InvalidRequest as problem:
            if not submitter.needs_directory(body, problem):
                raise
            body = yield from self._transfer(submitter.amended, body=body)
        return (yield from send(body)).json()

    def submit_body(self, body: Mapping[str, Any]) -> Operation[int]:
        submitted = yield from naming_keywords(
            self.submit_with(lambda sent: self.cluster.submit(API.submit_job(sent)), body)
        )
        for text in submitted.get("warnings", ()):
            warn_caller(relayed(f"Job {submitted['id']}: {with_keywords(text)}"))
        return int(submitted["id"])

    def rerun_edited(
        self, body: Mapping[str, Any], rerun: Rerun, base: Path, definitions: Sequence[LocalPath] = ()
    ) -> Operation[NamedJobsDocument]:
        """Submit the body of a job or workflow as a rerun. `edited_body` describes `definitions`."""

        def send(sent: Any) -> Operation[ApiResponse[NamedJobsDocument]]:
            build = partial(edited_body, body=sent, rerun=rerun, directory=base, definitions=definitions)
            request = yield from self._transfer(lambda agents, warn, **_: build(agents, warn=warn))
            return (yield from self._change(API.rerun_job(rerun.job, request)))

        return naming_keywords(self.submit_with(send, body))

    def rerun(self, rerun: Rerun, failed: bool, new_ids: bool | None, **options: Any) -> Operation[NamedJobsDocument]:
        request = API.rerun_job(rerun.job, rerun.body(failed, new_ids=new_ids, **job_body((), options)))
        response = yield from naming_keywords(self._change(request))
        return response.json()

    def rerun_job(self, rerun: Rerun, failed: bool, new_ids: bool | None, **options: Any) -> Operation[int]:
        """Rerun a job, and return the ID of the new job with the same name, or else of the first new job."""
        name = (yield from self._get(API.get_job(rerun.job, count=0, reruns=1))).json()["name"]
        ids = (yield from self.rerun(rerun, failed, new_ids, **options))["jobs"]
        return ids.get(name, next(iter(ids.values())))

    def status(self, job_id: int, reruns: int | None = None) -> Operation[JobStatus]:
        """Return a job's status. Here and below, `reruns=1` includes its reruns, and accepts a workflow's ID."""
        job = _checked((yield from self._get(API.get_job(job_id, count=0, reruns=reruns, wait_s=0))).json(), reruns)
        return JobStatus.from_json(job, job["counts"])

    def tasks(self, job_id: int, reruns: int | None = None) -> Operation[tuple[JobStatus, list[Task]]]:
        tasks: list[Task] = []
        while True:
            request = API.get_job(job_id, first=len(tasks), count=TASKS_PER_PAGE, reruns=reruns, wait_s=0)
            raw = (yield from self._get(request)).json()
            tasks += (Task.from_json(task, run_of(raw, task)) for task in raw["tasks"])
            if len(raw["tasks"]) < TASKS_PER_PAGE:
                break
        for step in _checked(raw, reruns).get("steps", ()):
            _, step_tasks = yield from self.tasks(step["id"], reruns)
            tasks += step_tasks
        return JobStatus.from_json(raw, raw["counts"]), tasks

    def results(self, job_id: int, *, this_run: bool = False) -> Operation[list[Row]]:
        pages = ResultPages()
        while not pages.is_complete:
            response = yield from self._get(API.get_job_results(job_id, first=pages.first, this_run=int(this_run)))
            pages.add(response.json())
        return pages.table()

    def jobs(self, **query: QueryValue) -> Operation[list[JobStatus]]:
        jobs: list[JobStatus] = []
        after = None
        while True:
            response = yield from self._list(API.list_jobs(**query, limit=JOBS_PER_PAGE, after=after))
            jobs += (JobStatus.from_json(raw, counts=raw["tasks"]) for raw in response.json())
            after = response.headers.get("x-next-after")
            if not after:
                return jobs

    def wait(self, job_id: int, timeout: float | None, check: bool, reruns: int | None = None) -> Operation[JobStatus]:
        until = None if timeout is None else self.cluster.clock() + timeout
        while True:
            try:
                response = yield from self._get(
                    API.get_job(job_id, count=0, wait_s=self._wait_s(until), reruns=reruns), until
                )
            except (AgentUnreachable, Unavailable) as error:
                if not self._is_past(until):
                    raise
                raise WaitTimeout(f"Job {job_id} was not seen to finish within {timeout:g} s. {error}") from error
            job = response.json()
            status = JobStatus.from_json(job, job["counts"])
            if status.is_finished:
                _checked(job, reruns)
                if check and status.state != "succeeded":
                    raise JobFailed(job_id, status.state, _failure_reason(job))
                return status
            if self._is_past(until):
                raise WaitTimeout(f"Job {job_id} is still {status.state} after {timeout:g} s.")

    def _wait_s(self, until: float | None) -> float:
        if until is None:
            return LONG_POLL_S
        return round(max(0.0, min(LONG_POLL_S, until - self.cluster.clock())), 3)

    def _is_past(self, until: float | None) -> bool:
        return until is not None and self.cluster.clock() >= until

    def cancel(self, job_id: int, reruns: int | None = None) -> Operation[None]:
        try:
            yield from self._change_runs(lambda value: API.cancel_job(job_id, reruns=value), reruns)
        except Conflict:
            if not (yield from self.status(job_id, reruns)).is_finished:
                raise

    def control(self, job_id: int, action: Literal["hold", "release"], reruns: int | None) -> Operation[None]:
        return self._change_runs(lambda value: API.control_job(job_id, action, reruns=value), reruns)

    def _change_runs(self, request: Callable[[int | None], Request[Any]], reruns: int | None) -> Operation[None]:
        try:
            yield from self._change(request(reruns))
        except InvalidRequest as problem:
            if not refuses_whole(problem.document):
                raise
            yield from self._change(request(None))
            warn_caller(OLD_NODE)

    def explain(self, job_id: int) -> Operation[str]:
        response = yield from self._get(API.explain_job(job_id))
        return str(response.json()["summary"])

    def download(self, job_id: int, directory: LocalPath, reruns: int | None) -> Operation[list[Path]]:
        dangers = files.unsuccessful_tasks(job_id, (yield from self.status(job_id, reruns)).counts)
        return (
            yield from self._transfer(
                files.download, job_id=job_id, directory=directory, dangers=dangers, reruns=reruns
            )
        )

    # --- Logs and events

    def next_output(self, job_id: int, position: LogPosition, follow: bool) -> Operation[bytes]:
        """Return the next piece of a task's output, and advance the position."""
        if not position.run and (position.task is None or position.rank or position.reruns):
            # The ranks of a gang exist only once it is placed, but its first task always does.
            tasks = None if position.task is None or (position.rank and not position.task) else str(position.task)
            request_job = API.get_job(job_id, count=1, tasks=tasks, reruns=position.reruns)
            job = _checked((yield from self._get(request_job)).json(), position.reruns)
            if "steps" in job:
                raise InvalidArgument("job", job_id, "A workflow has no output of its own. Use the job of a step.")
            task = job["tasks"][0]["index"] if position.task is None else position.task
            is_array = job.get("asked", {}).get("array")
            position.task = member_index(task, position.rank) if is_array or task else position.rank
            position.run = run_of(job, job["tasks"][0])
        request = API.get_logs(
            position.run or job_id,
            task=position.task,
            stream=position.stream,
            offset=position.offset,
            attempt=position.attempt or None,
            wait_s=LONG_POLL_S if follow else None,
        )
        response = yield from self._get(request)
        position.offset = response.headers["x-next-offset"]
        position.attempt = int(response.headers["x-attempt"])
        position.is_complete = response.headers["x-ended"] == "1" or not (follow or response.body)
        reasons = dict.fromkeys(gap["why"] for gap in json.loads(response.headers.get("x-gaps", "[]")))
        if reasons and position.needs_all:
            text = f"Part of the output of job {job_id} is missing: {'; '.join(reasons)}."
            require_complete(self.cluster.agents(), [Danger(MISSING_RESULTS, text)], warn_caller)
        return response.body

    def logs(self, job_id: int, task: int | None, stream: Stream, rank: int, reruns: int | None) -> Operation[str]:
        position = LogPosition(task, stream, rank=rank, needs_all=True, reruns=reruns)
        pieces = []
        while not position.is_complete:
            piece = yield from self.next_output(job_id, position, follow=False)
            pieces.append(piece)
        return b"".join(pieces).decode("utf-8", "replace")

    def next_events(self, position: EventPosition, follow: bool) -> Operation[list[Event]]:
        """Return the events after the position, or the latest events at first, and advance the position."""
        if position.whole:
            job = yield from self._whole_if_known(position.whole)
            position.runs = RunEvents(job) if job and "runs" in job else None
            position.whole = 0
        runs = position.runs
        while True:
            query = position.query
            is_following = follow and position.cursor is not None
            if runs is not None:
                query = query | {"job": None} | runs.query(cast("float | None", query["since"]), follows=is_following)
            wait_s = LONG_POLL_S if is_following else None
            response = yield from self._get(API.list_events(**query, after=position.cursor, wait_s=wait_s))
            position.cursor = response.headers["x-next-after"]
            page = response.json()
            new_jobs = [raw for raw in page if runs is not None and runs.may_be_rerun(raw)]
            if runs is not None and new_jobs and (job := (yield from self._whole_if_known(runs.id))):
                runs.update(job)
            events = [Event.from_json(raw) for raw in page if runs is None or raw in runs]
            if events or not page:
                return events

    def _whole_if_known(self, job_id: int) -> Operation[JobDocument | None]:
        """Return a job with its reruns, or None. Its events outlast its record, and do not need its home node."""
        try:
            response = yield from self._get(API.get_job(job_id, count=0, reruns=1), until=self.cluster.clock())
        except NotFound:
            return None
        except Unavailable as error:
            warn_caller(as_delay(f"Events of reruns and steps may be missing. {error}"))
            return None
        return _checked(response.json(), reruns=1)

    # --- Services and volumes

    def services(self) -> Operation[list[Service]]:
        response = yield from self._list(API.list_services())
        return [Service.from_json(raw) for raw in response.json()]

    def service(self, name: str) -> Operation[Service]:
        response = yield from self._get(API.get_service(name))
        return Service.from_json(response.json())

    def deploy(
        self, name: str, command: Command, replicas: int, options: Mapping[str, Any], *, shared_volumes: bool = False
    ) -> Operation[Service]:
        body = job_body(command, {"name": name, **options})
        request = API.deploy_service(name, {**body, "replicas": replicas}, shared=1 if shared_volumes else None)
        response = yield from naming_keywords(self._change(request))
        return Service.from_json(response.json())

    def scale(self, name: str, replicas: int, *, shared_volumes: bool = False) -> Operation[Service]:
        response = yield from self._change(
            API.scale_service(name, {"replicas": replicas}, shared=1 if shared_volumes else None)
        )
        return Service.from_json(response.json())

    def wait_for_service(self, name: str, timeout: float | None) -> Operation[Service]:
        until = None if timeout is None else self.cluster.clock() + timeout
        service = yield from self.service(name)
        while service.state not in ("healthy", "failed"):
            if self._is_past(until):
                raise WaitTimeout(f"Service {name} is still {service.state} after {timeout:g} s.")
            revision = service.raw["revision"]
            wait_s = self._wait_s(until)
            response = yield from self._get(API.get_service(name, revision=revision, wait_s=wait_s), until)
            service = Service.from_json(response.json())
        return service

    def remove_service(self, name: str) -> Operation[None]:
        yield from self._change(API.remove_service(name), repeatable=False)

    def volumes(self) -> Operation[list[Volume]]:
        response = yield from self._list(API.list_volumes())
        return [Volume.from_json(raw) for raw in response.json()]

    def remove_volume(self, name: str, *, force: bool = False) -> Operation[None]:
        yield from self._change(API.remove_volume(name, force="yes" if force else None), repeatable=False)

    def documents[Decoded](self, request: Request[list[Decoded]]) -> Operation[list[Decoded]]:
        return list((yield from self._list(request)).json())

    def operate(self, request: Request[OperationDocument], *, wait: bool) -> Operation[ClusterOperation]:
        """Start an operation of the cluster, and by default wait for it."""
        response = yield from self._change(request, repeatable=False)
        operation = ClusterOperation.from_json(response.json())
        if not wait:
            return operation
        return (yield from self.wait_for_operation(operation.id, timeout=None))

    def create_container(self, name: str, command: Command, options: Mapping[str, Any]) -> Operation[ClusterOperation]:
        request = API.create_container(name, job_body(command, {"name": name, **options}))
        return (yield from naming_keywords(self.operate(request, wait=True)))

    def wait_for_operation(self, id_: str, timeout: float | None) -> Operation[ClusterOperation]:
        until = None if timeout is None else self.cluster.clock() + timeout
        raw = (yield from self._get(API.get_operation(id_))).json()
        while raw["finished_unix_s"] is None:
            if self._is_past(until):
                raise WaitTimeout(f"The {raw['kind']} of {raw['subject']} is still running after {timeout:g} s.")
            request = API.get_operation(id_, after=1 << 62, wait_s=self._wait_s(until))
            raw = (yield from self._get(request, until)).json()
        if raw["error"] is not None:
            raise ApiProblem.of(raw["error"]["status"], raw["error"])
        return ClusterOperation.from_json((yield from self._get(API.get_operation(id_))).json())


def event_position(
    job: SupportsInt | None, kinds: Iterable[str], since: float | None, *, this_run: bool
) -> EventPosition:
    """Return the position of a new reader of events."""
    kind = kinds if isinstance(kinds, str) else ",".join(kinds)
    job_id = None if job is None else int(job)
    return EventPosition({"job": job_id, "kind": kind or None, "since": since}, whole=0 if this_run else job_id or 0)


def _checked(job: JobDocument, reruns: int | None) -> JobDocument:
    for text in missing_runs(job) if reruns else ():
        warn_caller(text)
    return job


def _failure_reason(job: JobDocument) -> str:
    if step := next((step for step in job.get("steps", ()) if step["state"] == job["state"]), None):
        return f"The cause is step {step['name']} (job {step['id']})."
    failure = job.get("last_failure")
    return failure["reason"] if failure else ""


def find_caller() -> Origin:
    """Return the location of the first caller outside this package."""
    frame = sys._getframe()
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith(("fofoca.", "cloudpickle.")):
        frame = frame.f_back
    return Origin(frame.f_code.co_filename, frame.f_lineno, frame.f_globals)


@contextmanager
def warnings_from(origin: Origin | None) -> Iterator[None]:
    """Attribute the warnings of a background thread to the code that has caused its work."""
    token = _origin.set(origin)
    try:
        yield
    finally:
        _origin.reset(token)


def warn_caller(text: WarningText) -> None:
    """Issue a warning at the first caller outside this package, so that filters and the location apply to it."""
    file, line, namespace = _origin.get() or find_caller()
    module = namespace.get("__name__", "<string>")
    registry = namespace.setdefault("__warningregistry__", {})
    warnings.warn_explicit(text, ClusterWarning, file, line, module, registry)
