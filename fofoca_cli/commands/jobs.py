"""`fofoca job`, `explain` and `cancel`: show, explain and cancel jobs."""

import shlex
import sys
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain, islice
from typing import Any

import click

from fofoca.documents import (
    AskedDocument,
    ExplanationDocument,
    FailureDocument,
    FailureGroupDocument,
    FailuresDocument,
    GangAmountDocument,
    JobDocument,
    NodeShareDocument,
    TaskDocument,
)
from fofoca.ranks import task_label
from fofoca.transport.agents import Agents
from fofoca_cli import output
from fofoca_cli.arguments import READ_JOB_TASKS, READ_WHOLE, WHOLE, JobTasks
from fofoca_cli.bulk import change_each, for_each, raise_if_failed
from fofoca_cli.compact_table import table_width, wide_option
from fofoca_cli.explanation import cause_lines, conclusion_lines, place_lines
from fofoca_cli.job_names import UNFINISHED
from fofoca_cli.summaries import ROWS_MAX, job_summary
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import TEMPORARY_FAILURE, CommandError
from fofoca_cli.support.expected_starts import describe_expected_start
from fofoca_cli.support.job_actions import JobResult
from fofoca_cli.support.task_pages import fetch_full_job, tasks_from
from fofoca_cli.wholes import checked, this_run_option
from node.agent.notify.advice import advice, format_gpu_usage, gpu_usage_of, summarize_usage
from node.base.errors import ApiProblem
from node.base.notation.task_ranges import format_ranges
from node.base.plain_text import printable
from node.operations.job_outcome import memory_advice
from scheduler.model.formatting import format_count
from scheduler.model.ranges import index_ranges, ranges_contain
from scheduler.model.reason_tags import is_out_of_memory
lazy from scheduler.model.resources import format_amount
lazy from scheduler.model.spec.user import HOST_IMAGE

WITHOUT_HOME = (404, 409)
"""The statuses for a job whose record was lost, and for one whose home node was removed."""
TASKS_SHOWN_MAX = 1000
TEXT_SHOWN_MAX = 400
TASKS_EXPLAINED_MAX = 20
FORECAST_WAIT_S = 3.0
OPTIONAL_COLUMNS = ("HEALTH", "TIME", "PEAK", "GPU", "RUN", "ADDRESSES", "PORTS", "ROW")
ATTEMPTS_SHOWN_MAX = 20

FAILED_STATES = ("failed", "lost")


@click.command(short_help="Show jobs and their tasks.")
@click.argument("jobs", nargs=-1, required=True, type=READ_WHOLE, metavar="ID[.TASKS]...")
@wide_option
@this_run_option
@click.option("--json", "as_json", is_flag=True, help="Print JSON. Several IDs give a list.")
@connect.connection_options
def job(jobs: tuple[JobTasks, ...], wide: bool, reruns: int | None, as_json: bool) -> None:
    """Show jobs, with the last failure of each, and the node and result of each task's newest run.

    Failed tasks are grouped by cause and listed first. Their indexes are printed in the form that `--array` accepts.
    A terminal gets a summary with the tasks' real usage, and 20 tasks unless you select some or add --wide.
    A workflow is shown with its steps.
    """
    agents = connect.agents()
    if as_json:
        documents = [checked(fetch_full_job(agents, job.selector, reruns), reruns) for job in jobs]
        output.print_json(documents if len(jobs) > 1 else documents[0])
        return

    def show(position: int) -> None:
        if position:
            print()
        _print_job(agents, jobs[position], wide, reruns)

    if len(jobs) == 1:
        show(0)
    else:
        for_each(range(len(jobs)), show)


