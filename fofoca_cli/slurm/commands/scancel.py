"""scancel: cancel or signal jobs and array elements."""

import os
import re
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from fofoca.documents import SignalBody
from fofoca.job_syntax import normalize_signal
from fofoca_cli.slurm.agent_client import AgentClient, current_user, unknown_users
from fofoca_cli.slurm.brief_lists import BRIEF_FIELDS
from fofoca_cli.slurm.commands.own_cluster import require_own_cluster
from fofoca_cli.slurm.job_listing import lines
from fofoca_cli.slurm.jobs import UNFINISHED, JobRow, read_states
from fofoca_cli.slurm.options.job_selection import (
    JobSelector,
    ResolvedIds,
    api_selector,
    by_job,
    current_runs,
    current_task,
    filters,
    is_selected,
    matches_selector,
    only_owner,
)
from fofoca_cli.slurm.options.option_parser import OptionError, ParsedOptions, check_support, refused, table_of
from fofoca_cli.slurm.own_job import parse_current_job
from fofoca_cli.slurm.syntax import parse_signal
from fofoca_cli.support.repeated_commands import require_own_process
from node.base.errors import ApiProblem, InvalidValue
from node.base.notation.task_ranges import ELEMENTS_FROM
from scheduler.model.ranges import intersect_ranges, union_ranges
lazy from fofoca_cli.slurm.commands.job_containers import run_in_task, step_agents

OPTIONS = table_of(
    values="account/A jobname/n name clusters/M partition/p qos/q reservation/R signal/s state/t user/u nodelist/w",
    flags="batch/b full/f hurry/H interactive/i quiet/Q verbose/v ctld cron/c me help usage",
    others=refused("jobs have no workload keys. Use --account or --name", "wckey"),
)
USAGE = f"Usage: scancel {OPTIONS.usage_text()} [--help] [--usage] [job_id[_array_id][.step_id]]"
INVALID_ID = "Invalid job id specified"
ALREADY_FINISHED = "Job/step already completing or completed"
EXIT_REPORT_S = 2
EXIT_NO_STEP = 3
"""The exit code of `srun --signal` if the step is not running."""
_STEP = re.compile(r"(\d{1,19}(?:[_+]\d{1,10})?)\.(\d{1,9})", re.ASCII)
START_TIMEOUT_S = 5.0
POLL_S = 0.1
FILTERS = ("account", "jobname", "name", "partition", "reservation", "state", "user", "nodelist", "me", "qos")


class _Step(NamedTuple):
    word: str
    job: JobSelector
    number: str


def _parse(arguments: Sequence[str]) -> ParsedOptions:
    parsed = OPTIONS.parse(arguments, anywhere=True)
    check_support(parsed, OPTIONS)
    require_own_cluster(parsed.values)
    if "interactive" in parsed:
        require_own_process()
    return parsed


def main(arguments: Sequence[str]) -> int:
    """Cancel the named jobs, or the jobs that match the filters. As in Slurm, an unknown ID is not an error."""
    parsed = _parse(arguments)
    if not _is_signal(parsed.get("signal") or "TERM"):
        print(f"Unknown job signal: {parsed.get('signal')}", file=sys.stderr)
        return 1
    filtered = any(name in parsed for name in FILTERS)
    if not parsed.words and not filtered:
        print("scancel: error: No job identification provided", file=sys.stderr)
        return 1
    jobs, steps = _parse_ids(parsed.words)
    has_invalid_ids = len(jobs) + len(steps) < len(parsed.words)
    code = 1 if has_invalid_ids else 0
    agent = AgentClient()
    # Select all steps first, because cancelling one can end its job.
    selected_steps = []
    for step in steps:
        if _is_step_selected(agent, parsed, step, filtered=filtered):
            selected_steps.append(step)
        if agent.missing:
            code = 1
    for step in selected_steps:
        code |= _cancel_step(agent, parsed, step)
    if parsed.words and not jobs:  # Without IDs, the filters would select every job that they match.
        return code
    if filtered:
        jobs = _matching_jobs(agent, parsed, jobs)
        if agent.missing:  # Jobs on unreachable nodes are not cancelled.
            code = 1
        elif not jobs and "verbose" in parsed:
            used = " ".join(f"{name}={parsed.get(name)}".rstrip("=") for name in FILTERS if name in parsed)
            print(f"scancel: error: No active jobs match ALL job filters, including: {used}", file=sys.stderr)
    elif _signal_name(parsed):
        jobs = current_runs(agent, *jobs)
    return code | _cancel(agent, parsed, jobs, reruns=not filtered)


def _parse_ids(words: Sequence[str]) -> tuple[list[JobSelector], list[_Step]]:
    """Return the named jobs and steps, and print an error for each malformed ID."""
    jobs = []
    steps = []
    for word in words:
        step = _STEP.fullmatch(word.strip())
        job = _parse_job(step[1] if step else word)
        if job is None:
            print(f"scancel: error: Invalid job id {word}", file=sys.stderr)
        elif step:
            steps.append(_Step(word, job, step[2]))
        else:
            jobs.append(job)
    return jobs, steps


