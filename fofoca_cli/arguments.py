"""Parse references to jobs and tasks on the command line, and map API field names back to option names."""

import re
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

import click
from click.shell_completion import CompletionItem

from fofoca.documents import ServiceDocument
from fofoca.ranks import member_index
from fofoca_cli import names
from fofoca_cli.job_names import LAST, NoSuchJob, resolve
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import CommandError
from node.base.errors import ApiProblem, InvalidValue
from node.base.notation.task_ranges import format_ranges, parse_job
from scheduler.model.options import option_for_field
from scheduler.model.ranges import Ranges
lazy from fofoca.transport.agents import Agents

JOB_ID_MAX = 2**63 - 1


_NAMED = re.compile(r"([A-Za-z].*?)(\.[0-9][0-9,/-]*)?", re.DOTALL)


def with_job_id(text: str, *, only_reads: bool, whole: bool = False) -> str:
    """Replace the job's name in a text such as `sweep` or `sweep.3` with its ID. Raises CommandError."""
    match = _NAMED.fullmatch(text)
    if match is None:
        return text
    find = partial(resolve, connect.agents(), only_reads=only_reads, whole=whole)
    name, task_suffix = match.groups(default="")
    if task_suffix:
        with suppress(NoSuchJob):  # A name can end like a selection of tasks.
            return str(find(text))
    # `last.3` selects a task, which a workflow does not have.
    return f"{find(name, whole=whole and not (task_suffix and name == LAST))}{task_suffix}"


class JobReference[T](click.ParamType[T]):
    """The base of the parameter types that accept a job's ID, its name or `last`.

    `whole` is for commands that act on all runs of a job and on workflows, unless they get `--this-run`.
    """

    name = "job"

    def __init__(self, *, only_reads: bool = False, whole: bool = False, suggested_states: str | None = None) -> None:
        self._only_reads = only_reads
        self._whole = whole
        self._suggested_states = suggested_states

    def text_of(self, value: Any, ctx: click.Context | None) -> str:
        is_completing = ctx is not None and ctx.resilient_parsing
        if is_completing:
            return str(value)
        is_this_run = ctx is not None and ctx.params.get("reruns", 1) is None
        return with_job_id(str(value), only_reads=self._only_reads, whole=self._whole and not is_this_run)

    def shell_complete(self, ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem]:
        return names.jobs(incomplete, self._suggested_states)


class JobId(JobReference[int]):
    """A click parameter type for a whole job."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        text = self.text_of(value, ctx)
        if not (text.isascii() and text.isdigit() and 0 < int(text[:20]) <= JOB_ID_MAX):
            hint = " This command cannot select tasks." if re.match(r"[0-9]+[._][0-9\[]", text) else ""
            raise click.UsageError(f"{text!r} is not a valid job ID. Use a whole number such as 12001.{hint}", ctx)
        return int(text)


JOB_ID = JobId()
WHOLE_ID = JobId(whole=True, suggested_states="succeeded,failed,lost,cancelled")
READ_WHOLE_ID = JobId(only_reads=True, whole=True)


class JobTasks(NamedTuple):
    """A job, or a subset of its tasks."""

    id: int
    tasks: Ranges = ()

    @property
    def selector(self) -> str:
        """The job or its selected tasks in the API's notation."""
        return str(self.id) + (f".{format_ranges(self.tasks)}" if self.tasks else "")


class JobTasksType(JobReference[JobTasks]):
    """A click parameter type that accepts `12001`, `12001.3`, `12001.0-24,30` and Slurm's `12001_[0-24,30]`.

    A command that only reads also accepts one member of an element, as in `12001.3/1`.
    """

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> JobTasks:
        text = self.text_of(value, ctx)
        if self._only_reads and "/" in text and text[:1].isdigit():
            job_id, member = parse_task(text)
            return JobTasks(job_id, ((member, member),))
        try:
            job, tasks = parse_job(text)
        except InvalidValue:
            expected = "Use a whole number such as 12001, or select tasks as in 12001.0-24."
            raise click.UsageError(f"{text!r} is not a valid job ID. {expected}", ctx) from None
        return JobTasks(JOB_ID.convert(job, param, ctx), tasks)


JOB_TASKS = JobTasksType(suggested_states="pending,running")
READ_JOB_TASKS = JobTasksType(only_reads=True)
WHOLE = JobTasksType(whole=True, suggested_states="pending,running")
READ_WHOLE = JobTasksType(only_reads=True, whole=True)


def job_unless_service(
    agents: Agents, text: str, owner: str | None = None, *, only_reads: bool, whole: bool = False
) -> str | ServiceDocument:
    """Return the service of a name, or else the text with a job's ID. Raises ApiProblem if neither exists."""
    if not text[:1].isalpha():
        return text
    try:
        service: ServiceDocument = agents.get_service(text, owner=owner).json()
    except ApiProblem as problem:
        if problem.status not in (400, 404) or owner is not None:
            raise
        try:
            return with_job_id(text, only_reads=only_reads, whole=whole)
        except NoSuchJob:
            detail = f"{problem} You have no job of that name either."
            raise ApiProblem.of(problem.status, problem.document | {"detail": detail}) from None
    return service


def find_task(agents: Agents, text: str) -> tuple[int, int]:
    """Resolve a task or a service name to (job ID, task index).

    A service name resolves to one of its running instances, preferably a ready one.
    """
    target = job_unless_service(agents, text, only_reads=False)
    if isinstance(target, str):
        return parse_task(target)
    running = [instance for instance in target["instances"] if instance["state"] == "running"]
    if not running:
        raise CommandError(f"Service {text} has no running instance. Run `fofoca service show {text}` to see why.")
    instance = max(running, key=lambda instance: (instance["ready"], instance["version"]))
    return instance["job"], instance["index"]


def parse_task(text: str) -> tuple[int, int]:
    """Parse `12001`, `12001.3`, `sweep.3` or `12001.3/1` into (job ID, task index)."""
    text = with_job_id(text, only_reads=False)
    match = re.fullmatch(r"([1-9][0-9]{0,18})(?:\.([0-9]{1,15})(?:/([0-9]{1,5}))?)?", text, re.ASCII)
    if match is None:
        raise CommandError(f"{text!r} is not a valid task. Use a job ID, or ID.INDEX for one task of a job.")
    return int(match[1]), member_index(int(match[2] or 0), rank=int(match[3] or 0))


def with_option_names(problem: ApiProblem, known_options: set[str]) -> CommandError:
    """Return the problem as an error with the API field name replaced by its option name.

    The message is unchanged if the option is not in `known_options`.
    """
    text = str(problem)
    field = problem.document.get("field")
    if not isinstance(field, str):
        return CommandError(text)
    if field == "life.health" and "health-tcp" in known_options:
        return CommandError("Use exactly one of --health-command (or `healthcheck`), --health-tcp and --health-http.")
    name = field.partition(" ")[0]  # a qualifier such as a file name may follow
    option = option_for_field(name) or name.rpartition(".")[2].replace("_", "-")
    if option not in known_options or not text.startswith(name):
        return CommandError(text)
    return CommandError(f"--{option}{text.removeprefix(name)}", field=f"--{option}{field.removeprefix(name)}")