def _print_job(agents: Agents, job: JobTasks, wide: bool, reruns: int | None) -> None:
    if job.tasks:
        response = fetch_full_job(agents, job.selector, reruns)
    else:
        response = agents.get_job(job.selector, count=TASKS_SHOWN_MAX, reruns=reruns).json()
    state = output.coloured(checked(response, reruns)["state"])
    if "steps" in response:
        print(f"{response['id']} (workflow) {state}, owner {response['owner']}, home {response['home']}")
        _print_steps(response)
        return
    origin = f", started by schedule {response['schedule']}" if response.get("schedule") else ""
    print(f"{response['id']} ({response['name']}) {state}, owner {response['owner']}, home {response['home']}{origin}")
    count = len(response["tasks"]) if job.tasks else sum(response["counts"].values())
    on_terminal = table_width(wide=False) is not None
    is_whole_job = not job.tasks and job.id == response["id"]
    is_short = on_terminal and is_whole_job and not wide
    asked = response.get("asked", {})
    has_gpus = "gpu" in asked or "gpu" in asked.get("extra", ())
    if is_whole_job and (on_terminal or count > ROWS_MAX or has_gpus):
        _print_summary(job_summary(agents, response))
    failure = response.get("last_failure")
    if failure and (not job.tasks or ranges_contain(job.tasks, failure["task"])):
        print(*failure_lines(failure), sep="\n  ")
    failures = fetch_failures(agents, response) if is_whole_job else None
    if failures is None:
        failed = list(_tasks_in(FAILED_STATES, agents, job, response))
    else:
        _print_summary(failure_group_lines(job.id, failures))
        failed = agents.get_job(job.id, state=",".join(FAILED_STATES), count=TASKS_SHOWN_MAX, reruns=reruns).json()[
            "tasks"
        ]
    not_failed = [task for task in response["tasks"] if task["state"] not in FAILED_STATES]
    tasks = [*failed, *not_failed][:TASKS_SHOWN_MAX]
    shown = tasks
    if is_short and count > ROWS_MAX:
        running = _tasks_in(("running",), agents, job, response)
        others = (task for task in tasks if task["state"] not in (*FAILED_STATES, "running"))
        shown = list(islice(chain(failed, running, others), ROWS_MAX))
    output.print_table(*_task_table(shown, on_terminal, with_addresses=wide or _has_peers(response)))
    if count > len(shown):
        print(f"... and {count - len(shown)} more (--json shows all)")
    _print_earlier_attempts(shown, failure)
    _print_checkpoints(shown)
    if failed and count > 1:
        listed = format_ranges(tuple(index_ranges(sorted(task["index"] for task in failed))))
        indexes = failures["indices"] if failures else listed
        failed_count = failures["count"] if failures else len(failed)
        print(f"Failed tasks: {_shortened(indexes, is_short)} ({failed_count} of {count})")
    if response.get("asked"):
        print(_describe_request(response["asked"], response.get("full_command", ()), is_short))
        _print_layouts(shown, response["asked"], is_short)
        _print_advice(response, tasks)
        _print_summary(memory_advice(response))
    _print_runs(response)


def _print_steps(workflow: JobDocument) -> None:
    runs = defaultdict[str, list[str]](list)
    for run in workflow["runs"]:
        runs[run["name"]].append(str(run["id"]))
    rows = (
        [step["name"], step["state"], _describe_counts(step["counts"]), " ".join(runs[step["name"]])]
        for step in workflow["steps"]
    )
    output.print_table(["STEP", "STATE", "TASKS", "RUNS"], rows)


def _print_runs(job: JobDocument) -> None:
    runs = job.get("runs", [])
    if len(runs) > 1:
        print("Runs (--this-run shows one):")
        for run in runs:
            facts = f"{_describe_counts(run['counts'])}; {run['current']:,} current"
            print(f"  {run['id']} {run['state']}, submitted {output.age(run['submitted_unix_s'])} ago: {facts}")


def _describe_counts(counts: dict[str, int]) -> str:
    return ", ".join(f"{count:,} {state}" for state, count in counts.items())


def _has_peers(job: JobDocument) -> bool:
    """Return whether anyone is likely to connect to a job's tasks. The tasks of a plain array only compute."""
    request = job.get("asked", {})
    return not request.get("array") or bool(request.get("nodes")) or request.get("kind") == "service"


def _print_advice(job: JobDocument, tasks: list[TaskDocument]) -> None:
    if job["state"] not in ("pending", "running") and (usage := summarize_usage(tasks)):
        for line in advice(job["asked"], usage):
            print(f"The job {line}")


def _print_summary(lines: Iterable[str]) -> None:
    """Print lines for people. Without a terminal they go to stderr, because scripts rely on the lines of stdout."""
    stream = sys.stderr if table_width(wide=False) is None else sys.stdout
    sys.stdout.flush()
    for line in lines:
        print(line, file=stream)


