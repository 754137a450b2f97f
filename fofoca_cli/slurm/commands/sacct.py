"""sacct: show the requests, results and usage of jobs, including archived ones."""

import os
import re
import time
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime
from itertools import chain, islice
from math import inf

from fofoca.api import QueryValue
from fofoca_cli.base.terminal.streams import print_file
from fofoca_cli.slurm.agent_client import AgentClient, current_user
from fofoca_cli.slurm.brief_lists import fields_for
from fofoca_cli.slurm.commands.own_cluster import require_own_cluster
from fofoca_cli.slurm.jobs import JobRow, ListedJob, read_states
from fofoca_cli.slurm.options.job_selection import (
    ResolvedIds,
    by_job,
    filters,
    is_selected,
    matches_selector,
    named_jobs,
    narrowed,
    one_row_per_element,
    only_owner,
)
from fofoca_cli.slurm.options.option_parser import (
    OptionError,
    ParsedOptions,
    ValueMode,
    check_support,
    refused,
    table_of,
)
from fofoca_cli.slurm.output.accounting import (
    BRIEF,
    COLUMNS,
    DEFAULT,
    LONG,
    UNITS,
    AccountingRecord,
    fields,
    records,
)
from fofoca_cli.slurm.output.columns import Field, print_field_names, print_lines, record_table
from fofoca_cli.slurm.output.job_columns import format_timestamp, group_name
from fofoca_cli.slurm.own_job import parse_current_job
from fofoca_cli.slurm.step_fetcher import StepFetcher
from fofoca_cli.slurm.syntax import parse_time
from node.base.errors import InvalidValue
from scheduler.model.ranges import Ranges
lazy from fofoca_cli.slurm.output.documents import jobs_document
lazy from node.base.notation.timestamps import parse_timestamp

OPTIONS = table_of(
    values="accounts/A array-jobs clusters/M constraints/C delimiter endtime/E format/o gid/g group "
    "jobs/j name ncpus/I nnodes/i nodelist/N partition/r qos/q reason/R starttime/S state/s timelimit-max/K "
    "timelimit-min/k uid units user/u",
    flags="allclusters/L allocations/X allusers/a brief/b completion/c duplicates/D helpformat/e long/l noheader/n "
    "noconvert parsable/p parsable2/P truncate/T verbose/v expand-patterns batch-script/B use-local-uid "
    "federation local array help/h usage",
    optional="json yaml",
    others=[
        *refused("there are no such files. Omit it to list this cluster's jobs", "file/f"),
        *refused("jobs have no scheduling flags. Omit it, or select jobs with --state", "flags/F"),
        *refused("jobs have no workload keys. Use --accounts or --name", "wckeys/W"),
        *refused("the variables of jobs are private", "env-vars", value=ValueMode.NONE),
    ],
)
HELP_HEADING = "Usage: sacct [<OPTION>]\n\nValid <OPTION> values are:"
RECORD_FILTERS = frozenset(
    {"nnodes", "ncpus", "timelimit-min", "timelimit-max", "reason", "constraints", "group", "gid"}
)
"""The options that `_passes_filters` applies."""
NOT_ELIGIBLE = ("JobHeld", "BeginTime", "Dependency")
"""The reasons for which a pending job is not eligible to start."""
_STEP = re.compile(r"(.*?)(?:\.(\w+))?")

StepSelector = tuple[int, Ranges, str]
"""A job, its selected elements, and a step or ""."""


def main(arguments: Sequence[str]) -> int:
    """Print the records."""
    parsed = OPTIONS.parse(arguments, anywhere=True)
    require_own_cluster(parsed.values)
    if parsed.words:
        raise OptionError(f"error: Invalid argument: {parsed.words[0]}")
    if "helpformat" in parsed:
        print_field_names([column.header for column, _ in COLUMNS.values()])
        return 0
    if "timelimit-max" in parsed and "timelimit-min" not in parsed:
        raise OptionError(
            "error: --timelimit-max needs --timelimit-min. Add --timelimit-min=0:01 for all lower limits."
        )
    check_support(parsed, OPTIONS)
    is_table = not parsed.values.keys() & {"batch-script", "json", "yaml"}
    columns = _columns(parsed) if is_table else []
    is_brief = is_table and not parsed.values.keys() & {"jobs", *RECORD_FILTERS}
    job_fields = fields_for(field.column.header for field in columns) if is_brief else None
    agent = AgentClient()
    selected = _select_records(agent, parsed, job_fields)
    shown = chain(list(islice(selected, 1)), selected)  # An error must come before the table's header.
    if "batch-script" in parsed:
        _print_scripts({record.line.job["id"] for record in shown})
    elif "json" in parsed or "yaml" in parsed:
        print(jobs_document([record.line for record in shown if not record.step]))
    else:
        print_lines(record_table(columns, shown, parsed))
    return agent.listing_code


