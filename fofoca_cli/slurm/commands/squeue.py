"""squeue: list pending and running jobs."""

import os
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from fofoca.api import QueryValue
from fofoca_cli.slurm.agent_client import AgentClient, current_user, missing_jobs_warning, unknown_users
from fofoca_cli.slurm.brief_lists import fields_for
from fofoca_cli.slurm.commands.heading import print_date, print_options
from fofoca_cli.slurm.commands.own_cluster import require_own_cluster
from fofoca_cli.slurm.job_listing import lines
from fofoca_cli.slurm.jobs import COMPACT, UNFINISHED, JobRow, ListedJob, read_states
from fofoca_cli.slurm.options.job_selection import (
    JobSelector,
    ResolvedIds,
    by_job,
    filters,
    is_selected,
    named_jobs,
    narrowed,
    one_row_per_element,
    only_owner,
)
from fofoca_cli.slurm.options.option_parser import Option, OptionError, ParsedOptions, table_of
from fofoca_cli.slurm.output.columns import by_letters, by_names, print_lines, sort_items, table
from fofoca_cli.slurm.output.job_columns import BY_LETTER, BY_NAME, SORT_KEYS
from fofoca_cli.slurm.own_job import parse_current_job
from fofoca_cli.support.exit_codes import TEMPORARY_FAILURE
from fofoca_cli.support.repeated_commands import require_own_process
from node.base.errors import InvalidValue
from node.base.notation.host_lists import expand_hosts
lazy from fofoca_cli.slurm.commands.squeue_starts import add_forecast
lazy from fofoca_cli.slurm.output.accounting import running_steps
lazy from fofoca_cli.slurm.output.documents import jobs_document
lazy from fofoca_cli.slurm.step_fetcher import StepFetcher

MIN_JOB_AGE_S = 300.0
"""Slurm's MinJobAge: how long squeue lists a finished job."""
DEFAULT = "%.18i %.9P %.8j %.8u %.2t %.10M %.6D %R"
LONG = "%.18i %.9P %.8j %.8u %.8T %.10M %.9l %.6D %R"
ESTIMATE_COLUMNS = ("START_TIME", "END_TIME")
"""Columns that need the queue leader's start estimates for pending jobs."""
STATE_ORDER = {state: position for position, state in enumerate(COMPACT)}
STEPS = "%.15i %.8j %.9P %.8u %.9M %N"
OPTIONS = table_of(
    values="account/A Format/O format/o jobs/j licenses/L clusters/M name/n partition/p qos/q reservation/R sort/S "
    "states/t state user/u nodelist/w iterate/i",
    flags="all/a array/r array-unique hide noheader/h long/l only-job-state me priority/P start verbose/v "
    "expand-patterns federation local sibling notme noconvert help usage",
    optional="steps/s json yaml",
    others=[Option(f"{name}s", same_as=name) for name in ("account", "partition", "user")],
)
USAGE = f"Usage: squeue {OPTIONS.usage_text()} [--help] [--usage]"
VARIABLES = {
    "user": "SQUEUE_USERS", "partition": "SQUEUE_PARTITION", "name": "SQUEUE_NAMES", "account": "SQUEUE_ACCOUNT",
    "qos": "SQUEUE_QOS", "licenses": "SQUEUE_LICENSES", "states": "SQUEUE_STATES", "sort": "SQUEUE_SORT",
}  # fmt: skip
"""The environment variables that supply defaults for options."""


def main(arguments: Sequence[str]) -> int:
    """Print the queue once, or repeatedly with --iterate."""
    parsed = OPTIONS.parse(arguments, anywhere=True)
    require_own_cluster(parsed.values)
    if "iterate" in parsed:
        require_own_process()
    if parsed.words and "steps" in parsed:
        parsed.put("steps", parsed.words.pop(0))
    if parsed.words:
        raise OptionError(f"error: Unrecognized option: {parsed.words[0]}")
    for name, variable in VARIABLES.items():
        if not parsed.get(name) and variable in os.environ:
            parsed.put(name, os.environ[variable])
    if "nodelist" in parsed:
        _check_nodes(parsed)
    print_options(parsed, OPTIONS)
    while True:
        code = _show(parsed)
        if "iterate" not in parsed or not parsed.get("iterate").isdecimal() or code not in (0, TEMPORARY_FAILURE):
            return code
        sys.stdout.flush()
        time.sleep(max(1, int(parsed.get("iterate"))))


def _show(parsed: ParsedOptions) -> int:
    agent = AgentClient()
    as_json = "json" in parsed or "yaml" in parsed
    fields = () if as_json else _fields(parsed)
    wanted = [_job(word) for word in named_jobs(parsed)]
    query = _query(parsed, wanted)
    if "steps" in parsed:
        query["steps"] = 1
    elif not (as_json or wanted or parsed.get("sort")):
        query["fields"] = fields_for(field.column.header for field in fields)
    is_only_own = "me" in parsed or "steps" in parsed
    jobs = agent.jobs(**query) if is_only_own else agent.with_colleagues(**query)
    missing = agent.missing
    if wanted and all(_has_expired(job) for job in jobs) and not _known(agent, wanted):
        print("slurm_load_jobs error: Invalid job id specified", file=sys.stderr)
        return 1
    for name in unknown_users(parsed.each("user"), jobs):
        print(f"squeue: error: Invalid user: {name}\n", file=sys.stderr)
    if as_json or "S" in parsed.get("sort") or any(field.column.header in ESTIMATE_COLUMNS for field in fields):
        agent.add_expected_starts(jobs)
    if "start" in parsed:
        add_forecast(agent, jobs)
    selectors = ResolvedIds(jobs).current_runs(*wanted) if wanted else []
    rows = sorted(
        _select_rows(parsed, selectors, (line for job in jobs if not _has_expired(job) for line in lines(job))),
        key=_order,
    )
    if order := parsed.get("sort"):
        rows = sort_items(rows, order, BY_LETTER, SORT_KEYS)
    if "steps" in parsed:
        rows = list(_steps(agent, parsed, rows))
    if "array" in parsed:
        rows = [row for line in rows for row in one_row_per_element(line)]
    if as_json:
        print(jobs_document(rows, missing_jobs_warning(missing) if missing else ""))
        return agent.listing_code
    print_date(parsed)
    print_lines(table(fields, rows, header="noheader" not in parsed))
    return agent.listing_code


