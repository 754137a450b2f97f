"""Validate job specs, with the same rules for submission, dry runs and admission.

Validation raises InvalidSpec with the field, its value and the valid values. It does not check whether the job fits on
any node. A job that requests more memory than any node has is accepted, and stays pending with that reason.
"""

import math
import re
from collections.abc import Iterable

from msgspec.structs import replace

from scheduler.model.array_rows import check_rows
from scheduler.model.errors import InvalidSpec
from scheduler.model.gpus import GPU, NO_NEED, without_internal
from scheduler.model.job import MAX_TASKS_PER_JOB, ArrayRange, Constraint, JobKind, JobSpec, OnLost, Operator
from scheduler.model.ranges import union_ranges
from scheduler.model.resources import EXCLUSIVE_CORES, Resources
from scheduler.model.row_sizes import for_each_size
from scheduler.model.spec import (
    deploy,
    files,
    gang,
    life,
    limits,
    networking,
    notify,
    placement,
    queueing,
    script,
    security,
    sizing,
    user,
)
from scheduler.model.spec.part import VARIABLE, VARIABLE_EXPECTED
from scheduler.model.spec.part import require as _require
from scheduler.model.spec.script_component import check_components
from scheduler.model.spec_size import check_size

MEMORY_BYTES_MIN = 1 << 20
AMOUNT_MAX = 1 << 60
RETRIES_MAX = 1000
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
NAME_EXPECTED = "Use 1 to 63 letters, digits, '.', '_' or '-', starting with a letter or digit."
_PLAIN = JobSpec(name="plain", argv=("true",), request=Resources(1, MEMORY_BYTES_MIN))
_PROJECT = re.compile(r"[A-Za-z0-9._/=-]{1,55}")
_LABEL = re.compile(r"[A-Za-z0-9][A-Za-z0-9._/-]{0,62}")


def validate(spec: JobSpec, known: JobSpec | None = None) -> int:
    """Validate a spec and return its encoded size. Raises InvalidSpec if the spec is invalid.

    `known` is a spec that has already passed validation. If `spec` differs from it only in name, command and
    environment, only those fields are checked. That is the case for most jobs in a bulk submission.
    """
    _require(_NAME.fullmatch(spec.name), "name", spec.name, NAME_EXPECTED)
    _check_command(spec)
    _require(
        not any("\0" in argument for argument in spec.argv),
        "argv",
        spec.argv,
        "The command must not contain NUL bytes.",
    )
    if spec.row_sizes is not None:  # This comes first, because the job's own request is that of a row.
        for_each_size(spec, _check_amounts)
    needs_full_check = known is None or replace(known, name=spec.name, argv=spec.argv, env=spec.env) != spec
    if needs_full_check:
        _check_resources(spec)
    _check_env(spec.env)
    if needs_full_check:
        if spec.array is not None:
            _check_array(spec.array)
        _check_numbers(spec)
        _check_constraints(spec.constraints)
        _check_parts(spec)
        _check_project(spec)
    check_rows(spec)
    return check_size(spec)


def _check_amounts(spec: JobSpec) -> None:
    _check_resources(spec)
    _check_numbers(spec)
    _check_parts(spec)