def _shortened(text: str, is_short: bool) -> str:
    if is_short and len(text) > TEXT_SHOWN_MAX:
        return f"{text[:TEXT_SHOWN_MAX]}... (--wide shows all)"
    return text


def _print_layouts(tasks: Sequence[TaskDocument], request: AskedDocument, is_short: bool) -> None:
    for line in describe_layouts(tasks, is_array="array" in request):
        print(_shortened(line, is_short))


def _print_checkpoints(tasks: Sequence[TaskDocument]) -> None:
    for task in tasks:
        facts = (
            [f"Its last checkpoint was stored {output.age(task['checkpoint_unix_s'])} ago."]
            if "checkpoint" in task
            else []
        )
        if problem := task.get("checkpoint_problem"):
            facts.append(f"It has no {'newer ' if facts else ''}checkpoint: {printable(problem).rstrip('.')}.")
        if facts:
            print(f"Task {task_label(task['index'])}:", *facts)


def _print_earlier_attempts(tasks: Sequence[TaskDocument], failure: FailureDocument | None) -> None:
    """Print the evictions, and why the first few other attempts ended. The job's last `failure` is already printed."""
    shown_count = 0
    for task in tasks:
        lines = list(task.get("evictions", ()))
        for earlier in task.get("previous", ()):
            attempt = f"attempt {earlier['attempt']} "
            is_failure = failure and (failure["task"], failure["attempt"]) == (task["index"], earlier["attempt"])
            is_known = is_failure or any(line.startswith(attempt) for line in lines)
            if not is_known and shown_count < ATTEMPTS_SHOWN_MAX:
                shown_count += 1
                lines.append(f"{attempt}on {earlier['node']} ended: {earlier['reason']}")
        for line in lines:
            print(f"Task {task_label(task['index'])}: {printable(line)}")


def _tasks_in(states: Collection[str], agents: Agents, job: JobTasks, response: JobDocument) -> Iterator[TaskDocument]:
    """Return the tasks in some states. Further pages are fetched only until all of them are found."""
    tasks = response["tasks"]
    counts = response["counts"]
    reruns = 1 if "runs" in response else None
    if job.tasks:
        return (task for task in tasks if task["state"] in states)
    later = tasks_from(len(tasks), lambda first: agents.get_job(job.selector, first=first, reruns=reruns).json())
    matching = (task for task in islice(chain(tasks, later), sum(counts.values())) if task["state"] in states)
    return islice(matching, sum(counts.get(state, 0) for state in states))


def _describe_request(request: AskedDocument, full_command: Sequence[str], is_short: bool) -> str:
    """Describe the job's command, image and resource request per task. `request` can have a shortened command."""
    if request.get("directory"):
        default_command = f"the script {request.get('file', '')}".strip()
    else:
        default_command = "the image's default command"
    runs = printable(shlex.join(full_command or request.get("command", ())) or default_command)
    image = request.get("image", "")
    if image == HOST_IMAGE:
        where = " on the host file system"
    else:
        where = f". Image: {printable(image)}" if image else ""
    return f"Command: {_shortened(runs, is_short)}{where}. {describe_size(request)}"


@click.command(short_help="Explain why a job is pending or how it was placed.")
@click.argument("job", type=READ_JOB_TASKS, metavar="ID[.TASKS]")
@output.json_option(lambda response: _print_explanation(response))
@connect.connection_options
def explain(job: JobTasks) -> ExplanationDocument:
    """Explain why a job is pending: which resource is insufficient on how many nodes, and the job's queue position.

    If an attempt has failed, the output starts with the time, cause and last output lines of the latest failure.
    """
    return connect.agents().explain_job(job.selector).json()


