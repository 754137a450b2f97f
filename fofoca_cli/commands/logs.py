"""`fofoca logs`: print the output of a job, service or site."""

import sys
import time
from collections.abc import Container, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import batched, chain, islice
from typing import Any, NamedTuple

import click
from click.shell_completion import CompletionItem

from fofoca.documents import JobDocument, PreviousAttemptDocument, ServiceDocument, TaskDocument
from fofoca.ranks import is_gang_array, task_label
from fofoca.transport.agents import Agents
from fofoca.wholes import run_of
from fofoca_cli.arguments import READ_JOB_TASKS, JobTasks, job_unless_service
from fofoca_cli.names import TASK_OR_SERVICE
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import INCOMPLETE, CommandError
from fofoca_cli.support.task_pages import fetch_all_ranks, fetch_full_job, is_open_ended
from fofoca_cli.support.waiting import FINAL_STATES, UNAVAILABLE, is_retryable
from fofoca_cli.task_output import Stream, copy_if_short, follow_with_retries
from fofoca_cli.timed_output import Printer, TimedStream, follow, print_existing
from fofoca_cli.wholes import checked, this_run_option
from node.base.errors import AgentUnreachable, ApiProblem, InvalidValue
from node.base.log_streams import STREAMS
from node.base.notation.task_ranges import format_ranges
from node.base.notation.timestamps import parse_since
from node.base.plain_text import printable
from scheduler.model.ranges import index_ranges, size

EXPLAINED_MAX = 3
PREVIOUS = "previous"
CRASH_LINES = 10
MANY_TASKS = 10
"""From this number of tasks on, their outputs are expected to be short."""
ENDED_MAX = 10
"""The number of most recently finished instances to show for a service that has no current instances."""


class LogSource(click.ParamType[JobTasks | str]):
    """A click parameter type for a job, a selection of its tasks, a service name or a site key."""

    name = "source"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> JobTasks | str:
        text = str(value)
        return text if text[:1].isalpha() else READ_JOB_TASKS.convert(value, param, ctx)

    def shell_complete(self, ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem]:
        return TASK_OR_SERVICE.shell_complete(ctx, param, incomplete)


@click.command()
@click.argument("source", type=LogSource(), metavar="ID[.TASKS]|SERVICE|SITE")
@click.option("--task", type=click.IntRange(0), help="Show only this task of an array.")
@click.option("--follow", "-f", is_flag=True, help="Stream output until the tasks finish.")
@click.option("--tail", "-n", type=click.IntRange(0), metavar="N", help="Start with the last N lines of each task.")
@click.option("--since", metavar="WHEN", help="Show only output since this time: 10m, 16:30 or 2027-01-31T16:30.")
@click.option("--timestamps", "-t", is_flag=True, help="Print a timestamp on each line, accurate to one second.")
@click.option("--stdout", "only_stdout", is_flag=True, help="Show only standard output.")
@click.option("--stderr", "only_stderr", is_flag=True, help="Show only standard error.")
@click.option("--attempt", type=click.IntRange(1), metavar="N", help="Show only the output of this attempt.")
@click.option("--previous", "-p", is_flag=True, help="Show only the output of the attempt before the newest.")
@this_run_option
@click.option("--owner", metavar="USER", help="Owner of the service (operators only).")
@connect.connection_options
def logs(
    source: JobTasks | str,
    task: int | None,
    follow: bool,
    tail: int | None,
    since: str | None,
    timestamps: bool,
    only_stdout: bool,
    only_stderr: bool,
    attempt: int | None,
    previous: bool,
    owner: str | None,
    reruns: int | None = 1,
) -> None:
    """Print the output of a job, workflow, service or site.

    For a job, stdout is printed before stderr, from each task's newest run. --follow interleaves them as they arrive,
    so add --stdout to pipe data. If there are several tasks, each line is prefixed with its step and task index.

    For a service, the lines of all instances are sorted by time and prefixed with the instance's job ID. --follow
    includes new instances. Lines are also sorted by time for sites (such as b:u:shop:1), and for jobs when you use
    --tail, --since or --timestamps. A line then appears when it is complete, with the time of its start. If an instance
    was restarted, the reason and its last lines follow on stderr.

    If a task ran more than once, the command prints the newest attempt that wrote any output. --follow includes later
    attempts. If some output is no longer stored, the command reports it on stderr and exits with code 74.
    """
    if attempt is not None and previous:
        raise click.UsageError("Specify either --attempt or --previous, not both.")
    agents = connect.agents()
    status = None
    if isinstance(source, str) and ":" not in source:
        target = job_unless_service(agents, source, owner, only_reads=True, whole=bool(reruns) and task is None)
        if isinstance(target, str):
            source = READ_JOB_TASKS.convert(target, param=None, ctx=None)
        else:
            status = target
    selected_attempt: int | str = PREVIOUS if previous else attempt or 0
    options = LogOptions(
        agents=agents,
        outputs=output_names(follow, only_stdout, only_stderr),
        tail=tail,
        since_unix_s=since_option(since),
        attempt=selected_attempt,
        follow=follow,
        reruns=reruns,
    )
    if isinstance(source, str):
        if task is not None or attempt is not None:
            raise click.UsageError(
                "--task and --attempt apply only to jobs. Run `fofoca service show` to find the job IDs of a service."
            )
        kind = SiteTasks if ":" in source else ServiceTasks
        print_timed(options, timestamps, kind(options, source, owner, status=status))
        return
    tasks = JobTasks(source.id, ((task, task),)) if task is not None else source
    job = _job_with_ranks(options, tasks)
    is_timed = tail is not None or since is not None or timestamps
    if follow and job and _may_gain_output(job, tasks):
        no_output = print_timed(options, timestamps, GrowingTasks(options, tasks))
    else:
        no_output = _print_tasks(options, tasks, job, is_timed=is_timed, timestamps=timestamps)
    if no_output:
        _explain_missing_output(options, tasks)


