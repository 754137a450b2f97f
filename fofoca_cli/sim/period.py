"""The options --since, --until and --ignore-resource, which select a part of a job history."""

import functools
from collections.abc import Sequence
from copy import copy
from math import inf
from typing import Any, NamedTuple

import click

from fofoca_cli.sim.inputs import Command
from fofoca_cli.support.exit_codes import CommandError
from node.base.errors import InvalidValue
from node.base.notation.quantities import parse_duration
lazy from sim.purchase.history import between
lazy from sim.replay.workload import Details
lazy from sim.traces.batch_trace import BatchTrace
lazy from sim.values import DayOrder, parse_timestamp_s

FORMS = "a date such as 2026-03-01, or a time before the last submission such as 30d"


class Selection(NamedTuple):
    since: str | None = None
    until: str | None = None
    ignored: Sequence[str] = ()
    """The resources that never made a job wait."""


EVERYTHING = Selection()


def selection_options(command: Command) -> Command:
    """Add the options, and pass their values as the argument `selection`."""

    @click.option("--since", metavar="WHEN", help=f"Use only the history since WHEN: {FORMS}.")
    @click.option("--until", metavar="WHEN", help="Use only the jobs submitted before WHEN.")
    @click.option("--ignore-resource", "ignored", multiple=True, metavar="NAME",
                  help="Assume that no job waits for a resource, such as gres/tmpdisk. Can be repeated.")  # fmt: skip
    @functools.wraps(command)
    def collect(since: str | None, until: str | None, ignored: Sequence[str], **options: Any) -> Any:
        return command(selection=Selection(since, until, ignored), **options)

    return collect


def select_history(source: BatchTrace, selection: Selection) -> BatchTrace:
    """Return the selection as a history of its own. Raises CommandError if it has no job or names no request."""
    since, until, ignored = selection
    for name in dict.fromkeys(ignored):
        source = _without_resource(source, name)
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


def _without_resource(source: BatchTrace, name: str) -> BatchTrace:
    def without(details: Details) -> Details:
        return details._replace(ignored=tuple(other for other in details.ignored if other != name))

    work = copy(source.workload)
    requests = [*work.details, *(job.details for job in source.unserved or ())]
    known = sorted({other for details in requests for other in details.ignored})
    if name not in known:
        hint = f"Use one of {', '.join(known)}." if known else "The replay honours all requests, so remove the option."
        raise CommandError(f"--ignore-resource: {name!r} is not valid. {hint}")
    source.bad.assume(f"no job waits for {name}")
    work.details = list(map(without, work.details))
    unserved = source.unserved and [job._replace(details=without(job.details)) for job in source.unserved]
    return source._replace(workload=work, unserved=unserved)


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
