"""Split the container specs of a range's tasks into a common spec and a few per-task fields.

Building a full spec for each task would cost more than running its command. The functions are pure. A test verifies
that both parts together equal the spec of a task that runs individually.
"""

from base64 import b64decode, b64encode
from collections.abc import Iterator
from dataclasses import replace

import msgspec

from node.containers.allocations.container_spec import hostname_of, labels_of
from node.containers.allocations.resources.host_grants import HostGrants
from node.containers.allocations.slurm_variables import restart_count, slurm_job_id
from node.containers.runtime.errors import SpecError
from node.containers.runtime.range_directory import argument_fields
from node.containers.runtime.spec import ContainerSpec
from node.network.interface import NetworkSpec
from scheduler.migrations.specs import upgrade
from scheduler.model.row_limits import variable_name
from scheduler.model.task import Allocation
from scheduler.model.task_range import TaskRange

RANGE = "range"
INDEX = "FOFOCA_TASK_INDEX"
HOSTNAME = "HOSTNAME"


def common_spec(first: ContainerSpec, work: TaskRange, allocation: Allocation) -> ContainerSpec:
    """Return the spec that all tasks share, derived from one task's spec.

    A label stores the range for the next agent.
    """
    task_variables = _task_variables(work, allocation)
    default_hostname = (HOSTNAME, first.hostname) if _has_own_hostname(first) else None
    if HOSTNAME in dict(allocation.spec.env):
        default_hostname = None
    env = tuple(
        (name, value) for name, value in first.env if name not in task_variables and (name, value) != default_hostname
    )
    label = b64encode(msgspec.msgpack.encode(work)).decode("ascii")
    return replace(first, name=str(work.id), env=env, labels=((RANGE, label),))


def range_of(common: ContainerSpec) -> TaskRange:
    label = dict(common.labels)[RANGE]
    return upgrade(msgspec.msgpack.decode(b64decode(label), type=TaskRange))


def task_fields(common: ContainerSpec, work: TaskRange, index: int, host: HostGrants) -> Iterator[str]:
    """Yield the per-task fields that a worker needs (see node/containers/runtime/range_directory.py)."""
    allocation = work.allocation(index)
    yield f"n{allocation.id}"
    for name, value in _task_variables(work, allocation).items():
        yield f"V{name}={value}"
    yield from argument_fields(common.argv, _task_argv(common, allocation))
    session = host.session(allocation)
    if session is not None:
        yield from (f"i{session.stdin}", f"o{session.stdout}", f"e{session.stderr}", f"l{session.label}")


def task_spec(common: ContainerSpec, work: TaskRange, index: int, network: NetworkSpec | None = None) -> ContainerSpec:
    """Return the common spec with a task's own name, hostname, arguments, variables and network."""
    allocation = work.allocation(index)
    variables = _task_variables(work, allocation)
    hostname = common.hostname
    if _has_own_hostname(common):
        hostname = hostname_of(allocation)
        if HOSTNAME not in dict(common.env):
            variables |= {HOSTNAME: hostname}
    env = (*common.env, *variables.items())
    argv = _task_argv(common, allocation)
    return replace(common, name=str(allocation.id), hostname=hostname, argv=argv, env=env, network=network)


def full_spec(spec: ContainerSpec, allocation: Allocation, host: HostGrants, within: str) -> ContainerSpec:
    """Return the full spec of a long-running task, given the result of `task_spec`."""
    session = host.session(allocation)
    if session is not None and spec.session is not None:  # the container has the groups from the time of its setup
        session = replace(session, gid=spec.session.gid, groups=spec.session.groups)
    return replace(spec, session=session, labels=labels_of(allocation), within=within)


def _has_own_hostname(spec: ContainerSpec) -> bool:
    return spec.hostname is not None and not spec.reuse


def _task_argv(common: ContainerSpec, allocation: Allocation) -> tuple[str, ...]:
    """Return a task's command. The job's words are its end, after the path of a script or an image's entrypoint."""
    spec = allocation.spec
    words = spec.script.arguments if spec.script is not None and spec.script.has_text else spec.words
    argv = (*common.argv[: len(common.argv) - len(words)], *words)
    if not argv[0]:  # A worker would report this differently than an individual start.
        raise SpecError(f"The command of task {allocation.id.index} is empty.")
    return argv


def _task_variables(work: TaskRange, allocation: Allocation) -> dict[str, str]:
    variables = _index_variables(allocation)
    if work.rows is not None:
        variables.update(zip(map(variable_name, work.rows.columns), work.rows.values[allocation.id.index], strict=True))
    return variables


def _index_variables(allocation: Allocation) -> dict[str, str]:
    spec = allocation.spec
    index = str(allocation.id.index)
    if spec.script is None or spec.array is None:
        if any(name == INDEX for name, _ in spec.env):
            return {}
        return {INDEX: index}
    number = str(slurm_job_id(allocation))
    variables = {INDEX: index, "SLURM_ARRAY_TASK_ID": index, "SLURM_JOB_ID": number, "SLURM_JOBID": number}
    if restarts := restart_count(allocation):
        variables["SLURM_RESTART_COUNT"] = str(restarts)
    return variables
