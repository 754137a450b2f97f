"""Parse the dependencies, resource counts and signals of `fofoca submit`, using Slurm's notation where it exists."""

from typing import Any

from fofoca import job_syntax
from node.base.errors import InvalidValue
from node.base.notation.client_parsers import adapted
from node.base.notation.signal_names import signal_name
lazy from node.base.notation.task_ranges import parse_job
lazy from scheduler.model.spec.life import SIGNALS

SUBMIT_LINE = "FOFOCA_SUBMIT_LINE"
"""The environment variable that holds the job's submit command line, exactly as it was typed."""

parse_counts = adapted(job_syntax.parse_counts)
parse_mail_types = adapted(job_syntax.parse_mail_types)
resolve_shorthands = adapted(job_syntax.resolve_shorthands)
split_row_resources = adapted(job_syntax.split_row_resources)
with_gpus = adapted(job_syntax.with_gpus)


def parse_dependencies(text: str, unit: str = "s") -> dict[str, Any]:
    """Parse dependencies, which may also refer to element numbers. Raises InvalidValue if the text is malformed."""
    return adapted(job_syntax.parse_dependencies)(text, unit, parse_job)


def parse_warning(text: str | None) -> dict[str, Any]:
    """Parse a warning signal such as `B:USR1@60`. Raises InvalidValue if it is malformed or not supported."""
    return adapted(job_syntax.parse_warning)(text, parse_signal)


def parse_signal(text: str, option: str = "signal") -> str:
    """Return the name that job specifications use for a signal. Raises InvalidValue if it is not supported."""
    name = signal_name(text)
    if not name:
        raise InvalidValue(option, text, f"Use one of these signals: {', '.join(SIGNALS)}.")
    return name