def _columns(parsed: ParsedOptions) -> list[Field[AccountingRecord]]:
    formats = parsed.lists.get("format") or [os.environ.get("SACCT_FORMAT", "")]
    if "brief" in parsed:
        default_format = BRIEF
    elif "long" in parsed:
        default_format = LONG
    else:
        default_format = DEFAULT
    unit = parsed.get("units").upper()
    if unit not in ("", *UNITS):
        raise OptionError(f"error: Invalid units type {parsed.get('units')!r}; one of {', '.join(UNITS)}")
    return fields(",".join(formats) or default_format, unit)


def _print_scripts(jobs: Iterable[int]) -> None:
    """Print the scripts of jobs (`-B`)."""
    for job in sorted(jobs):
        title = f"Batch Script for {job}"
        print_file(f"{title}\n{'-' * 80}\n{AgentClient().script(job)}\n")


def _select_records(agent: AgentClient, parsed: ParsedOptions, job_fields: str | None) -> Iterator[AccountingRecord]:
    selectors = [_parse_selector(word) for word in named_jobs(parsed)]
    query: dict[str, QueryValue] = {"tasks": "all", "fields": job_fields}
    if selectors:
        query["ids"] = ",".join(str(job) for job, _, _ in selectors)
        query["reruns"] = 1
    now_s = time.time()
    today = datetime.now().replace(hour=0, minute=0, second=0, microsecond=0).timestamp()
    if selectors:
        default_since_s = 0.0
    elif "state" in parsed:
        default_since_s = now_s
    else:
        default_since_s = today
    since_s = _timestamp_option(parsed, "starttime", default_since_s)
    is_instant = "state" in parsed and "starttime" in parsed  # as in Slurm: the state at that instant
    until_s = _timestamp_option(parsed, "endtime", since_s if is_instant else now_s + 1)
    if since_s:
        query["active_since"] = int(since_s)
    if "endtime" in parsed and int(since_s) > until_s:
        start, end = format_timestamp(since_s), format_timestamp(until_s)
        raise OptionError(f"error: The start time ({start}) is after the end time ({end}). Use an earlier --starttime.")
    needs_steps = "allocations" not in parsed or "derived" in ",".join(parsed.lists.get("format", ())).lower()
    steps_of = StepFetcher(agent) if needs_steps else None
    if needs_steps:
        query["steps"] = 1
    if 0 < until_s < now_s:
        query["until"] = int(until_s) + 1
    active_filters = filters(parsed)
    is_root = os.geteuid() == 0
    if "user uid" not in active_filters and not selectors and "allusers" not in parsed and not is_root:
        active_filters["user uid"] = [current_user()]
    query |= only_owner(active_filters.get("user uid", ()))
    pages = agent.job_pages(**query)
    jobs = next(pages)  # Jobs that are selected by ID are all on this page.
    shown = records(chain(jobs, chain.from_iterable(pages)), steps_of, duplicates="duplicates" in parsed)
    if active_filters:
        shown = (record for record in shown if is_selected(record.line, active_filters, {}))
    if selectors:
        shown = _named_records(shown, _with_all_runs(jobs, selectors))
    yield from _apply_options(parsed, shown, since_s, until_s)
    agent.warn_about_history()


def _is_in_interval(line: JobRow, since_s: float, until_s: float, *, is_named: bool) -> bool:
    """Return whether a job belongs to an interval. In Slurm, a job that is not named must have been eligible."""
    job = line.job
    first_unix_s = job["submitted_unix_s"]
    if is_named:
        if job["ended_unix_s"] and int(job["ended_unix_s"]) < since_s:
            return False
    elif line.state == "CANCELLED":
        first_unix_s = min(line.eligible_unix_s or inf, line.end_unix_s or first_unix_s)
    else:
        first_unix_s = line.eligible_unix_s
    return bool(first_unix_s) and int(first_unix_s) <= until_s


def _apply_options(
    parsed: ParsedOptions, shown: Iterator[AccountingRecord], since_s: float, until_s: float
) -> Iterator[AccountingRecord]:
    """Filter, truncate and expand records. An option that is not given costs nothing per record."""
    is_named = "jobs" in parsed
    shown = (record for record in shown if _is_in_interval(record.line, since_s, until_s, is_named=is_named))
    if "allocations" in parsed:
        shown = (record for record in shown if not record.step)
    if parsed.values.keys() & RECORD_FILTERS:
        shown = (record for record in shown if _passes_filters(parsed, record))
    if "state" in parsed:
        shown = (record for record in shown if _was_in_state(parsed, record.line, since_s, until_s))
    if "truncate" in parsed:
        shown = (record._replace(line=record.line.truncated(since_s, until_s)) for record in shown)
    if "array" in parsed:
        shown = (record._replace(line=line) for record in shown for line in one_row_per_element(record.line))
    return shown


