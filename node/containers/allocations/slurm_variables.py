"""Generate the environment variables that Slurm sets for batch jobs.

They follow "output environment variables" in sbatch(1). Those that depend on how the job was requested are derived from
its `sizing` and its allocation. Without a `sizing`, they are inferred by dividing the cores among the tasks.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from node.base.notation import job_components
from node.base.notation.host_lists import format_repeated_counts, hosts_in_order
from node.base.notation.task_layout import NODE_GPUS_VARIABLE
from node.base.notation.task_ranges import KEPT_OUTPUT_SUFFIX, ORIGINAL_JOB, id_of_element
from scheduler.model.allocated import GPU, component_requests, inferred_grant, whole_node
from scheduler.model.gang_members import ranks_by_node
from scheduler.model.layout import RANK_STRIDE, distribute_tasks
from scheduler.model.request_variables import request_variables
from scheduler.model.spec.queueing import ALL_NODES
from scheduler.model.spec.sizing import Sizing
from scheduler.model.task import Allocation

NODE_INDEX_VARIABLE = "FOFOCA_NODE_PLACE"
"""The variable with the node's index in SLURM_JOB_NODELIST, for `srun` (see srun.c)."""


def slurm_variables(allocation: Allocation, node: str, cluster: str, cores: int = 0) -> dict[str, str]:
    """Return the Slurm variables for one task, or none if its job has no script. `cores` is the node's total."""
    spec = allocation.spec
    script = allocation.spec.script
    if script is None:
        return {}
    nodes = _nodes(allocation, node)
    rank = spec.rank_of(allocation.id.index) if spec.gang is not None else 0
    local_ranks = next(ranks for ranks in ranks_by_node(allocation) if rank in ranks)
    members_here = len(local_ranks)
    grant = allocation.grant or inferred_grant(spec, spec.request, (1000 * cores, 0))
    cpus = max(1, grant.cpu_milli // 1000) * members_here
    node_cpus = allocation.gang_cores or (cpus,) * len(nodes)
    per_node = _tasks_per_node(script.tasks, allocation.gang_tasks, node_cpus, spec.sizing)
    node_index = nodes.index(node)
    job_id = slurm_job_id(allocation)
    values = {
        "JOB_ID": job_id,
        "JOBID": job_id,
        "JOB_NAME": script.title or spec.name,
        "JOB_NODELIST": hosts_in_order(nodes),
        "NODELIST": hosts_in_order(nodes),
        "JOB_NUM_NODES": len(nodes),
        "NNODES": len(nodes),
        "PROCID": rank,
        "LOCALID": rank - local_ranks.start,
        "NODEID": node_index,
        "GTIDS": rank,
        "TASK_PID": 2,
        "CPUS_ON_NODE": cpus,
        "JOB_CPUS_PER_NODE": format_repeated_counts(node_cpus),
        "GPUS_ON_NODE": grant.get(GPU) or None,  # also on nodes that only count their GPUs
        "SHARDS_ON_NODE": spec.gpu.shards or None,
        "TASKS_PER_NODE": format_repeated_counts(per_node),
        "SUBMIT_HOST": allocation.home,
        "JOB_PARTITION": spec.queueing.partition or ALL_NODES,
        "JOB_ACCOUNT": spec.queueing.account or "root",  # as sacct shows it
        "JOB_USER": spec.user.name if spec.user is not None else allocation.owner,
        "CLUSTER_NAME": cluster,
        "NODE_ALIASES": "(null)",
        "OPEN_MODE": "a" if script.append else None,
        "JOB_RESERVATION": spec.queueing.reservation or None,
        "JOB_QOS": spec.queueing.qos or "normal",
        "PRIO_PROCESS": dict(spec.env).get("SLURM_PRIO_PROCESS", 0),
        "TOPOLOGY_ADDR": node,
        "TOPOLOGY_ADDR_PATTERN": "node",
        **({} if spec.sizing is not None else _inferred_variables(allocation, members_here, len(nodes))),
        "RESTART_COUNT": restart_count(allocation) or None,
        **_user_variables(allocation),
        **_array_variables(allocation),
    }
    variables = {}
    if spec.sizing is not None:
        sizing = _within_cores(spec.sizing, node_cpus, per_node)
        on_node = spec.request * members_here
        if sizing.memory_bytes_max and whole_node(spec) == "cores":  # The ceiling leaves less for each core.
            on_node = inferred_grant(spec, on_node, (1000 * max(node_cpus), sizing.memory_bytes_max))
        variables = request_variables(sizing, on_node, script.tasks)
    variables |= {f"SLURM_{name}": str(value) for name, value in values.items() if value is not None}
    variables |= _rerun_variables(allocation) | _layout_variables(allocation, script.tasks)
    variables |= _component_variables(allocation, nodes)
    return {
        **variables,
        "SLURMD_NODENAME": node,
        "HOSTNAME": node,
        "ENVIRONMENT": "BATCH",
        NODE_INDEX_VARIABLE: str(node_index),
    }


def _within_cores(sizing: Sizing, node_cpus: Sequence[int], node_tasks: Sequence[int]) -> Sizing:
    """Lower the cores per task to those that an update has left, because scripts use them as their thread count."""
    if sizing.is_heterogeneous or sizing.overcommit:
        return sizing
    available = max(1, min(cpus // max(1, tasks) for cpus, tasks in zip(node_cpus, node_tasks, strict=True)))
    return replace(sizing, cpus_per_task=min(sizing.cpus_per_task, available))


def _component_variables(allocation: Allocation, nodes: Sequence[str]) -> dict[str, str]:
    """Return the variables of a heterogeneous job."""
    spec = allocation.spec
    components = dict(spec.env).get(job_components.VARIABLE)
    if not components or spec.script is None:
        return {}
    variables = job_components.variables(components, nodes, str(slurm_job_id(allocation)))
    variables |= job_components.record_variables(spec.script.components, spec.queueing.partition or ALL_NODES)
    if not spec.queueing.exclusive:  # srun reads the capacity of all the job's nodes from this variable
        layout = job_components.parse_components(components)
        counts = [component.cpus_per_node for component in layout for _ in range(component.nodes)]
        variables["SLURM_JOB_CPUS_PER_NODE"] = format_repeated_counts(counts)
    return variables


def _layout_variables(allocation: Allocation, tasks: int) -> dict[str, str]:
    """Return the variables that depend on the layout that the scheduler chose."""
    variables = {}
    if max(allocation.gang_tasks, default=1) > 1:
        variables["SLURM_NTASKS"] = str(tasks)
        variables["SLURM_NPROCS"] = str(tasks)
    components = component_requests(allocation.spec)
    gpus = allocation.gang_gpus or [request.get(GPU) for count, request in components for _ in range(count)]
    if len(set(gpus)) > 1:
        variables[NODE_GPUS_VARIABLE] = format_repeated_counts(gpus)
    return variables


def _rerun_variables(allocation: Allocation) -> dict[str, str]:
    origin = allocation.spec.origin
    variables = {}
    if origin is not None and origin.job:
        variables[ORIGINAL_JOB] = str(origin.job)
    if origin is not None and origin.keeps_output:
        variables[KEPT_OUTPUT_SUFFIX] = f".before-{allocation.id.job}"
    return variables


def _inferred_variables(allocation: Allocation, members_here: int, nodes: int) -> dict[str, object]:
    """Infer the request variables for a script whose client did not send them."""
    spec = allocation.spec
    script = allocation.spec.script
    assert script is not None
    total_cpus = max(1, spec.request.cpu_milli // 1000) * members_here * nodes
    return {
        "NTASKS": script.tasks,
        "NPROCS": script.tasks,
        "CPUS_PER_TASK": max(1, total_cpus // script.tasks),
        "MEM_PER_NODE": (spec.request.memory_bytes * members_here) >> 20,
        "SUBMIT_DIR": script.directory or "/",
        "GPUS": spec.request.get(GPU) or None,
    }


def file_values(allocation: Allocation, node: str) -> dict[str, str]:
    """Return the values of the file name placeholders for a task (see `file_patterns.PLACEHOLDERS`)."""
    job = str(allocation.spec.original_job or allocation.id.job)
    index = str(allocation.spec.element_of(allocation.id.index))
    in_array = allocation.spec.array is not None
    rank = str(allocation.spec.rank_of(allocation.id.index))
    nodes = _nodes(allocation, node)
    title = allocation.spec.script.title if allocation.spec.script is not None else ""
    job_id = str(slurm_job_id(allocation))
    return {
        "A": job,
        "a": index if in_array else "4294967294",  # Slurm's value for a job that is not an array
        "J": job_id,
        "j": job_id,
        "N": node,
        "n": str(nodes.index(node) if node in nodes else 0),
        "s": "batch",
        "t": rank,
        "u": allocation.spec.user.name if allocation.spec.user is not None else allocation.owner,
        "x": title if title and "/" not in title else allocation.spec.name,
    }


def default_output(allocation: Allocation) -> str:
    """Return the default file name pattern for a script's output."""
    if allocation.spec.array is not None:
        return "slurm-%A_%a.out"
    return "slurm-%j.out"


def slurm_job_id(allocation: Allocation) -> int:
    """Return the job's id, or the unique id of the array element. A rerun has that of the job it continues."""
    job = allocation.id.job
    array = allocation.spec.array
    origin = allocation.spec.origin
    if origin is not None and origin.job:
        job = origin.job
        array = origin.array
    if array is None:
        return job
    return id_of_element(job, allocation.spec.element_of(allocation.id.index), array)


def restart_count(allocation: Allocation) -> int:
    """Return the number of a task's earlier runs, including those in the jobs that a rerun continues."""
    restarts = allocation.id.attempt - 1 if allocation.restarts is None else allocation.restarts
    origin = allocation.spec.origin
    index = allocation.id.index % RANK_STRIDE
    return restarts + (origin.earlier_runs(index) if origin is not None else 0)


def _nodes(allocation: Allocation, node: str) -> list[str]:
    return list(dict.fromkeys(allocation.gang_nodes)) or [node]


def _user_variables(allocation: Allocation) -> dict[str, int]:
    user = allocation.spec.user
    if user is None:
        return {}
    return {"JOB_UID": user.uid, "JOB_GID": user.gid}


def _array_variables(allocation: Allocation) -> dict[str, int]:
    spec = allocation.spec
    array = spec.array if spec.origin is None else spec.origin.array
    if array is None:
        return {}
    return {
        "ARRAY_JOB_ID": spec.original_job or allocation.id.job,
        "ARRAY_TASK_ID": spec.element_of(allocation.id.index),
        "ARRAY_TASK_MIN": array.first,
        "ARRAY_TASK_MAX": array.indices()[-1],
        "ARRAY_TASK_COUNT": len(array),
        "ARRAY_TASK_STEP": array.step,
    }


def _tasks_per_node(
    tasks: int, recorded: Sequence[int], node_cpus: Sequence[int], sizing: Sizing | None
) -> Sequence[int]:
    cpus_per_task = max(1, sizing.cpus_per_task) if sizing is not None else 1
    slots = [max(1, cpus // cpus_per_task) for cpus in node_cpus]
    if sizing is not None and not sizing.has_task_count:
        return slots
    return recorded or distribute_tasks(tasks, slots)