class Source(NamedTuple):
    """A task whose output is printed. `job` is its run."""

    job: int
    task: int
    label: str


def _print_tasks(
    options: LogOptions, selection: JobTasks, job: JobDocument | None, *, is_timed: bool, timestamps: bool
) -> bool:
    """Print the output of the selected tasks. Return True if there was none."""
    seen = set[Source]()
    no_output = True
    is_incomplete = False
    while True:
        sources = [] if job else [Source(selection.id, selection.tasks[0][0], "")]
        for step, part in _parts(options, job, skipped=()) if job else ():
            readable = _readable_tasks(options, part)
            is_incomplete |= len(readable) < len(part["tasks"])
            if not (options.follow or options.attempt):
                readable = [task for task in readable if task.get("attempt") != 0]
            sources += _sources(step, part, readable, labelled=len(part["tasks"]) > 1)
        sources = [source for source in sources if source not in seen]
        seen.update(sources)
        if is_timed:
            no_output &= print_timed(options, timestamps, options.job_streams(sources))
        else:
            no_output &= _print_raw(options, sources)
        if is_incomplete:
            raise click.exceptions.Exit(INCOMPLETE)
        if not (options.follow and job and _has_new_run(options, job)):
            return no_output
        job = fetch_all_ranks(options.agents, selection.selector, options.reruns)


def _has_new_run(options: LogOptions, job: JobDocument) -> bool:
    with suppress(AgentUnreachable, ApiProblem):  # An unreachable home node accepts no reruns.
        if "runs" in job:
            return len(options.agents.get_job(job["id"], count=0, reruns=1).json().get("runs", ())) > len(job["runs"])
    return False


def _parts(options: LogOptions, job: JobDocument, skipped: Container[int]) -> Iterator[tuple[str, JobDocument]]:
    """Yield a job, or the name and the job of each step of a workflow that has started and is not `skipped`."""
    if "steps" not in job:
        yield "", job
    for step in job.get("steps", ()):
        if step["state"] != "pending" and step["id"] not in skipped:
            yield step["name"], fetch_all_ranks(options.agents, step["id"], reruns=1)


def _sources(step: str, job: JobDocument, tasks: Iterable[TaskDocument], *, labelled: bool) -> Iterator[Source]:
    for task in tasks:
        label = ".".join(filter(None, (step, task_label(task["index"]) if labelled else "")))
        yield Source(run_of(job, task), task["index"], label)


@dataclass(frozen=True)
class LogOptions:
    """The options that apply to the output of every task."""

    agents: Agents
    outputs: Sequence[str]
    tail: int | None
    since_unix_s: float | None
    attempt: int | str
    follow: bool
    reruns: int | None = None

    def job_streams(self, sources: Iterable[Source]) -> list[TimedStream]:
        return [stream for source in sources for stream in self.task_streams(*source)]

    def task_streams(self, job_id: int, index: int, label: str) -> list[TimedStream]:
        # With --since, earlier attempts may also have output after that time.
        spans_attempts = self.follow or self.since_unix_s is not None
        alone = bool(self.attempt) or not spans_attempts
        new_stream = partial(
            TimedStream,
            self.agents,
            job_id,
            index,
            prefixed=bool(label),
            attempt=self.attempt,
            alone=alone,
            label=label,
        )
        return [new_stream(name=name, since_unix_s=self.since_unix_s, lines_max=self.tail) for name in self.outputs]