def _check_command(spec: JobSpec) -> None:
    has_script = spec.script is not None and bool(spec.script.text)
    if spec.argv:
        has_command = bool(spec.argv[0])
    else:
        has_command = has_script or spec.image not in ("", user.HOST_IMAGE)
    _require(has_command, "argv", spec.argv, "Give a command to run, or an image that has a default command.")
    _require(
        not (has_script and spec.argv),
        "argv",
        spec.argv,
        "A job with a script cannot also have a command. Pass arguments in script.arguments.",
    )
    uses_entrypoint = bool(spec.image) and not (spec.argv or has_script)
    _require(
        uses_entrypoint or not spec.arguments,
        "arguments",
        spec.arguments,
        "These arguments go to the image's entrypoint, so they require an image and no command.",
    )
    _require(
        not any("\0" in argument for argument in spec.arguments),
        "arguments",
        spec.arguments,
        "The arguments must not contain NUL bytes.",
    )
    if spec.script is not None:
        script.check(spec.script)
        allowed = spec.user is not None or not spec.script.has_files
        expected = (
            "The options --input, --output and --error require a local account on a node. "
            "Submit on a node as a regular user, without a token."
        )
        redirected_streams = (name for name in ("stdin", "stdout", "stderr") if getattr(spec.script, name))
        stream = next(redirected_streams, "stdout")
        _require(allowed, f"script.{stream}", getattr(spec.script, stream), expected)
    if spec.user is not None:
        user.check(spec.user)
    expected = (
        "Jobs submitted as root or with a token cannot run on the host's file system. "
        "Add `--image IMAGE`, or submit on a node as a regular user without a token."
    )
    _require(spec.image != user.HOST_IMAGE or spec.user is not None, "image", spec.image, expected)
    expected = (
        "Only jobs of users with a local account on the nodes can use the host network. Use another network mode."
    )
    _require(spec.network != networking.HOST_NETWORK or spec.user is not None, "network", spec.network, expected)
    if spec.networking.internal and spec.network == networking.HOST_NETWORK:
        raise InvalidSpec("networking.internal", "with the network host", "Use the network mode bridge.")


def _check_project(spec: JobSpec) -> None:
    expected = "Use up to 55 letters, digits, '.', '_' or '-'."
    _require(not spec.project or _PROJECT.fullmatch(spec.project), "project", spec.project, expected)
    deploy.check(spec.deploy)


def _check_reuse(spec: JobSpec) -> None:
    expected = "Only an array with `--network none` can reuse containers."
    value = "without an array" if spec.array is None else f"with the network {spec.network}"
    _require(spec.array is not None and spec.network == "none", "reuse", value, expected)


def _check_batch_options(spec: JobSpec) -> None:
    """Validate retries, uploads and artifacts against the rest of the spec."""
    is_batch = spec.kind is JobKind.BATCH and spec.service is None
    _require(0 <= spec.retries <= RETRIES_MAX, "retries", spec.retries, f"Use a number from 0 to {RETRIES_MAX}.")
    expected = "Only batch jobs can have retries. A service follows its restart policy."
    _require(not spec.retries or is_batch, "retries", spec.retries, expected)
    is_plain_array = is_batch and spec.array is not None and spec.gang is None
    for field, value in (
        ("files.subsets", not all(subset.is_checkpoint and spec.files.resumes for subset in spec.files.subsets)),
        ("files.resume_reruns", spec.files.resume_reruns),
        ("queueing.after.for_tasks", any(dependency.for_tasks for dependency in spec.queueing.after)),
    ):
        _require(is_plain_array or not value, field, "for this job", "Only an array without gangs can use it.")
    if not spec.files.has_work_directory:
        return
    expected = "Only batch jobs can have uploads and artifacts. Use an image, a config file or a volume."
    for field in ("uploads", "artifacts", "inputs"):
        _require(is_batch or not getattr(spec.files, field), f"files.{field}", f"{field} for a service", expected)
    _require(not spec.reuse, "reuse", True, "Tasks with uploads or artifacts cannot share a container.")
    if spec.script is not None and spec.user is None and not spec.script.has_text:
        expected = "A task with uploads or artifacts starts in its own work directory. Use `cd` in the command."
        _require(not spec.script.directory, "script.directory", spec.script.directory, expected)


def _check_script_components(spec: JobSpec) -> None:
    if spec.script is not None and spec.script.components:
        _require(spec.array is None, "array", "with components", "A heterogeneous job cannot be an array.")
        check_components(spec.script.components, spec.gang.nodes if spec.gang else 1)


def _check_sizing(spec: JobSpec) -> None:
    if spec.sizing is not None:
        _require(spec.is_batch_script, "sizing", "given", "This field applies only to jobs with a batch script.")
        sizing.check(spec.sizing, is_exclusive=spec.queueing.exclusive)


def _check_retry_memory(spec: JobSpec) -> None:
    if size_bytes := spec.retry_memory_bytes:
        _require(0 < size_bytes <= AMOUNT_MAX, "retry_memory_bytes", size_bytes, "Use a positive size, such as 8G.")
        is_batch = spec.kind is JobKind.BATCH and spec.service is None
        expected = "It applies only to batch jobs and arrays whose tasks each use a part of one node."
        is_valid = is_batch and spec.gang is None and not spec.queueing.exclusive
        _require(is_valid, "retry_memory_bytes", size_bytes, expected)


