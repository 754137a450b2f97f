"""scontrol listpids, pidinfo and update StepId: the processes of the jobs on this node, and a step's time limit."""

import os
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from fofoca.routes import API
from fofoca_cli.slurm.agent_client import AgentClient
from fofoca_cli.slurm.commands.step_marks import launcher_steps
from fofoca_cli.slurm.job_listing import lines
from fofoca_cli.slurm.options.job_selection import current_task, matches_selector
from fofoca_cli.slurm.options.option_parser import OptionError
from fofoca_cli.slurm.own_job import parse_current_job
from fofoca_cli.slurm.syntax import parse_time
lazy from fofoca_cli.slurm.commands.job_containers import run_in_task, step_agents
lazy from fofoca_cli.slurm.commands.step_claim import LIMIT_MAX

ROW = "{:<8} {:<8} {:<8} {:<7} {:<8}"


class JobProcess(NamedTuple):
    """A process of a job. Only a step's task has ranks."""

    pid: int
    job: str
    step: str = "batch"
    local_rank: str = "-"
    rank: str = "-"


def _variables(pid: int) -> dict[str, str]:
    try:
        entries = os.fsdecode(Path(f"/proc/{pid}/environ").read_bytes()).split("\0")
    except OSError:  # The process has exited, or belongs to another user.
        return {}
    return dict(entry.split("=", 1) for entry in entries if "=" in entry)


def job_processes() -> Iterator[JobProcess]:
    """Yield the processes of jobs that the caller may inspect. A process belongs to its parent's job and step."""
    children: dict[int, list[int]] = {}
    for name in filter(str.isdecimal, os.listdir("/proc")):
        with suppress(OSError):  # The process has exited.
            _, parent_pid, *_ = Path(f"/proc/{name}/stat").read_bytes().rpartition(b")")[2].split()
            children.setdefault(int(parent_pid), []).append(int(name))
    steps = launcher_steps()
    roots = children.keys() - {pid for pids in children.values() for pid in pids}
    parents = [JobProcess(pid, job="") for pid in roots]
    while parents:
        parent = parents.pop()
        for pid in children.get(parent.pid, ()):
            variables = _variables(pid)
            # The command of salloc has the Slurm variables, but runs outside the job.
            own_job = variables.get("SLURM_JOB_ID", "") if "FOFOCA_JOB_ID" in variables else ""
            process = JobProcess(pid, parent.job or own_job, parent.step)
            if parent.pid in steps:
                process = process._replace(
                    step=str(steps[parent.pid]),
                    local_rank=variables.get("SLURM_LOCALID", "-"),
                    rank=variables.get("SLURM_PROCID", "-"),
                )
            parents.append(process)
            if process.job:
                yield process


def list_pids(words: Sequence[str]) -> int:
    """Run `listpids [JOB[.STEP]] [NODE]`."""
    selection = words[0] if words else "*"
    host = os.uname().nodename
    for node in words[1:]:
        if node not in (os.environ.get("SLURMD_NODENAME"), host, host.partition(".")[0]):
            raise OptionError(f"error: listpids shows only the processes of this node. Run it on {node}.")
    job, _, step = selection.partition(".")
    processes = [process for process in job_processes() if job in ("*", process.job) and step in ("", process.step)]
    if not processes:
        subject = f"StepId={selection}" if step else f"JobId={job}"
        text = "No job steps exist" if job == "*" else f"{subject} does not exist"
        print(f"{text} on this node.", file=sys.stderr)
        return 1
    print(ROW.format("PID", "JOBID", "STEPID", "LOCALID", "GLOBALID"))
    for process in sorted(processes):
        print(ROW.format(*process))
    return 0


def pid_info(words: Sequence[str]) -> int:
    """Run `pidinfo PID`, which prints a process's job and the job's remaining time."""
    if len(words) != 1 or not words[0].isdecimal():
        raise OptionError("error: pidinfo needs one process ID, as in `scontrol pidinfo 4242`.")
    job_id = next((process.job for process in job_processes() if process.pid == int(words[0])), "")
    if not job_id:
        raise OptionError(f"error: Process {words[0]} belongs to none of your jobs on this node.")
    job, elements = parse_current_job(job_id)
    for listed in AgentClient().jobs(ids=job, tasks="live"):
        for line in lines(listed):
            limit_s = line.asked.get("time_limit_s")
            if limit_s and matches_selector(line, job, elements):
                end_unix_s = (line.start_unix_s or time.time()) + limit_s
                print(f"Slurm JobId={job_id} ends at {time.ctime(end_unix_s)}")
                print(f"Job remaining time is {max(0, int(end_unix_s - time.time()))}")
                return 0
    print(f"Slurm JobId={job_id} has no time limit")
    return 0


def update_step(step_id: str, assignments: Mapping[str, str]) -> int:
    """Set or change the time limit of a step, or of all running steps of a job."""
    if len(assignments) != 1 or not "timelimit".startswith(next(iter(assignments))):
        raise OptionError("error: Only a step's time limit can be changed, as in `update StepId=7.0 TimeLimit=30`.")
    (text,) = assignments.values()
    sign = {"+": 1, "-": -1}.get(text[:1], 0)
    amount_s = int(parse_time(text[1:] if sign else text) or 0)
    job_id, _, number = step_id.partition(".")
    agent = AgentClient()
    job, task = current_task(agent, parse_current_job(job_id))
    reports = agent.get_once(API.list_job_steps(job))
    steps = [step for report in reports if report["task"] == task for step in report["steps"]]
    selected = [step for step in steps if not step["ended_unix_s"] and number in ("", str(step["id"]))]
    if not selected:
        raise OptionError(f"error: StepId={step_id} is not running. `squeue --steps` lists the running steps.")
    for step in selected:
        limit_s = amount_s
        if sign:
            if not step.get("time_limit_s"):
                raise OptionError(f"error: Step {job_id}.{step['id']} has no time limit. Set one without + or -.")
            limit_s = max(1, step["time_limit_s"] + sign * amount_s)
        if run_in_task(step_agents(), job, task, "--limit", step["id"], min(limit_s, LIMIT_MAX)):
            raise OptionError(
                f"error: Cannot change step {job_id}.{step['id']}: it has finished, uses --pty, or was started by an "
                "older release."
            )
    return 0