def _parse_job(word: str) -> JobSelector | None:
    try:
        job, elements = parse_current_job(word)
    except InvalidValue:
        return None
    return (job, elements) if 0 < job < ELEMENTS_FROM else None


def _matching_jobs(agent: AgentClient, parsed: ParsedOptions, ids: Sequence[JobSelector]) -> list[JobSelector]:
    """Return the jobs and elements that pass the filters, among `ids` if there are any."""
    query = {"state": "pending,running", "tasks": "live", "fields": BRIEF_FIELDS}
    if ids:
        query["ids"] = ",".join(str(job) for job, _ in ids)
        query["reruns"] = "1"
    query |= only_owner([current_user()] if "me" in parsed else parsed.each("user"))
    jobs = agent.jobs(**query, whole=0)
    if name := next(unknown_users(parsed.each("user"), jobs), ""):
        raise OptionError(f"error: Invalid user name: {name}")
    selectors = by_job(ResolvedIds(jobs).current_runs(*ids))
    active_filters = filters(parsed, empty_counts=True)
    in_states = _states(parsed)
    if "me" in parsed:
        active_filters["user uid"] = [current_user()]
    selected: list[JobSelector] = []
    # Pending jobs come first, so that they do not start on the capacity that the running ones release.
    for job in sorted(jobs, key=lambda job: job["state"] != "pending"):
        rows = list(lines(job))
        chosen_rows = [
            line for line in rows if line.state in in_states and is_selected(line, active_filters, selectors)
        ]
        if chosen_rows:
            is_whole_job = len(chosen_rows) == len(rows) or "script_components" in job["asked"]
            # Empty ranges stand for all elements.
            filtered_elements = () if is_whole_job else union_ranges(*(line.elements for line in chosen_rows))
            selections = [ranges for _, ranges in selectors.get(job["id"], ())]
            named_elements = union_ranges(*selections) if all(selections) else ()
            if filtered_elements and named_elements:
                elements = intersect_ranges(filtered_elements, named_elements)
            else:
                elements = filtered_elements or named_elements
            selected.append((job["id"], elements))
    return selected


def _is_signal(name: str) -> bool:
    try:
        parse_signal(name)
    except InvalidValue:
        return False
    return True


def _is_step_selected(agent: AgentClient, parsed: ParsedOptions, step: _Step, *, filtered: bool) -> bool:
    if filtered and not _matching_jobs(agent, parsed, [step.job]):
        return False
    return _confirmed(agent, parsed, step.job, f"step_id={step.word}")


def _cancel_step(agent: AgentClient, parsed: ParsedOptions, step: _Step) -> int:
    """Signal a step such as `7.0` or `7_3.0` through its `srun`, which forwards the signal."""
    job, index = current_task(agent, step.job)
    try:
        code = run_in_task(
            step_agents(), job, index, "--signal", step.number, parse_signal(parsed.get("signal", "TERM"))
        )
    except ApiProblem as problem:
        has_ended = problem.status == 404
        if problem.status == 400:  # The container may have exited, which the job's home learns a moment later.
            agent.get_job(job, wait_s=EXIT_REPORT_S)
            has_ended = _unfinished_row(agent, step.job) is None and not agent.missing
        if has_ended and "verbose" not in parsed:
            return 0
        return _failed(parsed, _slurm_id(api_selector(*step.job)), problem)
    if code == EXIT_NO_STEP and "quiet" not in parsed:  # Another code means that the end of the job killed the command.
        print(f"scancel: error: Kill job error on job step id {step.word}: {INVALID_ID}", file=sys.stderr)
    return 0


def _states(parsed: ParsedOptions) -> frozenset[str]:
    try:
        return read_states(parsed.each("state")) or frozenset(UNFINISHED)
    except ValueError as error:
        raise OptionError(f"error: Invalid job state specified: {error}") from None


def _signal_name(parsed: ParsedOptions) -> str:
    """Return the signal to send, or "" to cancel."""
    name = parsed.get("signal") or os.environ.get("SCANCEL_SIGNAL", "")
    return name if name and normalize_signal(name) != "KILL" else ""


def _unfinished_row(agent: AgentClient, selector: JobSelector) -> JobRow | None:
    """Return a row of the selected job or of its rerun, or None if all have finished."""
    jobs = agent.jobs(ids=selector[0], reruns=1, state="pending,running", tasks="live", fields=BRIEF_FIELDS, whole=0)
    runs = ResolvedIds(jobs).current_runs(selector)
    for job in jobs:
        for row in lines(job):
            if row.state in UNFINISHED and any(matches_selector(row, *run) for run in runs):
                return row
    return None


