"""A minimal API client that connects to this host's agent through the socket for local users.

Scripts call the Slurm commands in loops, and importing an HTTP library or node/base/http/heads.py takes longer than a
request. This client therefore uses neither, and sends one request per connection. If there is no local socket or a
token is needed, it falls back to the client of the `fofoca` command.
"""

import json
import os
import sys
from _socket import AF_UNIX, SOCK_STREAM, socket  # importing `socket` takes longer than a request
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import batched
from time import monotonic, sleep, time
from typing import Any, cast
lazy import pwd

lazy import msgspec

from fofoca.api import JobSelector, QueryValue, Request, target
from fofoca.documents import EventDocument, JobDocument, TaskDocument, WaitingDocument
from fofoca.routes import API, DocumentApi
from fofoca.transport.http_connection import BadResponse, Connection
from fofoca.transport.json_body import encode_body
from fofoca.warning_kinds import WarningText, as_advice, as_delay, relayed
from fofoca_cli.support.exit_codes import TEMPORARY_FAILURE
from fofoca_cli.support.task_pages import TASKS_PER_PAGE, tasks_from
from node.base.errors import AgentUnreachable, ApiProblem, NoAgent, NodeError, is_outcome_unknown
lazy from fofoca.transport.agents import ApiResponse as HttpAnswer
lazy from fofoca_cli.slurm.jobs import ListedJob
lazy from fofoca_cli.support import connect
lazy from fofoca_cli.support.job_actions import Action, JobResult, change_jobs

USERS_SOCKET = "/run/fofoca/api.sock"
LAB_USERS = "FOFOCA_LAB_USERS"
TIMEOUT_S = 60.0
RETRY_FOR_S = 9.0
"""Retry for as long as Slurm's commands wait for their controller. An agent restarts within a second or two."""
PAUSE_S = 0.2
HOME_UNREACHABLE = "urn:fofoca:problem:node-unreachable"
MISSING = "x-fofoca-missing"
HISTORY = "x-fofoca-history"
WARNINGS = "x-fofoca-warnings"
TRUNCATED = "x-fofoca-truncated"
NEXT_AFTER = "x-next-after"
JOBS_PER_PAGE = 2_000
EVENTS_PER_PAGE = 1_000
QUEUED_PER_PAGE = 10_000
REPEATABLE = ("GET", "DELETE")
REPEATABLE_POST = API.change_jobs({"action": "cancel", "jobs": []}).target
RESPONSE_BYTES_MAX = 256 << 20
LARGE_RESPONSE_BYTES = 2 << 20
"""From this size on, a faster JSON decoder saves more time than its import takes."""
IDS_PER_REQUEST = 300
"""The number of job IDs, with up to 19 digits each, that fits in the 8 KiB of a request line."""
UNFINISHED = ("pending", "running")
FINAL = ("succeeded", "failed", "cancelled", "lost")


def current_user() -> str:
    """Return the caller's user name in the cluster. With a token, it can differ from the local account's name."""
    return str(AgentClient().get_identity()["user"])


def unknown_users(names: Iterable[str], jobs: Iterable[ListedJob]) -> Iterator[str]:
    """Yield the names that are neither a local account nor the owner of one of `jobs`."""
    owners = {job["owner"] for job in jobs}
    for name in names:
        try:
            if name not in owners and not name.isdecimal():
                pwd.getpwnam(name)
        except KeyError:
            yield name


class ClusterUnreachable(NodeError):
    """The agent or the job's home node is unreachable. The requested object may still exist."""


def with_retries[Result](send: Callable[[], Result], method: str, path: str = "") -> Result:
    """Call `send`, retrying while the agent or home node is unreachable if the request is safe to repeat.

    Raises ClusterUnreachable when the retries are exhausted.
    """
    until_s = monotonic() + RETRY_FOR_S
    while True:
        try:
            return send()
        except (AgentUnreachable, ApiProblem) as error:
            if isinstance(error, ApiProblem) and error.type != HOME_UNREACHABLE:
                raise
            can_retry = method in REPEATABLE or path == REPEATABLE_POST or isinstance(error, NoAgent)
            if not can_retry and isinstance(error, AgentUnreachable):
                raise
            if not can_retry or monotonic() > until_s:
                raise ClusterUnreachable(str(error)) from None
        sleep(PAUSE_S)


def missing_jobs_warning(homes: str) -> str:
    """Return the warning that a list may be missing jobs from these home nodes."""
    return f"no response from {homes}: jobs submitted there may be missing"