def _print_explanation(response: ExplanationDocument) -> None:
    last_failure = response.get("last_failure")
    failure = failure_lines(last_failure) if last_failure else []
    summary = response["summary"].replace(f"the job has finished: {response['state']}", "the job has finished", 1)
    causes = cause_lines(response) if response.get("pending_tasks", 1) else [printable(summary)]
    first, *others = [*failure, *causes] or [""]
    status = f"{response['id']} {output.coloured(response['state'])}: {first}"
    print(*conclusion_lines(response), status, *others, *place_lines(response), sep="\n  ")
    if response.get("schedule"):
        print(f"  started by schedule {response['schedule']}")
    for eviction in response.get("evictions", ()):
        print(f"  {printable(eviction)}")
    tasks = response.get("tasks", ())
    for task in tasks[:TASKS_EXPLAINED_MAX]:
        print(f"  task {task_label(task['index'])}: {printable(task['reason'])}")
    if len(tasks) > TASKS_EXPLAINED_MAX:
        print(f"  ... and more tasks (`fofoca job show {response['id']}` shows them)")
    if last_failure and is_out_of_memory(last_failure["reason"]):
        _print_summary(f"  {line}" for line in memory_advice(connect.agents().get_job(response["id"], count=0).json()))
    if start := _describe_start(response):
        print(f"  expected start: {start}")


def _describe_start(response: ExplanationDocument) -> str:
    """Return one estimate of a job's start, or "". The forecast is preferred, because it uses real run times."""
    if response.get("unschedulable"):
        return ""
    forecast = ""
    if response.get("pending_tasks"):
        forecast = describe_expected_start(connect.agents(), response["id"], wait_s=FORECAST_WAIT_S)
    start_in_s = response.get("start_in_s")
    if forecast or start_in_s is None:
        return forecast
    return f"in about {output.duration(start_in_s)}, or sooner if running tasks finish early"


@click.command(short_help="Cancel jobs and stop their running tasks.")
@click.argument("ids", nargs=-1, type=WHOLE, metavar="ID[.TASKS]...")
@click.option("--all", "-a", "all_jobs", is_flag=True, help="Cancel all your unfinished jobs, except services.")
@this_run_option
@connect.connection_options
def cancel(ids: tuple[JobTasks, ...], all_jobs: bool, reruns: int | None) -> None:
    """Cancel all runs of jobs, workflows or array tasks (12001.0-24,30), and stop their running tasks.

    --all applies only to your own jobs, even if you are an operator. Schedules continue to start new runs.
    """
    if bool(ids) == all_jobs:
        raise click.UsageError("Specify either job IDs or --all.")
    agents = connect.agents()
    if all_jobs:
        _cancel_all(agents)
        return

    def report(job: JobTasks, result: JobResult) -> bool:
        if isinstance(result, ApiProblem):
            # A node stops all orphans of a job, which is too much if the user has selected tasks.
            if result.status not in WITHOUT_HOME or job.tasks or not _stop_orphans(agents, job.id):
                raise result
            return True
        had_finished = not job.tasks and result not in ("cancelled", "pending", "running")
        if had_finished:
            print(f"fofoca: Job {job.id} has already finished ({result}).", file=sys.stderr)
        return not had_finished

    change_each(agents, "cancel", ids, report, reruns)


def _cancel_all(agents: Agents) -> None:
    response = agents.list_jobs(owner=agents.get_identity().json()["user"], state=UNFINISHED)
    ids = [job["id"] for job in response.json() if job["asked"].get("kind") != "service"]
    # The newest go first. Otherwise a cancellation could start a job that depends on it, or that waits behind it.
    change_each(agents, "cancel", [JobTasks(id_) for id_ in sorted(ids, reverse=True)], raise_if_failed)
    print("Cancelled 1 job." if len(ids) == 1 else f"Cancelled {len(ids):,} jobs.")
    if response.missing:
        raise CommandError(
            f"No response from {response.missing}, so the jobs submitted there were not cancelled. Try again later.",
            TEMPORARY_FAILURE,
        )


def _stop_orphans(agents: Agents, job: int) -> bool:
    """Stop the orphaned tasks of a job whose record was lost. Return whether there were any."""
    try:
        nodes = agents.list_nodes().json()
    except ApiProblem:
        return False  # The caller reports why the cancellation failed, which matters more.
    stopped_any = False
    for node in nodes:
        if node.get("orphans"):
            with suppress(ApiProblem):  # its orphans belong to other jobs
                agents.remove_node_task(node["name"], job)
                print(
                    f"fofoca: The record of job {job} is lost. Stopping its tasks on {node['name']}.", file=sys.stderr
                )
                stopped_any = True
    return stopped_any


