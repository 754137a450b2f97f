"""Translate an allocation into a container spec, and a container's exit into a task result.

These pure functions form the boundary between the scheduler's types and the runtime's.
"""

from base64 import b64decode, b64encode
from dataclasses import replace
from typing import Any

import msgspec

from node.base import logs
from node.base.notation.job_syntax import SUBMIT_LINE
from node.config.sections import RuntimeSection as RuntimeSettings
from node.containers.allocations.slurm_variables import slurm_variables
from node.containers.allocations.task_logs.reported_result import reported_result
from node.containers.runtime.launcher import SCRIPT
from node.containers.runtime.protocol import Exit
from node.containers.runtime.spec import DEFAULT_PATH, OWN_ADDRESS, SYSTEMD_HALT, ContainerSpec
from node.images.config import EMPTY, ImageConfig
from node.images.errors import ImageError
from node.images.stack import ContainerUser, ImageStack
from scheduler.migrations.specs import upgrade
from scheduler.model.allocated import has_all_memory, inferred_grant
from scheduler.model.gang_members import ranks_by_node, runs_script
from scheduler.model.job import JobKind, JobSpec
from scheduler.model.layout import RANK_STRIDE
from scheduler.model.resources import Resources
from scheduler.model.spec.gang import LISTED_PEERS_MAX, Gang
from scheduler.model.spec.limits import cpu_limit_milli_min
from scheduler.model.spec.networking import HOST_GATEWAY, HOST_NETWORK
from scheduler.model.spec.sizing import MemoryUnit
from scheduler.model.spec.user import PIDS_PER_CORE, HostUser
from scheduler.model.task import Allocation, Result
from scheduler.overcommit.relief import task_kernel_score
from scheduler.services.projects import qualified_name

TMPFS_SHARE_MAX = 2
"""A container's /tmp is charged to its memory, and can use at most 1/TMPFS_SHARE_MAX of it."""

PLACEHOLDER_COMMAND = (
    "/bin/sh",
    "-c",
    "stop=; trap 'stop=1; kill -s KILL $! 2>/dev/null' HUP INT QUIT TERM USR1 USR2;"
    ' while /bin/sleep infinity & [ -z "$stop" ]; do wait $! 2>/dev/null; [ $? -gt 128 ] || break; done;'
    " kill -s KILL $! 2>/dev/null; wait;"
    " while [ $PPID = 1 ] && kill -s 0 -- -1 2>/dev/null; do /bin/sleep 0.1; done; exit 143",
)
"""The command of gang members that only reserve resources for the script on the first node.

A container ends with its command. After a stop signal, this one therefore waits for the tasks of steps, which need
their grace period. It restarts its `sleep`, because scripts end their own by name. The paths are absolute, because the
user controls PATH.
"""

NO_MPI_BINDING = {"OMPI_MCA_hwloc_base_binding_policy": "none", "PRTE_MCA_hwloc_default_binding_policy": "none"}
"""Disables Open MPI's default binding, which would bind the tasks of every job to the same first cores of a node."""

TORCH_PORT = 29_500
TORCH_PORTS = 499
"""PyTorch's default port, and the number of ports over which the gangs on a host's network are spread."""

ALLOCATION = "allocation"
LEASE_EXPIRED = "its lease expired without a response from its home node"
OVER_REQUEST = "out of memory: the task used more than it requested when its node ran out of memory"
NO_MEMORY = "killed because its node ran out of memory, although it used no more than it requested"

log = logs.get("allocations")


class NoCommand(ImageError):
    """Neither the job nor its image specifies a command. The job would fail on every other node too."""


class OfferedResources(msgspec.Struct, frozen=True):
    """The resources that a node offers to tasks. `memory_once` is true if memory is never overcommitted."""

    cpu_milli: int
    memory_bytes: int
    memory_once: bool = True
    guarantees: bool = True
    """Whether the node accepts guaranteed tasks."""