def _check_max_failures(spec: JobSpec) -> None:
    if spec.max_failures:
        expected = f"Use a number from 1 to {MAX_TASKS_PER_JOB:,}, with --array, --each-row or --each-line."
        is_valid = spec.array is not None and 0 < spec.max_failures <= MAX_TASKS_PER_JOB
        _require(is_valid, "max_failures", spec.max_failures, expected)


def _check_parts(spec: JobSpec) -> None:
    """Validate the option groups of a spec, such as limits and networking, that differ from their defaults.

    Skipping the others saves time, because most jobs leave most groups at their defaults.
    """
    defaults = _PLAIN
    if spec.limits != defaults.limits:
        limits.check(spec.limits)
        _check_quota(spec)
    if spec.networking != defaults.networking:
        networking.check(spec.networking)
        allowed = not spec.networking.sysctls or spec.network in (networking.BRIDGE, "none")
        _require(
            allowed,
            "networking.sysctls",
            f"with the network {spec.network}",
            "Sysctls require a private network namespace. Use the network mode bridge or none.",
        )
    if spec.retries or spec.files.has_work_directory:
        _check_batch_options(spec)
    if spec.files != defaults.files:
        files.check(spec.files)
        targets = [config.target for config in spec.files.configs]
        expected = "Config files cannot be added to the host's file system. Use an image other than 'host'."
        _require(not targets or spec.image != user.HOST_IMAGE, "files.configs", targets, expected)
    if spec.security != defaults.security:
        security.check(spec.security)
        groups_allowed = not spec.security.groups or (spec.user is None and not spec.reuse)
        expected = "Groups cannot be added with `reuse`, or for a host user, whose groups come from the host."
        _require(groups_allowed, "security.groups", list(spec.security.groups), expected)
    if spec.life != defaults.life:
        life.check(spec.life)
        _check_life(spec)
    if spec.notify != defaults.notify:
        notify.check(spec.notify)
    if spec.queueing != defaults.queueing:
        queueing.check(spec.queueing)
    _check_script_components(spec)
    _check_sizing(spec)
    _check_retry_memory(spec)
    _check_max_failures(spec)
    _check_gpu_need(spec)
    if spec.placement != defaults.placement:
        placement.check(spec.placement)
    if spec.reuse:
        _check_reuse(spec)
    _check_exclusive_cores(spec)
    is_network_valid = spec.network != networking.SHARED or spec.gang is not None
    _require(
        is_network_valid, "network", spec.network, "Only the tasks of a gang can share a network. Use bridge or none."
    )
    if spec.gang is not None:
        _check_gang(spec)


def _check_gpu_need(spec: JobSpec) -> None:
    need = spec.gpu
    if need == NO_NEED:
        return
    is_size = not need.memory_bytes or MEMORY_BYTES_MIN <= need.memory_bytes <= AMOUNT_MAX
    _require(is_size, "gpu.memory_bytes", need.memory_bytes, "Use a size with a unit, such as 10G.")
    _require(0 <= need.milli <= 1000, "gpu.milli", need.milli, "A part is at most one GPU, which is 1000 thousandths.")
    expected = "Give the size of a part either as memory or in thousandths."
    _require(bool(need.memory_bytes) != bool(need.milli), "gpu", "without exactly one size", expected)
    _require(not need.type or _LABEL.fullmatch(need.type), "gpu.type", need.type, "Use a GPU type, such as a100.")
    members = spec.gang or gang.Gang()
    expected = "Request the GPUs for each node, or select them by their type."
    has_own_gpus = members.gpus or (members.per_task is not None and members.per_task.extra.get(GPU))
    _require(not has_own_gpus, "gpu", "with GPUs that are counted per task or for the whole gang", expected)
    _require(not members.components, "gpu", "with a heterogeneous gang", "Select whole GPUs by their type.")
    if spec.has_gpu_part:
        expected = "No other job could share the GPU. Request a whole GPU, or share the node."
        _require(not spec.queueing.exclusive, "gpu", "a part on an exclusive node", expected)
    else:
        expected = "Request either whole GPUs or a part of one."
        _require(not (need.milli or need.type), "gpu", "a part beside whole GPUs", expected)


