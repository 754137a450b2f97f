"""Reach the containers of a running job, from one of its nodes or from outside."""

import os
import subprocess
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import Unpack

from fofoca.documents import ExecBody
from fofoca.transport.agents import Agents, parse_address
from fofoca_cli.slurm.commands.step_usage import StepUsage
from fofoca_cli.slurm.options.steps import (
    PROGRAM,
    SlurmAllocation,
)
from fofoca_cli.support.exec_session import ExecSession, retry_while_unreachable
from node.base.errors import ApiProblem, ClientError
from scheduler.model.layout import RANK_STRIDE
lazy from fofoca_cli.support import connect

STEPS_FILE = "/run/job/steps"
"""This file exists only inside a job (srun.c)."""
SESSION_IDLE_S = 600
"""A step survives if agents are unreachable for less than this time."""
PART_COMMAND = (PROGRAM, "--part")
TASK_POLL_S = 0.5


def step_agents() -> Agents:
    """Return the API client.

    Inside a job it uses the node's socket directly, since discovery takes longer than a step.
    """
    api_address = os.environ.get("FOFOCA_API", "")
    if "FOFOCA_JOB_ID" in os.environ and api_address.startswith("unix:"):
        return Agents([parse_address(api_address)], None)
    return connect.agents()


def run_in_task(agents: Agents, job: int, task: int, *arguments: object) -> int:
    """Run a control command of srun.c in a task's container, and return its exit code. Raises ClientError."""
    session = ExecSession(agents, job, {"argv": [PROGRAM, *map(str, arguments)], "task": task})
    *_, (_, _, code) = session.output()
    return code or 0


class JobContainers:
    """Opens exec sessions in a job's containers, of which there is one per node."""

    def __init__(self, agents: Agents, allocation: SlurmAllocation) -> None:
        self._agents = agents
        self._job = int(allocation.job)
        self.node_names = allocation.nodes
        variables = allocation.variables
        self._first = int(variables.get("SLURM_ARRAY_TASK_ID", 0))
        self._per_node = int(variables.get("FOFOCA_TASKS_PER_NODE", 1))
        self._rank_stride = RANK_STRIDE if "SLURM_ARRAY_TASK_ID" in variables else 1
        is_inside_job = os.environ.get("FOFOCA_JOB_ID") == allocation.job and os.path.exists(STEPS_FILE)
        self.local_index = int(os.environ.get("FOFOCA_NODE_PLACE", 0)) if is_inside_job else None
        """The index of the current node if this process runs inside the job, or else None."""

    def session(self, node_index: int, words: Sequence[str], **body_fields: Unpack[ExecBody]) -> ExecSession:
        """Run a command on the job's node with index `node_index`.

        Inside a job, this waits for a node that is still starting, because the script starts as soon as its own node is
        ready. It also waits for agents that restart or fail over, which must not fail the job.
        """
        request = self._request(node_index, words, **body_fields)
        if self.local_index is None:
            return ExecSession(self._agents, self._job, request)
        # While the home node does not respond, a task that is still starting is listed as running.
        return self._open_while(("pending", "running") if node_index else (), request)

    def send_request(self, node_index: int, step: int, request: int) -> bool:
        """Send a request to a step's launchers on a node, and return whether one received it."""
        if node_index == self.local_index:
            return subprocess.call([PROGRAM, "--request", str(step), str(request)]) == 0
        task = self._request(node_index, ())["task"]
        try:
            return run_in_task(self._agents, self._job, task, "--request", step, request) == 0
        except ClientError:
            return False

    def exit_code(self, node_index: int, words: Sequence[str]) -> int | None:
        """Run a command on a node, discard its output, and return its exit code."""
        if node_index == self.local_index:
            return subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, check=False).returncode
        *_, (_, _, code) = self.session(node_index, words).output()
        return code

    def sample_step(self, step: int, node_index: int) -> StepUsage:
        """Return the usage so far of a step's tasks on a node. Raises ClientError."""
        session = ExecSession(self._agents, self._job, self._request(node_index, (PROGRAM, "--sample", str(step))))
        chunks = list(session.output())
        *_, (_, _, code) = chunks
        if code:
            raise ClientError(f"{self.node_names[node_index]} did not report its usage")
        return StepUsage.parse(b"".join(out for out, _, _ in chunks).decode(errors="replace"))

    def wait_for_node(self, node_index: int) -> None:
        """Inside a job, wait until a node's container responds again, or until the scheduler has given it up.

        Otherwise the script would continue after an incomplete step, and finish before the job could be requeued.
        """
        if self.local_index is not None:
            with suppress(ClientError):  # The caller has reported the loss.
                self._open_while(("running",), self._request(node_index, PART_COMMAND)).close()

    def _request(self, node_index: int, words: Sequence[str], **body_fields: Unpack[ExecBody]) -> ExecBody:
        task = self._first + node_index * self._per_node * self._rank_stride
        return {"argv": list(words), "task": task, "idle_s": SESSION_IDLE_S, **body_fields}

    def _open_while(self, states: Sequence[str], request: ExecBody) -> ExecSession:
        """Open a session, and retry while its task is in one of `states`. The scheduler decides how long that is."""
        while True:
            try:
                # A session whose response was lost never receives a step to launch, and expires.
                return retry_while_unreachable(partial(ExecSession, self._agents, self._job, request), inf)
            except ApiProblem as problem:
                if problem.status != 404:
                    raise
                if retry_while_unreachable(partial(self._state_of, request["task"]), inf) not in states:
                    raise
            time.sleep(TASK_POLL_S)

    def _state_of(self, task: int) -> str:
        tasks = self._agents.get_job(self._job, tasks=task).json()["tasks"]
        return str(tasks[0]["state"]) if tasks else ""