def container_spec(
    allocation: Allocation,
    settings: RuntimeSettings,
    *,
    node: str,
    offered: OfferedResources,
    image: ImageStack | None,
    user_base: int,
    cluster: str = "",
) -> ContainerSpec:
    """Return the container spec for an allocation, without a network.

    Limits that the job does not set get defaults. Memory is limited to the request. CPU is limited to the node's
    allocatable CPU, so the task can use idle cores but not the host's reserve. The command, environment, user and
    working directory default to the image's.

    Raises ImageError if the image cannot run the job.
    """
    spec = allocation.spec
    user = image.user(spec.security.user) if image is not None else None
    config = image.config if image is not None else EMPTY
    limits = base_limits(spec, settings, offered, allocation.grant)
    argv = _argv(allocation, image)
    is_first_process = image is not None and not spec.has_init
    systemd = image is not None and is_first_process and (spec.life.systemd or image.is_systemd(argv[0]))
    stop_signal = spec.life.stop_signal or (image.stop_signal if image is not None else "")
    rootfs = image.roots[0] if image is not None else None
    bases = image.roots[1:] if image is not None else ()
    command_ids = (user.uid, user.gid) if user is not None else (0, 0)
    groups = user.groups if user is not None else ()
    return ContainerSpec(
        name=str(allocation.id),
        argv=argv,
        env=_environment(allocation, node, config, user, cluster, offered.cpu_milli // 1000),
        rootfs=rootfs,
        bases=bases,
        workdir=_directory(spec) or config.workdir or "/",
        user=command_ids,
        groups=groups,
        added_groups=image.groups(spec.security.groups) if image is not None else (),
        sysctls=spec.networking.sysctls,
        terminal=spec.life.terminal,
        stdin_open=spec.life.stdin_open,
        hostname=hostname_of(allocation),
        hosts=(*map(_host, spec.networking.hosts), *((name, OWN_ADDRESS) for name in _own_names(spec))),
        reuse=str(allocation.id.job) if spec.shares_containers else "",
        first=is_first_process,
        systemd=systemd,
        user_base=user_base,
        time_limit_s=spec.time_limit_s,
        stop_grace_s=spec.stop_grace_s,
        stop_signal=stop_signal or (SYSTEMD_HALT if systemd else "TERM"),
        warn_signal=_warn_signal(allocation),
        warn_s=spec.life.warn_s,
        warn_alone=spec.life.warn_alone,
        warn_steps=spec.is_batch_script and not spec.life.warn_alone,
        log_bytes_max=settings.log_bytes_max,
        tmpfs_bytes=_tmpfs_bytes(settings, limits["memory_bytes"]),
        labels=labels_of(allocation),
        **limits,
    )


def _warn_signal(allocation: Allocation) -> str:
    """Return the signal that a task receives before its time limit, or ""."""
    life = allocation.spec.life
    if life.warn_alone and not runs_script(allocation):
        return ""  # The signal would terminate PLACEHOLDER_COMMAND, and the whole gang would fail.
    return life.warn_signal


def _tmpfs_bytes(settings: RuntimeSettings, memory_bytes: int) -> int:
    """Return the size of the tmpfs that the operator configured for /tmp, or 0 if there is none."""
    configured = settings.tmpfs_bytes or 0
    limit_bytes = memory_bytes // TMPFS_SHARE_MAX
    return min(configured, limit_bytes) if limit_bytes else configured


def hostname_of(allocation: Allocation) -> str:
    id_ = allocation.id
    if allocation.spec.networking.hostname:
        return allocation.spec.networking.hostname
    return f"job{id_.job}" if allocation.spec.reuse else f"job{id_.job}-{id_.index}"


def _own_names(spec: JobSpec) -> list[str]:
    """Return the names of a project's service, on which its instances must be able to listen, as in Compose."""
    if spec.service is None or not (project := spec.project):
        return []
    names = (spec.service.name.removeprefix(qualified_name(project, "")), *spec.deploy.aliases)
    taken = {entry.partition("=")[0] for entry in spec.networking.hosts}
    spellings = dict.fromkeys(spelling for name in names for spelling in (name, name.replace("-", "_")))
    return [spelling for spelling in spellings if spelling not in taken]


def _host(text: str) -> tuple[str, str]:
    name, _, address = text.partition("=")
    return name, "" if address == HOST_GATEWAY else address


def labels_of(allocation: Allocation) -> tuple[tuple[str, str], ...]:
    """Return the labels that store an allocation with its container, for an agent that has lost its ledger."""
    return ((ALLOCATION, b64encode(msgspec.msgpack.encode(allocation)).decode("ascii")),)


def allocation_of(spec: ContainerSpec | None) -> Allocation | None:
    """Return the allocation in a container's labels, or None if it is missing or damaged."""
    if spec is None:
        return None
    encoded = dict(spec.labels).get(ALLOCATION)
    if encoded is None:
        return None
    try:
        return upgrade(msgspec.msgpack.decode(b64decode(encoded), type=Allocation))
    except (ValueError, msgspec.MsgspecError) as error:
        # The file is overwritten in place, so a power failure can mix its pages with those of an earlier container.
        log.warning("ignoring a container's damaged record", container=spec.name, why=str(error))
        return None


def base_limits(
    spec: JobSpec, settings: RuntimeSettings, offered: OfferedResources, grant: Resources | None = None
) -> dict[str, Any]:
    """Return the limits that every container has, as keyword arguments for `ContainerSpec`."""
    grant = grant or inferred_grant(spec, spec.request, (offered.cpu_milli, offered.memory_bytes))
    cpu_limit_milli = spec.limit.cpu_milli or max(offered.cpu_milli, spec.request.cpu_milli)
    memory_bytes = spec.limit.memory_bytes or spec.request.memory_bytes
    if spec.sizing is not None and spec.sizing.memory_per in (MemoryUnit.CORE, MemoryUnit.GPU):
        memory_bytes = max(memory_bytes, grant.memory_bytes)  # The amount applies to each granted core or GPU.
    elif has_all_memory(spec):
        memory_bytes = min(memory_bytes, grant.memory_bytes)
    return {
        "memory_bytes": memory_bytes,
        "cpu_milli": spec.request.cpu_milli,
        "cpu_limit_milli": max(cpu_limit_milli, cpu_limit_milli_min(spec.limits.cpu_period_us)),
        "pids_max": min(spec.pids_max, _pids_max(spec, settings, grant)),
        "oom_score": task_kernel_score(
            spec, offered.memory_bytes, overcommits=not offered.memory_once, guarantees=offered.guarantees
        ),
    }


def _pids_max(spec: JobSpec, settings: RuntimeSettings, grant: Resources) -> int:
    """Return this node's limit on a job's processes and threads. Host users can exceed the configured limit."""
    if spec.user is not None:
        host_user_limit = PIDS_PER_CORE * max(1, grant.cpu_milli // 1000)
    else:
        host_user_limit = 0
    return max(settings.pids_max, host_user_limit)


def _argv(allocation: Allocation, image: ImageStack | None) -> tuple[str, ...]:
    spec = allocation.spec
    if spec.script is not None and spec.script.has_text:
        if runs_script(allocation):
            return (SCRIPT, *spec.script.arguments)
        return PLACEHOLDER_COMMAND
    if spec.argv:
        return spec.argv
    config = image.config if image is not None else EMPTY
    command = config.entrypoint + spec.arguments if spec.arguments else config.command
    if not command:
        raise NoCommand(f"the job has no command, and image {spec.image} has no default command")
    return command


def _directory(spec: JobSpec) -> str:
    """Return the working directory that a job requests, or "". A script's directory applies only to host users."""
    if spec.script is not None and not spec.script.has_text:
        return spec.script.directory
    return ""


def _environment(
    allocation: Allocation, node: str, config: ImageConfig, user: ContainerUser | None, cluster: str, cores: int
) -> tuple[tuple[str, str], ...]:
    """Return a task's environment: the defaults, overridden by the image's variables and then by the job's.

    For a script, the task and Slurm variables take precedence, because it may have inherited the environment of the job
    that submitted it. For plain processes, the runtime sets HOME.
    """
    account = allocation.spec.user
    task_variables = {
        "FOFOCA_JOB_ID": str(allocation.id.job),
        "FOFOCA_TASK_INDEX": str(allocation.id.index % RANK_STRIDE),
        "FOFOCA_ATTEMPT": str(allocation.id.attempt),
        "FOFOCA_NODE": node,
        **_gang_environment(allocation),
    }
    if allocation.spec.time_limit_s:
        task_variables["FOFOCA_TIME_LIMIT_S"] = f"{allocation.spec.time_limit_s:.15g}"
    # Python would otherwise hold its output back, and lose it when the task is stopped.
    defaults = {"PATH": DEFAULT_PATH, "PYTHONUNBUFFERED": "1"}
    if user is not None:
        defaults["HOSTNAME"] = hostname_of(allocation)
        defaults["HOME"] = user.home
    if allocation.spec.life.terminal:
        defaults["TERM"] = "xterm"
    if allocation.spec.script is not None:
        defaults["TMPDIR"] = "/tmp"  # noqa: S108 (private to the job)
    defaults.update(config.env)
    if account is not None:
        defaults.update(_account_environment(account))
    if allocation.spec.script is not None and not _has_own_cores(allocation.spec):
        defaults.update(NO_MPI_BINDING)
    defaults.update(task_variables)
    variables = slurm_variables(allocation, node, cluster, cores)
    overrides = {**task_variables, **variables} if variables else {}
    environment = {**defaults, **dict(allocation.spec.env), **overrides}
    environment.pop(SUBMIT_LINE, None)  # It is stored only for sacct.
    return tuple(environment.items())


def _has_own_cores(spec: JobSpec) -> bool:
    return spec.limits.exclusive_cores > 0 or spec.queueing.exclusive


def _account_environment(account: HostUser) -> dict[str, str]:
    """Return the variables that login(1) sets."""
    return {"HOME": account.home, "USER": account.name, "LOGNAME": account.name, "SHELL": account.shell}


def _gang_environment(allocation: Allocation) -> dict[str, str]:
    """Return the variables for a gang member: its rank, the gang's size, and the locations of its peers."""
    gang = allocation.spec.gang
    job = allocation.id.job
    if gang is None:
        return {}
    rank = allocation.spec.rank_of(allocation.id.index)
    local_ranks = next(ranks for ranks in ranks_by_node(allocation) if rank in ranks)
    peers = (f"job{job}-{index}" for index in allocation.spec.member_indices(allocation.id.index, gang.size))
    return {
        "FOFOCA_RANK": str(rank),
        "FOFOCA_LOCAL_RANK": str(rank - local_ranks.start),
        "FOFOCA_SIZE": str(gang.size),
        "FOFOCA_TASKS_PER_NODE": str(len(local_ranks)),
        **({"FOFOCA_PEERS": ",".join(peers)} if gang.size <= LISTED_PEERS_MAX else {}),
        "FOFOCA_NODES": ",".join(allocation.gang_nodes),
        **({"FOFOCA_SAME_COMMAND": "1"} if gang.size > 1 and not allocation.spec.has_leader else {}),  # for srun
        # A batch script starts its own ranks, which would all inherit those of the script.
        **({} if allocation.spec.has_leader else _torch_environment(allocation, gang, local_ranks)),
    }


def _torch_environment(allocation: Allocation, gang: Gang, local_ranks: range) -> dict[str, str]:
    """Return the variables with which torchrun starts a process, so that `init_process_group` needs no launcher."""
    job = allocation.id.job
    rank = allocation.spec.rank_of(allocation.id.index)
    element = allocation.spec.element_of(allocation.id.index)
    nodes = allocation.gang_nodes
    shares_ports = allocation.spec.network == HOST_NETWORK and bool(nodes)
    return {
        "RANK": str(rank),
        "LOCAL_RANK": str(rank - local_ranks.start),
        "GROUP_RANK": str(ranks_by_node(allocation).index(local_ranks)),
        "WORLD_SIZE": str(gang.size),
        "LOCAL_WORLD_SIZE": str(len(local_ranks)),
        "MASTER_ADDR": nodes[0] if shares_ports else f"job{job}-{element}",
        "MASTER_PORT": str(TORCH_PORT + ((job + element) % TORCH_PORTS if shares_ports else 0)),
    }


def result(exit_: Exit, spec: JobSpec) -> Result:
    """Return the result of an attempt from its container's exit.

    The result has no exit code if the lease expired, or if the task was killed because other tasks used up the memory.
    The latter is the node's fault.
    """
    if exit_.killed_for_others and has_all_memory(spec):  # The node's limit is the task's own.
        exit_ = replace(exit_, oom_killed=True, killed_for_others=False)
    # A script can exit with 0 although a killed child left its work undone. A service may have recovered long ago.
    has_recovered = spec.kind is JobKind.SERVICE and exit_.exit_code == 0
    oom_victim = exit_.killed_for_others and not has_recovered and not exit_.timed_out
    killed_within_request = oom_victim and not _exceeded_request(exit_, spec)
    has_exit_code = not exit_.lease_expired and not killed_within_request
    error = exit_.error
    if exit_.lease_expired:
        error = LEASE_EXPIRED
    elif killed_within_request:
        error = NO_MEMORY
    return Result(
        exit_code=exit_.exit_code if has_exit_code else None,
        signal=exit_.signal if has_exit_code else None,
        oom_killed=exit_.oom_killed or (oom_victim and not killed_within_request),
        timed_out=exit_.timed_out,
        error=error,
        memory_peak_bytes=exit_.memory_peak_bytes,
        cpu_ns=exit_.cpu_ns,
        system_ns=exit_.system_ns,
        started_unix_s=exit_.started_unix_s or 0.0,
        ended_unix_s=exit_.ended_unix_s,
        written=exit_.written,
        unhealthy=OVER_REQUEST if oom_victim and not killed_within_request else "",
        not_started=exit_.launch_failed,
        unfit=killed_within_request and not exit_.lease_expired,
        reported=reported_result(exit_.result, spec),
    )


def _exceeded_request(exit_: Exit, spec: JobSpec) -> bool:
    """Return whether a task was allowed to exceed its memory request and did so."""
    requested_bytes = spec.request.memory_bytes
    return spec.limit.memory_bytes > requested_bytes and exit_.memory_peak_bytes > requested_bytes