def failure_lines(failure: FailureDocument) -> list[str]:
    """Return a line that describes a failed attempt, followed by the attempt's last output lines."""
    task = f" of task {task_label(failure['task'])}" if failure["task"] else ""
    when = f" {output.age(failure['unix_s'])} ago" if failure["unix_s"] else ""
    summary = f"attempt {failure['attempt']}{task} on {failure['node']} ended{when}: {failure['reason']}"
    lines = failure["last_lines"].splitlines()
    if is_out_of_memory(failure["reason"]):  # The supervisor's notice in the log would only repeat the summary.
        lines = [line for line in lines if not line.startswith("fofoca: out of memory")]
    return [printable(summary), *(f"  {printable(line)}" for line in lines)]


def _task_table(
    tasks: list[TaskDocument], on_terminal: bool, *, with_addresses: bool
) -> tuple[list[str], list[list[Any]]]:
    """Return the header and rows of the task table. Most columns are omitted if they are empty."""
    columns: dict[str, list[object]] = {
        "TASK": [task_label(task["index"]) for task in tasks],
        "STATE": ["frozen" if task.get("frozen") else task["state"] for task in tasks],
        "HEALTH": [task.get("health") or "" for task in tasks],
        "NODE": [task["node"] for task in tasks],
        "ATTEMPT": [task["attempt"] for task in tasks],
        "EXIT": [task["exit_code"] for task in tasks],
        "TIME": [_run_time(task) for task in tasks],
        "PEAK": [_peak(task) for task in tasks],
        "GPU": [_gpu_usage(task) if on_terminal else "" for task in tasks],  # Scripts rely on the other columns.
        "RUN": [task.get("run", "") for task in tasks],
        "ADDRESSES": [" ".join(task.get("addresses", ())) if with_addresses else "" for task in tasks],
        "PORTS": [_ports(task) for task in tasks],
        "REASON": [_reason(task) for task in tasks],
        "ROW": [_row(task) for task in tasks],
    }
    optional = (*OPTIONAL_COLUMNS, "REASON") if on_terminal else OPTIONAL_COLUMNS
    head = [name for name, cells in columns.items() if name not in optional or any(cells)]
    return head, [list(row) for row in zip(*(columns[name] for name in head), strict=True)]


def _run_time(task: TaskDocument) -> str:
    """Format the run time of the task's latest attempt, or return "" if that has not started."""
    if task["state"] == "running":
        return output.age(task["started_unix_s"]) if task.get("started_unix_s") else ""
    result = task.get("result")
    if not result or not result["started_unix_s"]:
        return ""
    return output.duration(max(0.0, result["ended_unix_s"] - result["started_unix_s"]))


def _peak(task: TaskDocument) -> str:
    """Format the task's peak memory usage, or return "" if the task is unfinished or was not measured."""
    result = task.get("result")
    peak_bytes = result.get("memory_peak_bytes") if result else 0
    return output.size(peak_bytes) if peak_bytes else ""


def _gpu_usage(task: TaskDocument) -> str:
    return format_gpu_usage(gpu_usage_of(task.get("result") or {}), with_energy=False)


def _row(task: TaskDocument) -> str:
    """Format the task's line or row of the job's file."""
    row = task.get("row", {})
    if list(row) == ["line"]:
        return row["line"]
    return " ".join(f"{column}={shlex.quote(value)}" for column, value in row.items())


def _ports(task: TaskDocument) -> str:
    return " ".join(f"{port['host_port']}->{port['port']}/{port['protocol']}" for port in task.get("ports", ()))


def _reason(task: TaskDocument) -> str:
    """Return the message of the task's last failed health check, or else the reason for its state."""
    if task.get("health_reason"):
        return f"{task['health']}: {task['health_reason']}"
    return str(task["reason"])


def fetch_failures(agents: Agents, job: JobDocument) -> FailuresDocument | None:
    """Return the grouped failures of an array, or None if it has none."""
    if "array" not in job.get("asked", {}) or not any(map(job["counts"].get, FAILED_STATES)):
        return None
    return agents.get_job_failures(job["id"], indices=1, reruns=1 if "runs" in job else None).json()