def _check_gang(spec: JobSpec) -> None:
    assert spec.gang is not None
    gang.check(spec.gang, spec.request)
    _require(
        spec.array is None or not spec.gang.components,
        "gang",
        "with array",
        "A heterogeneous gang cannot be an array.",
    )
    _require(not spec.reuse, "gang", "with reuse", "The members of a gang cannot reuse containers.")
    _require(
        spec.on_lost is not OnLost.SINGLE,
        "gang",
        "with on_lost single",
        "A gang is requeued or fails as a whole. Use requeue or fail.",
    )
    _require(
        not spec.placement.has_hard_rules and not spec.placement.prefer_spread,
        "placement",
        "with a gang",
        "A gang already runs on distinct nodes, and supports only labels, prefer_near and prefer_apart.",
    )
    has_aftercorr = spec.queueing.corresponding is not None
    _require(
        not has_aftercorr or spec.has_layouts,
        "gang",
        "with aftercorr",
        "A gang starts as a whole, so it cannot have a per-task dependency.",
    )
    _require(spec.kind is JobKind.BATCH, "gang", f"kind {spec.kind.value}", "A gang must be a batch job.")


def _check_resources(spec: JobSpec) -> None:
    request = spec.request if spec.gpu == NO_NEED else without_internal(spec.request)  # The home derives these again.
    _require(
        1 <= request.cpu_milli <= AMOUNT_MAX, "cpu", request.cpu_milli, "Request at least 1m (a thousandth of a core)."
    )
    _require(
        MEMORY_BYTES_MIN <= request.memory_bytes <= AMOUNT_MAX, "memory", request.memory_bytes, "Request at least 1M."
    )
    _require(len(request.extra) <= 8, "extra", len(request.extra), "A job can request at most 8 extra resources.")
    _require(
        request.extra == tuple(sorted(dict(request.extra).items())),
        "extra",
        request.extra,
        "List the resources in sorted order, each only once.",
    )
    for name, count in request.extra:
        _require(
            _LABEL.fullmatch(name) and name not in ("cpu", "memory"),
            "extra",
            name,
            "Use the name of a custom resource, such as gpu.",
        )
        _require(0 < count <= AMOUNT_MAX, f"extra {name}", count, "The count must be at least 1.")
    for dimension, amount in spec.limit.items():
        low = request.get(dimension)
        _require(
            amount == 0 or low <= amount <= AMOUNT_MAX,
            f"limit of {dimension}",
            amount,
            f"The limit must be 0 or at least the request, which is {low}.",
        )


def _check_quota(spec: JobSpec) -> None:
    period_us = spec.limits.cpu_period_us
    limit_milli = spec.limit.cpu_milli
    minimum = limits.cpu_limit_milli_min(period_us)
    expected = (
        f"Use 0, or at least {minimum} with a period of {period_us} microseconds. The kernel rejects quotas below 1 ms."
    )
    _require(
        limit_milli == 0 or limit_milli >= minimum or minimum == limits.CPU_LIMIT_MILLI_MIN,
        "limit.cpu_milli",
        limit_milli,
        expected,
    )


def _check_life(spec: JobSpec) -> None:
    health = spec.life.health
    reachable = health is None or not health.connects or spec.network != "none"
    _require(
        reachable,
        "life.health",
        "tcp or http without a network",
        "TCP and HTTP checks require a network. Use a command check, or the bridge network.",
    )
    is_port_check = spec.service is not None and spec.service.port_check
    single_check = health is None or spec.life.image_health is None or is_port_check
    _require(
        single_check,
        "life.health",
        "with overrides for the image's check",
        "Either define a complete health check or override the image's check, not both.",
    )
    expected = "This option cannot be used with `reuse`"
    _require(not (spec.life.stdin_open and spec.shares_containers), "life.stdin_open", True, f"{expected}.")
    allowed = not spec.life.terminal or not (spec.shares_containers or spec.user is not None)
    _require(allowed, "life.terminal", True, f"{expected}, or for a job that runs as a host user.")
    expected = (
        "This option cannot be used with `init`, `reuse`, a batch script or a gang, because an init process is PID 1 "
        "in those cases."
    )
    _require(not (spec.life.systemd and spec.has_init), "life.systemd", True, expected)
    warn_s = spec.life.warn_s
    limit_s = spec.time_limit_s
    # As in Slurm, a script is signaled immediately if its time limit is shorter than `warn_s`, and never if it has no
    # limit.
    in_time = not warn_s or spec.script is not None or (limit_s is not None and warn_s < limit_s)
    _require(in_time, "life.warn_s", warn_s, "The job must have a time limit that is longer than this warning time.")