def _position(job: ListedJob) -> tuple[float, int]:
    return job["submitted_unix_s"], job["id"]


def warn(text: WarningText) -> None:
    print(f"{os.path.basename(sys.argv[0])}: {text}", file=sys.stderr)


class AgentClient(DocumentApi):
    def __init__(self) -> None:
        self._choose_socket()
        self.missing = ""
        """The nodes that did not contribute to the last response or job list."""
        self._lacks_records = False
        self._headers: Mapping[str, str] = {}
        self._truncated_at: str | None = None
        self._notes: dict[str, None] = {}

    def _choose_socket(self) -> None:
        """Choose the socket. This is repeated for each request, because the socket exists only while the agent runs."""
        owner, _, lab_socket = os.environ.get(LAB_USERS, "").partition(":")
        in_lab = bool(lab_socket) and owner != str(os.geteuid())
        self._socket = lab_socket.removeprefix("unix://") if in_lab else USERS_SOCKET
        has_other_target = "FOFOCA_API" in os.environ or bool(lab_socket)
        self.is_direct = in_lab or (not has_other_target and os.path.exists(USERS_SOCKET))

    def get(self, path: str, **query: Any) -> Any:
        return self.request("GET", target(path, {name: value for name, value in query.items() if value != ""}))

    def jobs(self, **query: QueryValue) -> list[ListedJob]:
        """Return jobs with all their tasks in `listed`, fetching further pages where necessary.

        Slurm's clients assume that an unlisted job has finished, so this requests either a complete list or an error.
        """
        listed = self._list_whole(query)
        self._truncated_at = self._headers.get(TRUNCATED)
        return self._with_all_tasks(listed, query)

    def with_colleagues(self, **query: QueryValue) -> list[ListedJob]:
        """Like `jobs`, with the public part of other users' unfinished jobs if the cluster shows them."""
        own = self._list_whole(query)
        is_public = "x-fofoca-public-queue" in self._headers
        own = self._with_all_tasks(own, query)
        if not is_public:
            return own
        missing = self.missing
        ids = set(str(query.get("ids", "")).split(","))
        others: list[ListedJob] = []
        for batch in batched(sorted(ids), IDS_PER_REQUEST, strict=False):
            listed = self.list_holders(others=1, ids=",".join(batch) or None)
            others += cast("list[ListedJob]", listed)
            missing = missing or self.missing
        self.missing = missing
        return own + others

    def job_pages(self, **query: QueryValue) -> Iterator[list[ListedJob]]:
        """Like `jobs`, but include any number of archived jobs. The first request is sent before this returns."""
        newest = self.jobs(**query, archived=JOBS_PER_PAGE)
        until = self._truncated_at
        if until is None:
            return iter([newest])
        return self._pages_before(newest, {**query, "until": until})

    def _pages_before(self, newest: list[ListedJob], query: dict[str, QueryValue]) -> Iterator[list[ListedJob]]:
        """Yield the jobs of a query merged with `newest`, which overlaps with it, in the order of submission."""
        newest_ids = {job["id"] for job in newest}
        while True:
            page = cast("list[ListedJob]", list(self.list_jobs(**query, limit=JOBS_PER_PAGE)))
            query["after"] = self._headers.get(NEXT_AFTER)
            due = [job for job in newest if not query["after"] or _position(job) <= _position(page[-1])]
            newest = newest[len(due) :]
            self.missing = ""  # `newest` has the jobs of all ledgers, and has reported the missing ones.
            older = self._with_all_tasks([job for job in page if job["id"] not in newest_ids], query)
            yield sorted([*older, *due], key=_position)
            if not query["after"]:
                return

    def change_each(self, action: Action, selectors: Sequence[str], *, reruns: bool) -> Iterator[tuple[str, JobResult]]:
        """Cancel, hold or release jobs, and yield each selector with its result.

        Raises ClusterUnreachable if a home node stays unreachable, and ApiProblem if it has not confirmed a change.
        Both follow all other results.
        """
        until_s = monotonic() + RETRY_FOR_S
        unconfirmed = None
        while selectors:
            unreachable: dict[str, ApiProblem] = {}
            results = change_jobs(self._send_request, action, selectors, reruns=reruns)
            for selector, result in zip(selectors, results, strict=True):
                if isinstance(result, ApiProblem) and result.type == HOME_UNREACHABLE:
                    unreachable[selector] = result
                elif isinstance(result, ApiProblem) and is_outcome_unknown(result):
                    unconfirmed = result
                else:
                    yield selector, result
            selectors = list(unreachable)
            if selectors and monotonic() > until_s:
                count_note = f" ({len(selectors):,} jobs)" if len(selectors) > 1 else ""
                raise unconfirmed or ClusterUnreachable(f"{unreachable[selectors[0]]}{count_note}")
            if selectors:
                sleep(PAUSE_S)
        if unconfirmed is not None:
            raise unconfirmed

    def _send_request(self, request: Request[Any]) -> Any:
        return self.request(request.method, request.target, request.body)

    def events(self, kind: str) -> list[EventDocument]:
        """Return all stored events of a kind, oldest first."""
        events: list[EventDocument] = []
        after = None
        missing = ""
        while True:
            page = self.list_events(kind=kind, since=1, after=after, limit=EVENTS_PER_PAGE)
            events += page
            missing = self.missing or missing
            if len(page) < EVENTS_PER_PAGE:
                break
            after = self._headers[NEXT_AFTER]
        if missing:
            warn(as_delay(f"no response from {missing}: events recorded there may be missing"))
            self._lacks_records = True
        return events

    def queued_jobs(self) -> dict[int, WaitingDocument]:
        """Return the whole queue of the leader by job ID."""
        queue: dict[int, WaitingDocument] = {}
        first = 0
        while True:
            page = self.get_queue(count=QUEUED_PER_PAGE, first=first or None)["jobs"]
            queue |= {row["job"]: row for row in page}
            if len(page) < QUEUED_PER_PAGE:
                return queue
            first += QUEUED_PER_PAGE * 9 // 10  # Pages overlap, because jobs leave the queue between requests.

    @property
    def listing_code(self) -> int:
        """The exit code of a command that has printed the lists. Scripts assume that an unlisted job has finished."""
        return TEMPORARY_FAILURE if self._lacks_records else 0

    def warn_about_history(self) -> None:
        """Print which expired or unreachable jobs the responses so far have lacked."""
        for note in self._notes:
            warn(relayed(f"warning: {note}"))

    def _with_all_tasks(self, listed: list[ListedJob], query: Mapping[str, QueryValue]) -> list[ListedJob]:
        missing = self.missing
        if missing:
            warn(as_delay(missing_jobs_warning(missing)))
        if any(job["asked"].get("whole_node") for job in listed):
            self._add_node_sizes(listed)
        for job in listed:
            if job["asked"].get("array") and any(text.endswith(",...") for text in job.get("untried", {}).values()):
                warn(
                    as_advice(
                        f"job {job['id']} has too many ranges of elements that have not run: only the first are listed"
                    )
                )
        failed_homes: set[str] = set()  # each of them has already cost all retries
        for job in listed:
            if len(job["listed"]) < TASKS_PER_PAGE:
                continue
            try:
                if job["home"] not in failed_homes:
                    job["listed"] += self._further_tasks(job, FINAL if query["tasks"] == "all" else ())
                    continue
            except ClusterUnreachable:
                if "ids" in query:
                    raise
                failed_homes.add(job["home"])
            warn(
                as_delay(f"no response from {job['home']}: only {TASKS_PER_PAGE:,} tasks of job {job['id']} are listed")
            )
        self.missing = ",".join(sorted({*filter(None, missing.split(",")), *failed_homes}))
        self._lacks_records |= bool(self.missing)
        return listed

    def _further_tasks(self, job: ListedJob, final_states: Iterable[str]) -> list[TaskDocument]:
        """Return the tasks after a job's first page that have had an attempt, and are unfinished or in these states."""
        last_index = job["listed"][-1]["index"]
        states = (*UNFINISHED, *final_states)
        tasks = tasks_from(TASKS_PER_PAGE, partial(self._job_from, job["id"]))
        return [task for task in tasks if task["index"] > last_index and task["attempt"] and task["state"] in states]

    def _list_whole(self, query: Mapping[str, QueryValue]) -> list[ListedJob]:
        """Return the jobs that match a query. A long list of `ids` takes several requests."""
        ids = list(dict.fromkeys(str(query.get("ids", "")).split(",")))
        if len(ids) <= IDS_PER_REQUEST:
            full_query: dict[str, QueryValue] = {"whole": 1, **query}
            if "ids" in query:
                full_query["ids"] = ",".join(ids)
            return cast("list[ListedJob]", list(self.list_jobs(**full_query)))
        jobs: dict[int, ListedJob] = {}
        missing: set[str] = set()
        for start in range(0, len(ids), IDS_PER_REQUEST):
            part = self._list_whole({**query, "ids": ",".join(ids[start : start + IDS_PER_REQUEST])})
            jobs |= {job["id"]: job for job in part}  # the ids of an array's elements all select the array
            missing.update(filter(None, self.missing.split(",")))
        self.missing = ",".join(sorted(missing))
        return sorted(jobs.values(), key=_position)

    def add_expected_starts(self, jobs: Iterable[ListedJob]) -> None:
        """Add the queue leader's estimated start times to pending jobs, where available."""
        waiting = {job["id"]: job for job in jobs if job["waits_for"]}
        if not waiting:
            return
        try:
            queue = self.get_once(API.get_queue())
        except ApiProblem, AgentUnreachable:  # the estimates are optional
            return
        for row in queue["jobs"]:
            if row["job"] in waiting and row["start_in_s"] is not None:
                waiting[row["job"]]["expected_start_unix_s"] = time() + row["start_in_s"]

    def _add_node_sizes(self, jobs: Iterable[ListedJob]) -> None:
        """Add each node's cores, memory and GPUs to the exclusive jobs, which receive all of them."""
        sizes = {}
        gpus = {}
        for node in self.list_nodes():
            offered = node["allocatable"]
            extra = offered.get("extra", {})
            sizes[node["name"]] = (offered["cpu_milli"] // 1000, offered["memory_bytes"])
            gpus[node["name"]] = {name: count for name, count in extra.items() if name.partition("/")[0] == "gpu"}
        for job in jobs:
            if job["asked"].get("whole_node"):
                job["node_sizes"] = sizes
                job["node_gpus"] = gpus

    def _job_from(self, job: int, first: int) -> JobDocument:
        return self.get_job(job, first=first)

    def get_once[Result](self, request: Request[Result]) -> Result:
        """Send a GET request without retries and return its JSON. Raises ApiProblem or AgentUnreachable."""
        document: Result = json.loads(self._request_once("GET", request.target, None))
        return document

    def script(self, job: JobSelector) -> str:
        return self._request_bytes("GET", API.get_job_script(job).target, None).decode("utf-8", "replace")

    def request(self, method: str, path: str, body: Any = None) -> Any:
        """Send a request and return its JSON. Raises ApiProblem if it is rejected, or AgentUnreachable if there is no
        response.
        """
        response = self._request_bytes(method, path, body)
        if len(response) >= LARGE_RESPONSE_BYTES:
            return _decode_large(response)
        return json.loads(response) if response else None

    def _request_bytes(self, method: str, path: str, body: Any) -> bytes:
        return with_retries(lambda: self._request_once(method, path, body), method, path)

    def _request_once(self, method: str, path: str, body: Any) -> bytes:
        self._choose_socket()
        if not self.is_direct:
            cli_response = _by_cli(method, path, body)
            self._on_headers(cli_response.headers)
            return cli_response.body
        status, response, headers = self._by_socket(method, path, b"" if body is None else encode_body(body))
        self._on_headers(headers)
        if status >= 400:
            problem = json.loads(response) if response else None
            if not isinstance(problem, dict):
                problem = {"title": f"HTTP status {status}"}
            raise ApiProblem(status, problem)
        for warning in json.loads(headers.get(WARNINGS, "[]")):
            warn(relayed(f"warning: {warning}"))
        return response

    def _on_headers(self, headers: Mapping[str, str]) -> None:
        self._headers = headers
        self.missing = headers.get(MISSING, "")
        if HISTORY in headers:
            self._notes[headers[HISTORY]] = None

    def _by_socket(self, method: str, path: str, content: bytes) -> tuple[int, bytes, Mapping[str, str]]:
        unix_socket = socket(AF_UNIX, SOCK_STREAM)
        connection = Connection(unix_socket)
        try:
            unix_socket.settimeout(TIMEOUT_S)
            try:
                unix_socket.connect(self._socket)
            except OSError as error:
                raise NoAgent(self._socket, error.strerror or str(error)) from None
            headers = {"Content-Type": "application/json"} if content else {}
            connection.request(method, path, content, headers)
            response = connection.read_response()
            return response.status, response.read(RESPONSE_BYTES_MAX), response.fields
        except (OSError, BadResponse) as error:
            raise AgentUnreachable(self._socket, getattr(error, "strerror", None) or str(error)) from None
        finally:
            connection.close()


def _decode_large(response: bytes) -> Any:
    return msgspec.json.decode(response)


def _by_cli(method: str, path: str, body: Any) -> HttpAnswer:
    """Send a request as `fofoca` does, using its variables, its configuration or the lab, with tokens and TLS."""
    return connect.agents().request(method, path, body)
