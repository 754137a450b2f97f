"""Parse job and task IDs on the command line, and map API field names back to option names."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, NamedTuple

import click
from click.shell_completion import CompletionItem

from node.base.errors import ApiProblem, InvalidValue
from node.base.notation.task_ranges import format_ranges, parse_job
from node.cli import names
from node.command_support.exit_codes import CommandError
from scheduler.model.options import option_for_field
from scheduler.model.ranges import Ranges

if TYPE_CHECKING:
    from fofoca.transport.agents import Agents

JOB_ID_MAX = 2**63 - 1


class JobId(click.ParamType[int]):
    """A click parameter type for a job ID, such as 12001."""

    name = "id"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        text = str(value)
        if not (text.isascii() and text.isdigit() and 0 < int(text[:20]) <= JOB_ID_MAX):
            hint = " This command cannot select tasks." if re.match(r"[0-9]+[._][0-9\[]", text) else ""
            raise click.UsageError(f"{text!r} is not a valid job ID. Use a whole number such as 12001.{hint}", ctx)
        return int(text)

    def shell_complete(self, ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem]:
        return names.complete(names.jobs, incomplete)


JOB_ID = JobId()


class JobTasks(NamedTuple):
    """A job, or a subset of its tasks."""

    id: int
    tasks: Ranges = ()

    @property
    def selector(self) -> str:
        """The job or its selected tasks in the API's notation."""
        return str(self.id) + (f".{format_ranges(self.tasks)}" if self.tasks else "")


class JobTasksType(click.ParamType[JobTasks]):
    """A click parameter type that accepts `12001`, `12001.3`, `12001.0-24,30` and Slurm's `12001_[0-24,30]`."""

    name = "tasks"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> JobTasks:
        text = str(value)
        try:
            job, tasks = parse_job(text)
        except InvalidValue:
            name_hint = f" To find jobs by name, run `fofoca jobs --name {text}`." if text.isidentifier() else ""
            expected = "Use a whole number such as 12001, or select tasks as in 12001.0-24."
            raise click.UsageError(f"{text!r} is not a valid job ID. {expected}{name_hint}", ctx) from None
        return JobTasks(JOB_ID.convert(job, param, ctx), tasks)

    def shell_complete(self, ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem]:
        return names.complete(names.jobs, incomplete)


JOB_TASKS = JobTasksType()


def find_task(agents: Agents, text: str) -> tuple[int, int]:
    """Resolve `12001`, `12001.3` or a service name to (job ID, task index).

    A service name resolves to one of its running instances, preferably a ready one.
    """
    if not text[:1].isalpha():
        return parse_task(text)
    instances = agents.get_service(text).json()["instances"]
    running = [each for each in instances if each["state"] == "running"]
    if not running:
        raise CommandError(f"Service {text} has no running instance. Run `fofoca service show {text}` to see why.")
    instance = max(running, key=lambda each: (each["ready"], each["version"]))
    return instance["job"], instance["index"]


def parse_task(text: str) -> tuple[int, int]:
    """Parse `12001` or `12001.3` into (job ID, task index)."""
    match = re.fullmatch(r"([1-9][0-9]{0,18})(?:\.([0-9]{1,10}))?", text, re.ASCII)
    if match is None:
        raise CommandError(f"{text!r} is not a valid task. Use a job ID, or ID.INDEX for one task of a job.")
    return int(match[1]), int(match[2] or 0)


def with_option_names(problem: ApiProblem, known_options: set[str]) -> str:
    """Return the problem's message with the API field name replaced by its option name.

    The message is unchanged if the option is not in `known_options`.
    """
    text, field = str(problem), problem.document.get("field")
    if not isinstance(field, str):
        return text
    field = field.partition(" ")[0]  # a qualifier such as a file name may follow
    option = option_for_field(field) or field.rpartition(".")[2].replace("_", "-")
    return f"--{option}" + text.removeprefix(field) if option in known_options and text.startswith(field) else text
