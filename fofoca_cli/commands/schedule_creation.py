"""`fofoca schedule create`. It is separate from the other verbs, which need not load the options of a job."""

from typing import Any

import click

from fofoca_cli.commands.submit import submit
from fofoca_cli.options.job import JobCommand

ONLY_FOR_JOBS = "workflow", "pip", "test_only", "sync", "wait", "rerun", "no_resume", "start_from"


class ScheduleCommand(JobCommand):
    """A job command whose first argument can be the name."""

    also_in_short_help = ("chdir",)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if not args or args[0].startswith("-"):
            return super().parse_args(ctx, args)
        name = args[0]
        rest = super().parse_args(ctx, ["--name", *args])
        if ctx.params["name"] != name and not ctx.resilient_parsing:
            raise click.UsageError(f"The schedule has two names, {name} and {ctx.params['name']}. Remove one.", ctx)
        return rest

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        return ["[NAME]", *super().collect_usage_pieces(ctx)]


@click.command(
    "create", cls=ScheduleCommand, params=[option for option in submit.params if option.name not in ONLY_FOR_JOBS]
)
def create(**given: Any) -> None:
    """Create or replace a schedule. It needs --every, and cannot have retries, uploads or artifacts."""
    if given["every"] is None:
        raise click.UsageError("A schedule needs --every, such as --every day@03:00.")
    assert submit.callback is not None
    submit.callback(
        **given, workflow=None, pip=(), test_only=False, wait=False, rerun=None, no_resume=False, start_from=()
    )