class Instances(NamedTuple):
    """The current instances of a service or a site."""

    owner: str
    jobs: list[int]
    waiting_reasons: list[str]
    """The reason of each instance that has no node yet."""

    @classmethod
    def of(cls, service: ServiceDocument) -> Instances:
        jobs = [instance["job"] for instance in service["instances"]]
        reasons = [instance["reason"] for instance in service["instances"] if instance.get("node") == ""]
        return cls(service["owner"], jobs, reasons)


@dataclass
class ServiceTasks(Iterable[TimedStream]):
    """The output streams of a service's instances.

    Iteration yields the streams of the current instances and of those active since the --since time. A stream is
    yielded only once, so later iterations yield only new instances.
    """

    options: LogOptions
    name: str
    owner: str | None
    prefix: str = ""
    """The text before the job ID in each line's label."""
    status: ServiceDocument | None = None
    """The service, if the caller has just fetched it."""
    _seen_jobs: set[int] = field(default_factory=set)
    _last_response_at: float | None = None

    def __iter__(self) -> Iterator[TimedStream]:
        instances = Instances.of(self.status) if self.status else self._fetch_instances()
        self.status = None
        self._last_response_at = time.monotonic()
        jobs = set(instances.jobs)
        waiting = instances.waiting_reasons
        is_down = len(waiting) == len(instances.jobs) and not self.options.follow
        if waiting and is_down:
            reason = printable(waiting[0]) or "its instances are waiting for a node"
            print(f"fofoca: {self.name} is not running: {reason}", file=sys.stderr)
        if self.options.since_unix_s is not None or not jobs or is_down:
            jobs |= set(self._past_job_ids(instances.owner))
        yield from self._new_streams(jobs)

    def poll_new_streams(self) -> list[TimedStream] | None:
        """Return the streams of new instances, or None if the service has been removed."""
        try:
            return list(self._new_streams(set(self._fetch_instances().jobs)))
        except (AgentUnreachable, ApiProblem) as error:
            if isinstance(error, ApiProblem) and error.status == 404:
                return None
            if not is_retryable(error, self._last_response_at):
                raise
            return []

    def _fetch_instances(self) -> Instances:
        service = self.options.agents.get_service(self.name, owner=self.owner).json()
        self._last_response_at = time.monotonic()
        return Instances.of(service)

    def _past_job_ids(self, owner: str) -> Iterator[int]:
        since = self.options.since_unix_s
        query: dict[str, Any] = {**self._job_filter(), "owner": owner}
        limit = ENDED_MAX if since is None else None
        for job in self.options.agents.list_jobs(**query, active_since=since, order="newest", limit=limit).json():
            yield job["id"]

    def _job_filter(self) -> dict[str, str]:
        return {"service": self.name, "name": self.name}

    def _new_streams(self, jobs: set[int]) -> Iterator[TimedStream]:
        for job in sorted(jobs - self._seen_jobs):
            self._seen_jobs.add(job)
            if self.options.attempt == PREVIOUS and _previous_attempt(self.options.agents, job) is None:
                print(f"fofoca: Instance {job} of {self.name} has no previous attempt.", file=sys.stderr)
            else:
                yield from self.options.task_streams(job, 0, f"{self.prefix}{job}")


@dataclass
class ProjectTasks(Iterable[TimedStream]):
    """The output streams of several services, and of jobs that ran once."""

    services: list[ServiceTasks]
    job_streams: list[TimedStream]

    def __iter__(self) -> Iterator[TimedStream]:
        return chain(self.job_streams, *self.services)

    def poll_new_streams(self) -> list[TimedStream] | None:
        """Return the streams of new instances, or None if all services have been removed."""
        results = [service.poll_new_streams() for service in self.services]
        polled = [streams for streams in results if streams is not None]
        return list(chain.from_iterable(polled)) if polled else None


