"""Commands that control jobs and nodes: `hold`, `release`, `requeue`, `freeze`, `thaw`, `cordon`, `uncordon` and
`drain`.
"""

import sys
import time
from contextlib import suppress
from typing import Any

import click

from fofoca.documents import JobAction, JobSummaryDocument, NodeAction, NodeDocument
from fofoca.errors import NotFound
from fofoca.routes import API
from fofoca.transport.agents import Agents
from fofoca_cli.arguments import JOB_TASKS, WHOLE, JobTasks, parse_task, with_job_id
from fofoca_cli.bulk import change_each, for_each, raise_if_failed
from fofoca_cli.names import NODE, TASK
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import CommandError
from fofoca_cli.support.job_actions import JobResult
from fofoca_cli.support.risk_prompt import TERMINAL
from fofoca_cli.wholes import this_run_option
from node.base.errors import ApiProblem
from node.base.notation.host_lists import expand_hosts
from node.base.notation.quantities import parse_duration
from node.base.plain_text import printable
lazy from fofoca_cli.operating import evaluate, operate
lazy from node.operations import volumes

IDS = click.argument("ids", nargs=-1, required=True, type=JOB_TASKS, metavar="ID[.TASKS]...")
WHOLES = click.argument("ids", nargs=-1, required=True, type=WHOLE, metavar="ID[.TASKS]...")
TASKS = click.argument("tasks", nargs=-1, required=True, type=TASK, metavar="ID[.INDEX]...")
NODES = click.argument(
    "names",
    nargs=-1,
    required=True,
    type=NODE,
    metavar="NODE...",
    callback=lambda _context, _parameter, names: tuple(expand_hosts(",".join(names), "NODE")),
)
REASON = click.option(
    "--reason", metavar="TEXT", help="Reason to show in `fofoca node ls`, the console and `sinfo -R`."
)
GPUS = click.option(
    "--gpu", metavar="LIST", help="Change only these GPUs of a running node, by number or UUID, such as 0,3."
)
POLL_INTERVAL_S = 1.0
IDS_PER_LIST = 300
"""The number of job IDs that fits in a request line."""
TASKS_PER_PAGE = 10_000


@click.command(short_help="Prevent jobs from starting.")
@WHOLES
@this_run_option
@connect.connection_options
def hold(ids: tuple[JobTasks, ...], reruns: int | None) -> None:
    """Prevent jobs, workflows or array tasks (12001.0-24,30) from starting. Running tasks continue.

    Only an operator can release a job that an operator has held.
    """
    change_each(connect.agents(), "hold", ids, raise_if_failed, reruns)


@click.command(short_help="Allow held jobs to start.")
@WHOLES
@this_run_option
@connect.connection_options
def release(ids: tuple[JobTasks, ...], reruns: int | None) -> None:
    """Allow held jobs, workflows or array tasks (12001.0-24,30) to start.

    If a job is not held but is pending for another reason, the command prints that reason.
    """
    agents = connect.agents()
    not_held: set[int] = set()
    for first in range(0, len(ids), IDS_PER_LIST):
        listed = ",".join(str(job.id) for job in ids[first : first + IDS_PER_LIST])
        for summary in agents.list_jobs(ids=listed, tasks="live").json():
            if summary["waits_for"] and not _is_held(summary):
                not_held.add(summary["id"])
                not_held.update(task["job_id"] for task in summary["listed"] if "job_id" in task)

    def report(job: JobTasks, result: JobResult) -> None:
        raise_if_failed(job, result)
        if job.id in not_held:
            explanation = agents.explain_job(job.selector).json()
            if explanation["pending_tasks"]:
                print(f"fofoca: Job {job.id} is not held: {printable(explanation['summary'])}", file=sys.stderr)

    change_each(agents, "release", ids, report, reruns)


def _is_held(job: JobSummaryDocument) -> bool:
    """Return whether the job or any of its tasks is held."""
    return job["waits_for"] == "hold" or "held" in job["untried"] or any(t["reason"] == "held" for t in job["listed"])


@click.command(short_help="Stop running tasks and queue them again.")
@IDS
@connect.connection_options
def requeue(ids: tuple[JobTasks, ...]) -> None:
    """Stop the running tasks of jobs and queue them again, regardless of --on-lost. Finished tasks do not run again."""
    _send_job_action("requeue", ids)


@click.command()
@TASKS
@connect.connection_options
def freeze(tasks: tuple[str, ...]) -> None:
    """Pause running tasks. They keep their memory, and the time still counts toward their time limit.

    An ID without INDEX selects all running tasks of the job.
    """
    _send_task_action(tasks, "freeze")


@click.command()
@TASKS
@connect.connection_options
def thaw(tasks: tuple[str, ...]) -> None:
    """Resume paused tasks. An ID without INDEX selects all tasks of the job."""
    _send_task_action(tasks, "thaw")


def _send_task_action(tasks: tuple[str, ...], action: JobAction) -> None:
    agents = connect.agents()
    selectors = [with_job_id(text, only_reads=False) for text in tasks]
    parsed = {selector: parse_task(selector) for selector in selectors}
    for selector, (job, index) in parsed.items():
        if "." in selector:
            agents.control_job(job, action, task=index)
        else:
            _send_to_running_tasks(agents, job, action)


