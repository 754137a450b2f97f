"""`fofoca schedule create`. It is separate from the other verbs, which need not load the options of a job."""

from __future__ import annotations

from typing import Any

import click

from node.cli.commands.submit import submit
from node.cli.options.job import JobCommand

ONLY_FOR_JOBS = "workflow", "pip", "test_only"


@click.command("create", cls=JobCommand, params=[each for each in submit.params if each.name not in ONLY_FOR_JOBS])
def create(**given: Any) -> None:
    """Create or replace a schedule. It needs --every, and accepts the options of `submit`."""
    if given["every"] is None:
        raise click.UsageError("A schedule needs --every, such as --every day@03:00.")
    assert submit.callback is not None
    submit.callback(**given, workflow=None, pip=(), test_only=False)