@dataclass
class GrowingTasks(Iterable[TimedStream]):
    """The output streams of a workflow, or of a job whose members are known only when they are placed."""

    options: LogOptions
    selection: JobTasks
    _seen: set[Source] = field(default_factory=set)
    _complete_steps: set[int] = field(default_factory=set)
    _last_response_at: float | None = None

    def __iter__(self) -> Iterator[TimedStream]:
        return iter(self.poll_new_streams() or ())

    def poll_new_streams(self) -> list[TimedStream] | None:
        """Return the streams of new tasks, or None if no more can appear."""
        try:
            job = fetch_all_ranks(self.options.agents, self.selection.selector, self.options.reruns)
            parts = list(_parts(self.options, job, self._complete_steps))
        except (AgentUnreachable, ApiProblem) as error:
            if not is_retryable(error, self._last_response_at):
                raise
            return []
        self._last_response_at = time.monotonic()
        sources: list[Source] = []
        for step, part in parts:
            sources += _sources(step, part, part["tasks"], labelled=len(part["tasks"]) > 1 or is_open_ended(part))
            if step and not is_open_ended(part):
                self._complete_steps.add(part["id"])
        sources = [source for source in sources if source not in self._seen]
        states = [job["state"]] if "steps" in job else [task["state"] for task in job["tasks"]]
        if not sources and FINAL_STATES.issuperset(states):
            return None
        self._seen.update(sources)
        return self.options.job_streams(sources)


def _may_gain_output(job: JobDocument, selection: JobTasks) -> bool:
    if not is_open_ended(job):
        return "steps" in job
    if job["asked"].get("directory") and not job["asked"].get("command"):  # A script writes through its rank 0.
        return False
    return is_gang_array(job) or not selection.tasks


def _job_with_ranks(options: LogOptions, job: JobTasks) -> JobDocument | None:
    """Return the job with the selected tasks, or None if it is unavailable and a single task is selected."""
    try:
        return checked(fetch_all_ranks(options.agents, job.selector, options.reruns), options.reruns)
    except ApiProblem as problem:
        if size(job.tasks) != 1 or problem.status != UNAVAILABLE:
            raise
        return None  # The request for the output then reports the error, or retries.


class SiteTasks(ServiceTasks):
    """The output streams of a site, which has one container at a time, or none while it is asleep."""

    def _fetch_instances(self) -> Instances:
        site = self.options.agents.get_site(self.name).json()
        self._last_response_at = time.monotonic()
        jobs = [site["job"]] if site["job"] else []
        return Instances(site["owner"], jobs, waiting_reasons=[])

    def _job_filter(self) -> dict[str, str]:
        return {"name": "-".join(("site", *self.name.split(":")[2:]))}


def _explain_missing_output(options: LogOptions, job: JobTasks) -> None:
    """Print the state reason of tasks without output, because they may never have run."""
    for task in fetch_full_job(options.agents, job.selector, options.reruns)["tasks"][:EXPLAINED_MAX]:
        if task["state"] in ("pending", "failed", "lost", "cancelled") and task.get("reason"):
            print(
                f"fofoca: Task {task_label(task['index'])} has no output: {printable(task['reason'])}", file=sys.stderr
            )


def print_timed(options: LogOptions, timestamps: bool, tasks: Iterable[TimedStream]) -> bool:
    """Print the streams line by line in timestamp order. Return True if there was no output."""
    streams = list(tasks)
    printer = Printer(timestamps)
    for stream in streams:
        stream.others = streams
    if options.follow and isinstance(tasks, ServiceTasks | ProjectTasks | GrowingTasks):
        streams = follow(streams, printer, tasks.poll_new_streams)
    elif options.follow:
        streams = follow(streams, printer, lambda: None)
    else:
        print_existing(streams, printer)
        if isinstance(tasks, ServiceTasks | ProjectTasks) and not options.attempt and options.since_unix_s is None:
            _explain_restarts(options, streams)
    _exit_if_incomplete(streams)
    return not any(stream.offset for stream in streams)


def _previous_attempt(agents: Agents, job_id: int) -> PreviousAttemptDocument | None:
    task = agents.get_job(job_id).json()["tasks"][0]
    return task["previous"][-1] if task["previous"] else None


def _explain_restarts(options: LogOptions, streams: Sequence[TimedStream]) -> None:
    """Print why instances were restarted, with the last lines of their previous attempts, on standard error."""
    restarted = {stream.job_id: stream for stream in streams if stream.newest > 1}
    for job_id, stream in islice(restarted.items(), EXPLAINED_MAX):
        previous = _previous_attempt(options.agents, job_id)
        if previous is None:
            continue
        number = previous["attempt"]
        print(f"fofoca: {stream.label}: Attempt {number} failed: {printable(previous['reason'])}", file=sys.stderr)
        if previous["result"] is not None and stream.attempt != number and options.tail != 0:
            last_lines = replace(options, attempt=number, tail=CRASH_LINES).task_streams(job_id, 0, stream.label)
            for earlier in last_lines:
                earlier.descriptor = 2
            print_existing(last_lines, Printer(timestamps=True))