def _job(word: str) -> tuple[int, Any]:
    try:
        return parse_current_job(word)
    except InvalidValue:
        raise OptionError(f"error: Invalid job id: {word}") from None


def _steps(agent: AgentClient, parsed: ParsedOptions, shown: Iterable[JobRow]) -> Iterator[JobRow]:
    """Yield the running steps, optionally only those selected by step ID or job ID."""
    wanted_ids = parsed.each("steps")
    steps_of = StepFetcher(agent)
    for line in shown:
        for row in running_steps(line, steps_of):
            if not wanted_ids or row.id in wanted_ids or line.id in wanted_ids:
                yield row


def _check_nodes(parsed: ParsedOptions) -> None:
    """Raise OptionError for an unknown name in --nodelist."""
    known = {node["name"] for node in AgentClient().list_nodes()}
    for name in expand_hosts(",".join(parsed.each("nodelist"))):
        if name not in known:
            raise OptionError(f"error: Invalid node name {name}")


def states(parsed: ParsedOptions) -> frozenset[str]:
    words = parsed.each("states") + parsed.each("state")
    try:
        return read_states(words) or frozenset(UNFINISHED)
    except ValueError as error:
        hint = f"Valid job states include: {','.join(COMPACT)}"
        raise OptionError(f"error: Invalid job state specified: {error}\nerror: {hint}") from None


def _query(parsed: ParsedOptions, wanted: list[tuple[int, Any]]) -> dict[str, QueryValue]:
    """Build the API query. Like slurmctld, it includes finished jobs only from the last few minutes."""
    unfinished = states(parsed) <= frozenset(UNFINISHED)
    query: dict[str, QueryValue] = {"tasks": "live" if unfinished else "all"}
    if unfinished:
        query["state"] = "pending,running"
    elif not wanted:
        query["active_since"] = int(time.time() - MIN_JOB_AGE_S)
    if wanted:
        query["ids"] = ",".join(str(job) for job, _ in wanted)
        query["reruns"] = 1
    else:
        query |= only_owner([current_user()] if "me" in parsed else parsed.each("user"))
    return query


def _has_expired(job: ListedJob) -> bool:
    """Return whether Slurm would have forgotten a job. Workflow engines wait until `squeue -j` fails."""
    return 0 < job.get("ended_unix_s", 0) < time.time() - MIN_JOB_AGE_S


def _known(agent: AgentClient, wanted: list[tuple[int, Any]]) -> bool:
    """Return whether a requested job exists. As in Slurm, a list of several IDs is never an error."""
    if len(wanted) > 1:
        return True
    job, _ = wanted[0]
    return not all(_has_expired(run) for run in agent.jobs(ids=job, reruns=1, tasks="live"))


def _select_rows(parsed: ParsedOptions, wanted: Sequence[JobSelector], shown: Iterable[JobRow]) -> Iterator[JobRow]:
    active_filters = filters(parsed)
    selectors = by_job(wanted)
    if "me" in parsed:
        active_filters["user uid"] = [current_user()]
    in_states = {"PENDING"} & states(parsed) if "start" in parsed else states(parsed)
    excluded_owner = current_user() if "notme" in parsed else None
    return (
        narrowed(line, selectors)
        for line in shown
        if (line.state in in_states or line.shown_state in in_states)
        and line.job["owner"] != excluded_owner
        and is_selected(line, active_filters, selectors)
    )


def _order(line: JobRow) -> tuple[object, ...]:
    """Return the default sort key: partition, state, and then descending priority."""
    return (
        line.partition,
        STATE_ORDER[line.state],
        -line.signed_priority,
        line.job["id"],
        line.index or 0,
    )


def _fields(parsed: ParsedOptions) -> Any:
    if "Format" in parsed:
        return by_names(parsed.get("Format"), BY_NAME)
    if "format" in parsed:
        return by_letters(parsed.get("format"), BY_LETTER)
    if "only-job-state" in parsed:
        return by_letters("%.18i %.9T", BY_LETTER)
    if "long" in parsed:
        return by_letters(LONG, BY_LETTER)
    if "start" in parsed:
        return by_letters("%.18i %.9P %.8j %.8u %.2t %.19S %.6D %20Y %R", BY_LETTER)
    if "SQUEUE_FORMAT2" in os.environ:
        return by_names(os.environ["SQUEUE_FORMAT2"], BY_NAME)
    if "steps" in parsed:
        return by_letters(STEPS, {**BY_LETTER, "i": BY_LETTER["i"]._replace(header="STEPID")})
    return by_letters(os.environ.get("SQUEUE_FORMAT") or DEFAULT, BY_LETTER)