def failure_group_lines(job_id: int, failures: FailuresDocument) -> Iterator[str]:
    yield "Failures by cause:"
    for group in failures["groups"]:
        tasks = "1 task" if group["count"] == 1 else f"{group['count']:,} tasks"
        yield printable(f"  {tasks}{_describe_nodes(group)}: {group['reason']}{_describe_line(group)}")
        first, *others = map(task_label, group["examples"])
        if group["count"] > len(group["examples"]):
            others.append("...")
        also = f"  # also {', '.join(others)}" if others else ""
        yield f"    fofoca logs {job_id}.{first}{also}"
    if failures["ungrouped"]:
        yield f"  {failures['ungrouped']:,} more with other causes"


def _describe_nodes(group: FailureGroupDocument) -> str:
    if group["node_count"] > len(group["nodes"]):
        return f" on {group['node_count']:,} nodes"
    return f" on {', '.join(group['nodes'])}" if group["nodes"] else ""


def _describe_line(group: FailureGroupDocument) -> str:
    if not group["last_line"]:
        return ", with various messages" if group["lines_differ"] else ""
    prefix = ", such as" if group["lines_differ"] else ""
    return f"{prefix}: {group['last_line']}"


def describe_size(request: AskedDocument) -> str:
    gang = request.get("flexible")
    if gang is None:
        ceiling = _amounts({"memory_bytes": request.get("retry_memory_bytes", 0)})
        growth = f", and up to {ceiling} if it runs out of memory" if ceiling else ""
        amounts = _amounts(request) + _gpu_memory(request)
        if own := " ".join(
            f"--{name.replace('_', '-')} {text}" for name, text in request.get("row_resources", {}).items()
        ):
            return f"Each row sets {printable(own)}. The smallest requests {amounts}{growth}"
        return f"Each task requests {amounts}{growth}"
    nodes = gang.get("nodes", 1)
    node_range = format_count(nodes, "node")
    if gang.get("nodes_max", 0) > nodes:
        node_range = f"{nodes} to {gang['nodes_max']} nodes"
    tasks = gang.get("tasks") or gang.get("gpus", 0) * gang.get("tasks_per_gpu", 0)
    if tasks:
        sentences = [f"It requests {format_count(tasks, 'task')} on {node_range}"]
    else:
        sentences = [f"It requests {node_range} with {format_count(gang.get('tasks_per_node', 1), 'task')} each"]
    per_task = gang.get("per_task")
    if task_amounts := _amounts(request if per_task is None else per_task):
        sentences.append(f"Each task requests {task_amounts}{_gpu_memory(request) if per_task is None else ''}")
    if per_task is not None and (_amounts(request) != task_amounts or "gpu" in request):
        sentences.append(f"Each node provides at least {_amounts(request)}{_gpu_memory(request)}")
    if gang.get("gpus"):
        sentences.append(f"The total of GPUs is {gang['gpus']}")
    return ". ".join(sentences)


def describe_layouts(tasks: Sequence[TaskDocument], *, is_array: bool) -> Iterator[str]:
    """Yield a line for each gang that has been placed, and for each task whose memory was raised."""
    for task in tasks:
        if memory_bytes := task.get("raised_memory_bytes"):
            size = _amounts({"memory_bytes": memory_bytes})
            yield f"Task {task['index']} ran out of memory, so its request was raised to {size}"
        if task.get("layout") and task["state"] != "pending":
            title = f"Layout of element {task['index']}" if is_array else "Layout"
            shares = (
                f"{format_count(share['tasks'], 'task')} on {share['node']} ({_amounts(share)})"
                for share in task["layout"]
            )
            yield f"{title}: {', '.join(shares)}"


def _amounts(size: AskedDocument | GangAmountDocument | NodeShareDocument) -> str:
    basic = {"cpu": size.get("cpu_milli", 0), "memory": size.get("memory_bytes", 0)}
    amounts = [format_amount(name, amount) for name, amount in basic.items() if amount]
    amounts += [f"{count} {name}" for name, count in size.get("extra", {}).items()]
    return ", ".join(amounts)


def _gpu_memory(request: AskedDocument) -> str:
    need = request.get("gpu", {})
    if "milli" in need:
        return f", {need['milli'] / 10:g}% of a shared {need.get('type', 'GPU')}"
    if "memory_bytes" not in need:
        return ""
    size = format_amount("memory", need["memory_bytes"])
    return f", at least {size} on each GPU" if "gpu" in request.get("extra", {}) else f", {size} of a shared GPU"