def _print_raw(options: LogOptions, sources: Sequence[Source]) -> bool:
    """Print the raw output, stdout before stderr. Return True if there was no output."""
    selected_attempt = options.attempt
    alone = bool(selected_attempt) or not options.follow
    streams = [
        Stream(options.agents, job, index, name, bool(label), label=label, attempt=selected_attempt, alone=alone)
        for job, index, label in sources
        # A prefixed line must have the text of only one stream.
        for name in (STREAMS if label and "both" in options.outputs else options.outputs)
    ]
    for stream in streams:
        stream.others = streams
    if options.follow:
        follow_with_retries(streams)
    elif len(sources) >= MANY_TASKS and len(options.outputs) == 2 and not selected_attempt:
        for pair in batched(streams, 2, strict=True):
            if not copy_if_short(*pair):
                _copy_existing(pair, auto_selected=True)
    else:
        _copy_existing(streams, auto_selected=not selected_attempt)
    _exit_if_incomplete(streams)
    return not any(stream.offset for stream in streams)


def _exit_if_incomplete(streams: Iterable[Stream]) -> None:
    if any(stream.incomplete for stream in streams):
        raise click.exceptions.Exit(INCOMPLETE)


def _copy_existing(streams: Sequence[Stream], *, auto_selected: bool) -> None:
    """Print the existing output, using the same attempt for both streams of a task.

    If the attempt was selected automatically and is not the newest, print a notice.
    """
    attempt_by_task: dict[tuple[int, int], int | str] = {}
    for stream in streams:
        task = (stream.job_id, stream.task)
        stream.attempt = attempt_by_task.get(task, stream.attempt)
        stream.copy_existing()
        if stream.is_continued:
            continue
        if auto_selected and task not in attempt_by_task and 0 < int(stream.attempt) < stream.newest:
            task_text = f" of task {task_label(stream.task)}" if stream.prefixed else ""
            print(
                f"fofoca: Attempt {stream.newest}{task_text} has no output yet. Showing attempt {stream.attempt}.",
                file=sys.stderr,
            )
        attempt_by_task[task] = stream.attempt


def since_option(text: str | None) -> float | None:
    try:
        return parse_since(text, time.time()) if text is not None else None
    except InvalidValue as error:
        raise CommandError(f"--{error}") from None


def output_names(follow: bool, only_stdout: bool, only_stderr: bool) -> list[str]:
    if only_stdout != only_stderr:
        return ["stdout" if only_stdout else "stderr"]
    # When following, interleave the two streams. Otherwise print stdout and then stderr.
    return ["both"] if follow else ["stdout", "stderr"]


def _readable_tasks(options: LogOptions, job: JobDocument) -> list[TaskDocument]:
    """Return the selected tasks whose output can be read.

    Prints one line for each unreachable node, because a request for each of its tasks would have to time out.
    """
    tasks = job["tasks"]
    # An earlier or later attempt can be on another node.
    other_attempts = len(tasks) == 1 or options.attempt or options.since_unix_s is not None
    unreachable = {} if other_attempts else _unreachable_nodes(options.agents)
    skipped: dict[str, list[int]] = {}
    readable = []
    for task in tasks:
        if task.get("node") in unreachable and not (options.follow and task["state"] in ("pending", "running")):
            skipped.setdefault(task["node"], []).append(task["index"])
        else:
            readable.append(task)
    for node, indices in sorted(skipped.items()):
        noun = "tasks" if len(indices) > 1 else "task"
        which = f"{noun} {format_ranges(tuple(index_ranges(sorted(indices))))}"
        if is_gang_array(job):
            which = f"{noun} {','.join(map(task_label, indices))}"
        is_asleep = unreachable[node] == "asleep"
        message = f"Node {node} is {'asleep' if is_asleep else 'unreachable'}, so the output of {which} is missing."
        advice = f" Wake it with `fofoca node wake {node} --wait`." if is_asleep else ""
        print(f"fofoca: {message}{advice}", file=sys.stderr, flush=True)
    return readable


def _unreachable_nodes(agents: Agents) -> dict[str, str]:
    """Return the states of the unreachable nodes. A renamed host is not among them, because it still has its output."""
    with suppress(ApiProblem):  # the requests for the output then report any unreachable node
        nodes = agents.list_nodes().json()
        identities = {node["name"]: {node.get("number"), node.get("address")} - {None, ""} for node in nodes}
        reachable = {node["name"] for node in nodes if node["state"] in ("alive", "suspect")}
        in_use = {identity for name in reachable for identity in identities[name]}
        absent = (node for node in nodes if node["name"] not in reachable)
        return {node["name"]: node["state"] for node in absent if identities[node["name"]].isdisjoint(in_use)}
    return {}
