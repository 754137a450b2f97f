"""The options --since and --until, which select a period of a job history."""

from math import inf

import click

from fofoca_cli.sim.inputs import Command
from fofoca_cli.support.exit_codes import CommandError
from node.base.errors import InvalidValue
from node.base.notation.quantities import parse_duration
lazy from sim.purchase.history import between
lazy from sim.traces.batch_trace import BatchTrace
lazy from sim.values import DayOrder, parse_timestamp_s

FORMS = "a date such as 2026-03-01, or a time before the last submission such as 30d"


def period_options(command: Command) -> Command:
    command = click.option("--until", metavar="WHEN", help="Use only the jobs submitted before WHEN.")(command)
    return click.option("--since", metavar="WHEN", help=f"Use only the history since WHEN: {FORMS}.")(command)


def select_period(source: BatchTrace, since: str | None, until: str | None) -> BatchTrace:
    """Return the period as a history of its own. Raises CommandError if no job was submitted in it."""
    work = source.workload
    if since is None and until is None:
        return source
    if not len(work):
        raise CommandError("--since and --until select batch jobs, but the history has none.")
    begin_s = 0.0 if since is None else _time_s("--since", since, source)
    end_s = inf if until is None else _time_s("--until", until, source)
    count = sum(begin_s <= submit_s < end_s for submit_s in work.submit_s)
    if not count:
        raise CommandError("No job was submitted in the period. Choose an earlier --since or a later --until.")
    source.bad.assume(f"--since and --until select {count:,} of the {len(work):,} submissions")
    selected = between(source, begin_s, end_s)
    first_s = selected.workload.submit_s[0]
    selected.workload.submit_s = [submit_s - first_s for submit_s in selected.workload.submit_s]
    unserved = selected.unserved and [
        job._replace(submit_s=max(0, job.submit_s - first_s)) for job in selected.unserved
    ]
    return selected._replace(begin_unix_s=source.begin_unix_s and source.begin_unix_s + first_s, unserved=unserved)


def _time_s(option: str, text: str, source: BatchTrace) -> float:
    """Return a time relative to the first submission. Dates have the same time zone as those in a trace."""
    try:
        if text[-1:] in tuple("smhd"):
            return source.workload.submit_s[-1] - parse_duration(text, option)
        unix_s = parse_timestamp_s(text, lambda _note: source.bad.assume(f"{option} {text} is in UTC"))
    except ValueError, InvalidValue, DayOrder:
        raise CommandError(f"{option}: {text!r} is not valid. Use {FORMS}.") from None
    if not source.begin_unix_s:
        raise CommandError(f"{option}: The history has no dates. Use a time before the last submission, such as 30d.")
    return unix_s - source.begin_unix_s
