"""Run the operator's prolog, epilog and node health check, and drain the node if one of them fails.

The programs run on the host with the agent's privileges, so they never receive a job's own environment variables.
"""

from collections.abc import Callable, Mapping

import trio

from node.base import logs
from node.base.errors import NodeError
from node.base.operator_programs import run_operator_program
from node.config.hooks import HooksSection
from node.containers.allocations.slurm_variables import file_values
from node.containers.runtime.spec import DEFAULT_PATH
from scheduler.model.gang_members import runs_script
from scheduler.model.job import JobKind, JobSpec
from scheduler.model.spec.queueing import ALL_NODES
from scheduler.model.task import Allocation, Result

log = logs.get("allocations")

DEVICE_VARIABLES = ("FOFOCA_GPU", "SLURM_JOB_GPUS")
"""The variables with the host's numbers of a task's GPUs."""


class PrologFailed(NodeError):
    """The node's prolog failed, so the task must run on another node."""


class NodeHooks:
    """The hooks of one node. `drain` drains the node with the given reason."""

    def __init__(self, settings: HooksSection, node: str, cluster: str, drain: Callable[[str], None]) -> None:
        self._settings = settings
        self._node = node
        self._drain = drain
        self._is_checked = not settings.health_check
        self._variables = {
            "PATH": DEFAULT_PATH,
            "FOFOCA_NODE": node,
            "SLURMD_NODENAME": node,
            "SLURM_CLUSTER_NAME": cluster,
        }

    def apply_to(self, spec: JobSpec) -> bool:
        """Return whether a prolog or an epilog runs for the tasks of a job."""
        is_configured = bool(self._settings.prolog or self._settings.epilog)
        return is_configured and spec.kind is JobKind.BATCH

    async def prolog(self, allocation: Allocation, gpus: str) -> None:
        """Run the prolog. `gpus` lists the numbers of the task's GPUs. Raises PrologFailed after draining the node."""
        variables = self._task_variables(allocation, gpus) | {"SLURM_SCRIPT_CONTEXT": "prolog_slurmd"}
        if reason := await self._run("prolog", self._settings.prolog, variables):
            raise PrologFailed(reason)

    async def epilog(self, allocation: Allocation, gpus: str, result: Result) -> None:
        """Run the epilog. Its failure drains the node, but does not change the task's result."""
        variables = self._task_variables(allocation, gpus) | {"SLURM_SCRIPT_CONTEXT": "epilog_slurmd"}
        if result.exit_code is not None and runs_script(allocation):
            variables["FOFOCA_EXIT_CODE"] = str(result.exit_code)
        await self._run("epilog", self._settings.epilog, variables)

    def startup_fault(self) -> str:
        """Return the reason why the node must not accept work yet, or ""."""
        if self._is_checked:
            return ""
        return "its first health check has not finished"

    async def check_health_forever(self) -> None:
        """Run the health check periodically until cancelled. Return at once if there is none."""
        while self._settings.health_check:
            await self._run("health check", self._settings.health_check, {})
            self._is_checked = True  # A failure has drained the node.
            await trio.sleep(self._settings.health_check_interval_s)

    def _task_variables(self, allocation: Allocation, gpus: str) -> dict[str, str]:
        spec = allocation.spec
        id_ = allocation.id
        values = file_values(allocation, self._node)
        variables = {
            "FOFOCA_JOB_ID": str(id_.job),
            "FOFOCA_TASK_INDEX": str(id_.index),
            "FOFOCA_ATTEMPT": str(id_.attempt),
            "SLURM_JOB_ID": values["j"],
            "SLURM_JOBID": values["j"],
            "SLURM_JOB_USER": values["u"],
            "SLURM_JOB_PARTITION": spec.queueing.partition or ALL_NODES,
            "SLURM_JOB_NODELIST": ",".join(dict.fromkeys(allocation.gang_nodes)) or self._node,
        }
        if spec.user is not None:
            variables |= {"SLURM_JOB_UID": str(spec.user.uid), "SLURM_JOB_GID": str(spec.user.gid)}
        if spec.array is not None:
            variables |= {"SLURM_ARRAY_JOB_ID": values["A"], "SLURM_ARRAY_TASK_ID": values["a"]}
        if gpus:
            variables |= dict.fromkeys(DEVICE_VARIABLES, gpus)
        return variables

    async def _run(self, name: str, program: str | None, variables: Mapping[str, str]) -> str:
        """Run a hook. If it fails, drain the node and return the reason. Otherwise return ""."""
        if program is None:
            return ""
        failure = await run_operator_program([program], {**self._variables, **variables}, self._settings.timeout_s)
        if not failure:
            return ""
        reason = f"{name} failed: {failure}"
        log.warning("a hook failed", program=program, job=variables.get("FOFOCA_JOB_ID", ""), why=reason)
        self._drain(reason)
        return reason