def _batches(agent: AgentClient, parsed: ParsedOptions, jobs: Sequence[JobSelector]) -> Iterator[Sequence[JobSelector]]:
    """Yield all jobs at once, or with --interactive, each job as soon as the user confirms it."""
    if "interactive" not in parsed:
        yield jobs
        return
    for job, tasks in jobs:
        if _confirmed(agent, parsed, (job, tasks), f"job_id={_slurm_id(api_selector(job, tasks))}"):
            yield [(job, tasks)]


def _cancel(agent: AgentClient, parsed: ParsedOptions, jobs: Sequence[JobSelector], *, reruns: bool) -> int:
    """Cancel or signal jobs or some of their tasks, and return the exit code."""
    name = _signal_name(parsed)
    code = 0
    for batch in _batches(agent, parsed, jobs):
        results: Iterator[tuple[str, object]]
        ids = {api_selector(job, tasks): job for job, tasks in batch}
        finished = set()
        if "verbose" in parsed and reruns:  # The API reports the cancellation of a finished job as a success.
            finished = {api_selector(*job) for job in batch if not _unfinished_row(agent, job) and not agent.missing}
        if name:
            results = _signal_each(agent, parsed, ids)
        else:
            results = agent.change_each("cancel", list(ids), reruns=reruns)
        for selector, result in results:
            if isinstance(result, ApiProblem) and not name and _is_refused_component(agent, ids[selector], result):
                print(f"scancel: error: {result} Cancel the whole job instead of a component.", file=sys.stderr)
                code = 1
            elif isinstance(result, ApiProblem):
                code |= _failed(parsed, _slurm_id(selector), result)
            elif selector in finished:
                _print_error(_slurm_id(selector), ALREADY_FINISHED)
            elif "verbose" in parsed and name:
                target = "batch job" if "batch" in parsed else "job"
                print(f"scancel: Signal {parse_signal(name)} to {target} {_slurm_id(selector)}", file=sys.stderr)
            elif "verbose" in parsed:
                print(f"scancel: Terminating job {_slurm_id(selector)}", file=sys.stderr)
    return code


def _is_refused_component(agent: AgentClient, job: int, problem: ApiProblem) -> bool:
    """Return whether a conflict concerns a heterogeneous job that continues, rather than a finished job."""
    if problem.status != 409:
        return False
    return any("script_components" in listed["asked"] for listed in agent.jobs(ids=job, state="pending,running"))


def _signal_each(
    agent: AgentClient, parsed: ParsedOptions, ids: Mapping[str, int]
) -> Iterator[tuple[str, ApiProblem | None]]:
    body: SignalBody = {"signal": _signal_name(parsed), "whom": "steps"}
    if "full" in parsed:
        body["whom"] = "all"
    elif "batch" in parsed:
        body["whom"] = "script"
    for selector, job in ids.items():
        try:
            _signal(agent, job, selector, body)
        except ApiProblem as problem:
            yield selector, problem
        else:
            yield selector, None


def _signal(agent: AgentClient, job: int, selector: str, body: SignalBody) -> None:
    """Signal a job. As in Slurm, a job that is starting receives the signal once it runs."""
    until_s = time.monotonic() + START_TIMEOUT_S
    while True:
        try:
            agent.signal_job(selector, body)
        except ApiProblem as problem:
            if problem.status != 409 or time.monotonic() > until_s or not _is_starting(agent, job):
                raise
            time.sleep(POLL_S)
        else:
            return


def _is_starting(agent: AgentClient, job: int) -> bool:
    return any(listed["state"] == "pending" and not listed["waits_for"] for listed in agent.jobs(tasks="live", ids=job))


def _slurm_id(selector: str) -> str:
    """Convert a selector of the API to Slurm's notation: `7`, `7_3` or `7_[3-5]`."""
    job, _, elements = selector.partition(".")
    if not elements:
        return job
    return f"{job}_{elements}" if elements.isdecimal() else f"{job}_[{elements}]"


def _print_error(job: str, reason: str) -> None:
    print(f"scancel: error: Kill job error on job id {job}: {reason}", file=sys.stderr)


def _failed(parsed: ParsedOptions, job: str, problem: ApiProblem) -> int:
    if problem.status == 404:
        if "quiet" not in parsed:
            _print_error(job, INVALID_ID)
        return 0
    if problem.status == 409:
        if "verbose" in parsed:
            _print_error(job, ALREADY_FINISHED)
        return 0
    _print_error(job, str(problem))
    return 1


def _confirmed(agent: AgentClient, parsed: ParsedOptions, job: JobSelector, subject: str) -> bool:
    """Return whether to act on a job or a step. Report a finished or unknown job, and prompt with --interactive."""
    row = _unfinished_row(agent, job)
    if row:
        subject += f" name={row.name} partition={row.partition}"
    elif not agent.missing:
        if "quiet" not in parsed:
            _print_error(_slurm_id(api_selector(*job)), INVALID_ID)
        return False
    if "interactive" not in parsed:
        return True
    print(f"Cancel {subject} [y/n]? ", end="", flush=True)
    return sys.stdin.readline().strip().lower() in ("y", "yes")