def _named_records(shown: Iterable[AccountingRecord], named: Sequence[StepSelector]) -> Iterator[AccountingRecord]:
    selectors = by_job(named)
    elements = by_job((job, ranges) for job, ranges, _ in named)
    for record in shown:
        if any(_matches_selector(selector, record) for selector in selectors.get(record.line.job["id"], ())):
            yield record._replace(line=narrowed(record.line, elements))


def _with_all_runs(jobs: Sequence[ListedJob], wanted: Sequence[StepSelector]) -> list[StepSelector]:
    """Resolve the IDs of elements, and also select the reruns of the wanted jobs, which are the same jobs in Slurm."""
    resolved = ResolvedIds(jobs)
    return [(*run, step) for job, ranges, step in wanted for run in resolved.all_runs((job, ranges))]


def _was_in_state(parsed: ParsedOptions, line: JobRow, since_s: float, until_s: float) -> bool:
    """Return whether the job was in one of the requested states at any time in the interval.

    A job that ran during the interval matches RUNNING even if it has since finished. Raises OptionError for an unknown
    state.
    """
    try:
        states = read_states(parsed.each("state"))
    except ValueError as error:
        raise OptionError(f"fatal: unrecognized job state value: {error}") from None
    ran = _overlaps(line.start_unix_s, line.end_unix_s, since_s, until_s)
    waited = _overlaps(line.eligible_unix_s, line.start_unix_s or line.end_unix_s, since_s, until_s)
    finished = line.end_unix_s > 0 and since_s <= line.end_unix_s and int(line.end_unix_s) <= until_s
    if line.state == "CANCELLED" and not line.end_unix_s:
        # No time is stored for array elements that were cancelled while pending. It lies between submission and now.
        finished = ("starttime" in parsed or "jobs" in parsed) and since_s < min(until_s, time.time())
    return (
        not states
        or (line.state in states and finished)
        or ("RUNNING" in states and ran)
        or ("PENDING" in states and waited and not line.reason.startswith(NOT_ELIGIBLE))
    )


def _overlaps(first_unix_s: float, last_unix_s: float, since_s: float, until_s: float) -> bool:
    """Return whether a state overlaps an interval. A timestamp of 0 means that the state has not begun or ended."""
    if not first_unix_s or int(first_unix_s) > until_s:
        return False
    return not last_unix_s or int(last_unix_s) > since_s


def _timestamp_option(parsed: ParsedOptions, option: str, default: float) -> float:
    if option not in parsed:
        return default
    return parse_timestamp(parsed.get(option), option, time.time(), past=True)


def _parse_selector(word: str) -> StepSelector:
    """Parse `7`, `7_3`, `7_3.batch` or `7.0` into the job, its elements and the step."""
    match = _STEP.fullmatch(word)
    job, step = (match[1], match[2] or "") if match else (word, "")
    try:
        return *parse_current_job(job), step
    except InvalidValue:
        raise OptionError(f"fatal: Bad job/step specified: {word}") from None


def _passes_filters(parsed: ParsedOptions, record: AccountingRecord) -> bool:
    line = record.line
    return (
        _within(parsed.get("nnodes"), line.node_count)
        and _within(parsed.get("ncpus"), line.cpus)
        and _has_time_limit(parsed, line.asked.get("time_limit_s") or inf)
        and line.reason.lower() in [reason.lower() for reason in parsed.each("reason") or [line.reason]]
        and set(parsed.each("constraints")) <= set(re.split(r"[&|()]", line.features))
        and _has_group(parsed.each("group") + parsed.each("gid"), line.asked.get("gid") or 0)
    )


def _within(range_text: str, count: int) -> bool:
    """Return whether `count` matches a number or range such as `4` or `2-8`. An empty filter matches any count."""
    first, _, last = range_text.partition("-")
    if not range_text:
        return True
    if not first.isdecimal() or not (last or first).isdecimal():
        raise OptionError(f"error: Invalid number or range: {range_text}")
    return int(first) <= count <= int(last or first)


def _has_time_limit(parsed: ParsedOptions, limit_s: float) -> bool:
    """Apply -k and -K. As in Slurm, -k alone selects exactly that limit."""
    bounds = [
        parse_time(parsed.get(name), name) or inf for name in ("timelimit-min", "timelimit-max") if name in parsed
    ]
    return "timelimit-min" not in parsed or bounds[0] <= limit_s <= bounds[-1]


def _has_group(groups: Sequence[str], gid: int) -> bool:
    return not groups or str(gid) in groups or group_name(gid) in groups


def _matches_selector(wanted: StepSelector, record: AccountingRecord) -> bool:
    job, ranges, step = wanted
    return step in ("", record.step) and matches_selector(record.line, job, ranges)