def _send_to_running_tasks(agents: Agents, job: int, action: JobAction) -> None:
    indices = _running_tasks(agents, job)
    if not indices:
        raise CommandError(f"Job {job} is not running. Run `fofoca job show {job}` to see its state.")

    def send(index: int) -> None:
        try:
            agents.control_job(job, action, task=index)
        except ApiProblem as problem:
            if problem.status != 404 or len(indices) == 1:
                raise
            # The tasks of an array can finish at any time, which is not a failure of this command.
            print(f"fofoca: {printable(str(problem))}", file=sys.stderr)

    for_each(indices, send)


def _running_tasks(agents: Agents, job: int) -> list[int]:
    indices: list[int] = []
    while True:
        page = agents.get_job(job, state="running", first=len(indices), count=TASKS_PER_PAGE).json()["tasks"]
        indices += [task["index"] for task in page]
        if len(page) < TASKS_PER_PAGE:
            return indices


@click.command()
@NODES
@GPUS
@REASON
@connect.connection_options
def cordon(names: tuple[str, ...], gpu: str | None, reason: str | None) -> None:
    """Mark nodes, such as n4 or n[4-9], as unschedulable. Running tasks continue.

    A node stays cordoned, even across restarts, until you run `fofoca node uncordon`. It can be asleep or unreachable.
    """
    _send_node_action(connect.agents(), names, "cordon", gpu=gpu, reason=reason)


@click.command()
@NODES
@GPUS
@connect.connection_options
def uncordon(names: tuple[str, ...], gpu: str | None) -> None:
    """Mark cordoned or drained nodes as schedulable again. Cordoned GPUs need --gpu."""
    _send_node_action(connect.agents(), names, "uncordon", gpu=gpu)


@click.command()
@NODES
@click.option(
    "--deadline",
    metavar="TIME",
    help="Requeue batch tasks that are still running after this time, such as 30m. [default: never]",
)
@click.option("--wait", is_flag=True, help="Wait until no tasks are running on the nodes.")
@click.option("--move-volumes", is_flag=True, help="Move the nodes' volumes and system containers to other nodes.")
@REASON
@connect.connection_options
def drain(names: tuple[str, ...], deadline: str | None, wait: bool, move_volumes: bool, reason: str | None) -> None:
    """Cordon nodes and move their work elsewhere.

    Services move immediately. If another node has capacity, an instance starts there before it is stopped here, unless
    it writes to a volume, holds licences or has --on-lost single. Batch tasks run until they finish or are requeued at
    the deadline. Tasks of jobs with --on-lost fail are marked as lost at the deadline instead. Run
    `fofoca node uncordon` to stop draining.

    Volumes and system containers stay on their node, unless you add --move-volumes. If a service would have no
    instance left, the command asks on a terminal, and otherwise requires `--accept-risk in-use`.
    """
    agents = connect.agents()
    deadline_s = None if deadline is None else parse_duration(deadline, "deadline")
    if move_volumes:
        operate(API.drain_nodes({"nodes": names, "deadline_s": deadline_s, "reason": reason or ""}))
    else:
        if len(names) > 1:
            with suppress(NotFound):  # Agents of release 0.10 lack this route.
                agents.post_drain_plans({"nodes": names})
                TERMINAL.accepted.add("in-use")
        evaluate(volumes.warn_about_volumes(names))
        _send_node_action(agents, names, "drain", deadline_s=deadline_s, reason=reason)
    if wait:
        _wait_until_drained(agents, names)


def _wait_until_drained(agents: Agents, names: tuple[str, ...]) -> None:
    last_reasons: dict[str, str] = {}
    while True:
        busy_nodes = [node for node in agents.list_nodes().json() if _is_still_busy(node, names)]
        if not busy_nodes:
            break
        for node in busy_nodes:
            if node["state"] == "alive":
                reason = node.get("trouble")
            else:
                reason = f"the node's state is {node['state']}"
            if reason and last_reasons.get(node["name"]) != reason:
                print(f"fofoca: {node['name']}: {printable(reason)}", file=sys.stderr)
                last_reasons[node["name"]] = reason
        time.sleep(POLL_INTERVAL_S)


def _send_node_action(agents: Agents, names: tuple[str, ...], action: NodeAction, **query: Any) -> None:
    """Send an action to each node, and print the warnings."""

    def send(name: str) -> None:
        if action != "drain":
            agents.control_node(name, action, **query)
            return
        for warning in agents.drain_node(name, **query).json().get("warnings", ()):
            print(f"fofoca: {name}: {printable(warning)}", file=sys.stderr)

    for_each(names, send)


def _is_still_busy(node: NodeDocument, names: tuple[str, ...]) -> bool:
    return node["name"] in names and node["containers"] > 0


def _send_job_action(verb: JobAction, ids: tuple[JobTasks, ...]) -> None:
    agents = connect.agents()
    for_each(ids, lambda target: agents.control_job(target.selector, verb))