def _check_exclusive_cores(spec: JobSpec) -> None:
    count = spec.limits.exclusive_cores
    cpu_milli = spec.request.cpu_milli
    _require(
        spec.request.get(EXCLUSIVE_CORES) == count,
        "extra",
        spec.request.extra,
        f"The count of {EXCLUSIVE_CORES} must equal limits.exclusive_cores.",
    )
    _require(
        cpu_milli >= 1000 * count,
        "cpu",
        cpu_milli,
        f"Request at least one core for each exclusive core, {count} in total.",
    )


def _check_env(env: Iterable[tuple[str, str]]) -> None:
    for name, value in env:
        if not VARIABLE.fullmatch(name):
            raise InvalidSpec("env", name, VARIABLE_EXPECTED)
        if "\0" in value:
            raise InvalidSpec("env", f"{name}={value}", "The value must not contain NUL bytes.")


def _check_array(array: ArrayRange) -> None:
    text = f"{array.first}-{array.last}:{array.step}%{array.throttle}"
    _require(array.step >= 1, "array", text, "The step must be at least 1.")
    _require(0 <= array.first <= array.last, "array", text, "Use FIRST-LAST with 0 <= FIRST <= LAST.")
    _require(len(array) <= MAX_TASKS_PER_JOB, "array", text, f"An array can have at most {MAX_TASKS_PER_JOB} tasks.")
    _require(array.last < 1 << 31, "array", text, "The indices must be below 2147483648.")
    _require(array.throttle >= 0, "array", text, "The limit after % must be at least 1. Omit it for no limit.")
    if array.listed:
        first_listed, _ = array.listed[0]
        _, last_listed = array.listed[-1]
        spans_array = array.step == 1 and (first_listed, last_listed) == (array.first, array.last)
        _require(
            spans_array and union_ranges(array.listed) == array.listed,
            "array",
            text,
            "The listed indices must be in ascending order, from FIRST to LAST.",
        )


def _check_numbers(spec: JobSpec) -> None:
    _require(abs(spec.priority) <= 1_000_000, "priority", spec.priority, "Use a number from -1000000 to 1000000.")
    _require(1 <= spec.attempts_max <= 1000, "attempts_max", spec.attempts_max, "Use a number from 1 to 1000.")
    _require(1 <= spec.pids_max <= 1 << 22, "pids_max", spec.pids_max, "Use a number from 1 to 4194304.")
    _require(0 <= spec.stop_grace_s <= 3600, "stop_grace_s", spec.stop_grace_s, "Use 0 to 3600 seconds.")
    if spec.time_limit_s is not None:
        valid = math.isfinite(spec.time_limit_s) and spec.time_limit_s > 0
        _require(valid, "time_limit_s", spec.time_limit_s, "Use a positive number of seconds.")


def _check_constraints(constraints: tuple[Constraint, ...]) -> None:
    _require(len(constraints) <= 32, "constraints", len(constraints), "A job can have at most 32 constraints.")
    alternative_count = max((len(constraint.alternatives) for constraint in constraints), default=0)
    _require(
        alternative_count <= 32, "constraints", alternative_count, "A constraint can have at most 32 alternatives."
    )
    for constraint in (alternative for listed in constraints for alternative in listed.alternatives):
        _require(_LABEL.fullmatch(constraint.label), "constraint", constraint.label, "Use the name of a node label.")
        if constraint.operator in (Operator.IN, Operator.NOT_IN):
            _require(
                constraint.values, f"constraint on {constraint.label}", constraint.values, "Give at least one value."
            )
