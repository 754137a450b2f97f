"""Validates a job's spec, with the same result for submission, dry runs and admission.

Raises InvalidSpec, naming the field, its value and what would be right. Whether it fits anywhere is no question here:
more memory than any node has is accepted, waits, and is explained.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from scheduler.model.job import MAX_TASKS_PER_JOB, ArrayRange, Constraint, JobKind, JobSpec, OnLost, Operator
from scheduler.model.ranges import joined
from scheduler.model.resources import EXCLUSIVE_CORES, Resources
from scheduler.model.spec import (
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
    user,
)
from scheduler.model.spec.part import VARIABLE, VARIABLE_EXPECTED
from scheduler.model.spec.part import require as _require

MEMORY_BYTES_MIN = 1 << 20
SPEC_BYTES_MAX = 65_536
"""The most bytes of an encoded spec, which is sent with every admission. A message between nodes holds many."""
AMOUNT_MAX = 1 << 60
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
NAME_EXPECTED = "1 to 63 letters, digits, '.', '_' or '-', starting with a letter or digit"
_PLAIN = JobSpec(name="plain", argv=("true",), request=Resources(1, MEMORY_BYTES_MIN))
_LABEL = re.compile(r"[A-Za-z0-9][A-Za-z0-9._/-]{0,62}")


def validate(spec: JobSpec, known: JobSpec | None = None) -> int:
    """Return the spec's encoded size, or raise InvalidSpec if it can't be taken.

    `known`: one that can. If the spec differs from it only in name, command and environment, as most in a list of jobs
    do, only these are checked.
    """
    _require(_NAME.fullmatch(spec.name), "name", spec.name, NAME_EXPECTED)
    _check_command(spec)
    _require(not any("\0" in each for each in spec.argv), "argv", spec.argv, "no NUL bytes")
    other = known is None or replace(known, name=spec.name, argv=spec.argv, env=spec.env) != spec
    if other:
        _check_resources(spec.request, spec.limit)
    _check_env(spec.env)
    if other:
        if spec.array is not None:
            _check_array(spec.array)
        _check_numbers(spec)
        _check_constraints(spec.constraints)
        _check_parts(spec)
    plain = spec if spec.script is None else replace(spec, script=replace(spec.script, text=""))
    size = len(msgspec.msgpack.encode(plain))
    _require(size <= SPEC_BYTES_MAX, "spec", f"{size} bytes", f"at most {SPEC_BYTES_MAX} bytes in all")
    return size + (len(spec.script.text) if spec.script is not None else 0)


def _check_command(spec: JobSpec) -> None:
    written = spec.script is not None and bool(spec.script.text)
    named = spec.argv[0] if spec.argv else written or (spec.image if spec.image != user.HOST_IMAGE else "")
    _require(named, "argv", spec.argv, "name a command to run, or an image that has one")
    _require(not (written and spec.argv), "argv", spec.argv, "none beside a script; its arguments are script.arguments")
    alone = bool(spec.image) and not (spec.argv or written)
    _require(alone or not spec.arguments, "arguments", spec.arguments, "an image, and no command: they go to its own")
    _require(not any("\0" in each for each in spec.arguments), "arguments", spec.arguments, "no NUL bytes")
    if spec.script is not None:
        script.check(spec.script)
        own = spec.user is not None or not spec.script.has_files
        expected = "nothing: files are written for users of the nodes, who submit there without a token"
        _require(own, "script.stdout", spec.script.stdout or spec.script.stdin or spec.script.stderr, expected)
    if spec.user is not None:
        user.check(spec.user)
    expected = "another image: this one is for the nodes' own users, who submit there without a token, and not as root"
    _require(spec.image != user.HOST_IMAGE or spec.user is not None, "image", spec.image, expected)
    expected = "another network: the nodes' own is for jobs of their own users"
    _require(spec.network != networking.HOST_NETWORK or spec.user is not None, "network", spec.network, expected)


def _check_reuse(spec: JobSpec) -> None:
    expected = "an array with the network `none`: only its tasks can follow each other in one container"
    value = f"of {'no array' if spec.array is None else f'an array with the network {spec.network}'}"
    _require(spec.array is not None and spec.network == "none", "reuse", value, expected)


def _check_parts(spec: JobSpec) -> None:
    """Parts at their defaults are not checked, which are most parts of most jobs."""
    plain = _PLAIN
    if spec.limits != plain.limits:
        limits.check(spec.limits)
        _check_quota(spec)
    if spec.networking != plain.networking:
        networking.check(spec.networking)
        own = not spec.networking.sysctls or spec.network in (networking.BRIDGE, "none")
        _require(own, "networking.sysctls", f"with the network {spec.network}", "a network of its own: bridge or none")
    if spec.files != plain.files:
        files.check(spec.files)
        shown = [each.target for each in spec.files.configs]
        expected = "none: a node's own files, `image` host, stay as they are"
        _require(not shown or spec.image != user.HOST_IMAGE, "files.configs", shown, expected)
    if spec.security != plain.security:
        security.check(spec.security)
        of_image = not spec.security.groups or (spec.user is None and not spec.reuse)
        expected = "none with `reuse`, nor for a user of the hosts, who is in the groups that he has there"
        _require(of_image, "security.groups", list(spec.security.groups), expected)
    if spec.life != plain.life:
        life.check(spec.life)
        _check_life(spec)
    if spec.notify != plain.notify:
        notify.check(spec.notify)
    if spec.queueing != plain.queueing:
        queueing.check(spec.queueing)
    if spec.placement != plain.placement:
        placement.check(spec.placement)
    if spec.reuse:
        _check_reuse(spec)
    _check_exclusive_cores(spec)
    shared = spec.network != networking.SHARED or spec.gang is not None
    _require(shared, "network", spec.network, "bridge or none: only a gang's tasks on one node can share a network")
    if spec.gang is not None:
        gang.check(spec.gang)
        _require(spec.array is None, "gang", "with array", "a job is an array or a gang, not both")
        _require(spec.on_lost is not OnLost.SINGLE, "gang", "with on_lost single", "a gang is requeued whole, or fails")
        _require(
            not spec.placement.hard and not spec.placement.prefer_spread,
            "placement",
            "of a gang",
            "labels, prefer_near and prefer_apart: a gang's nodes are different ones anyway",
        )
        one_by_one = spec.queueing.corresponding is not None
        _require(not one_by_one, "gang", "with aftercorr", "a gang starts whole, not task by task")
        _require(
            spec.kind is JobKind.BATCH, "gang", f"kind {spec.kind.value}", "a gang is of kind batch: it has an end"
        )


def _check_resources(request: Resources, limit: Resources) -> None:
    _require(1 <= request.cpu_milli <= AMOUNT_MAX, "cpu", request.cpu_milli, "ask for at least 1m (a thousandth)")
    _require(
        MEMORY_BYTES_MIN <= request.memory_bytes <= AMOUNT_MAX, "memory", request.memory_bytes, "ask for at least 1M"
    )
    _require(len(request.extra) <= 8, "extra", len(request.extra), "at most 8 extra resources")
    _require(request.extra == tuple(sorted(dict(request.extra).items())), "extra", request.extra, "sorted, each once")
    for name, count in request.extra:
        _require(_LABEL.fullmatch(name) and name not in ("cpu", "memory"), "extra", name, "a resource's name")
        _require(0 < count <= AMOUNT_MAX, f"extra {name}", count, "a count from 1")
    for dimension, amount in limit.items():
        low = request.get(dimension)
        _require(amount == 0 or low <= amount <= AMOUNT_MAX, f"limit of {dimension}", amount, f"0, or at least {low}")


def _check_quota(spec: JobSpec) -> None:
    period_us, asked = spec.limits.cpu_period_us, spec.limit.cpu_milli
    least = limits.cpu_limit_milli_min(period_us)
    expected = f"0, or at least {least} with a period of {period_us} us: the kernel takes no quota below 1 ms"
    _require(asked == 0 or asked >= least or least == limits.CPU_LIMIT_MILLI_MIN, "limit.cpu_milli", asked, expected)


def _check_life(spec: JobSpec) -> None:
    health = spec.life.health
    reached = health is None or not health.connects or spec.network != "none"
    _require(reached, "life.health", "tcp or http without a network", "a command, or the network bridge")
    one = health is None or spec.life.image_health is None or (spec.service is not None and spec.service.port_check)
    _require(one, "life.health", "beside changes of the image's check", "its own check as a whole, or those alone")
    for name in ("terminal", "stdin_open"):
        alone = not getattr(spec.life, name) or not (spec.shares_containers or spec.user is not None)
        _require(alone, f"life.{name}", True, "false with `reuse`, and for a job that runs as a user of the hosts")
    expected = "false with `init`, `reuse`, a batch script or tasks that run together: there an init is process 1"
    _require(not (spec.life.systemd and spec.has_init), "life.systemd", True, expected)
    warn_s, limit_s = spec.life.warn_s, spec.time_limit_s
    # As in Slurm, a script's warning comes at once where its limit is shorter, and never where it has none.
    in_time = not warn_s or spec.script is not None or (limit_s is not None and warn_s < limit_s)
    _require(in_time, "life.warn_s", warn_s, "less than the job's own time_limit_s")


def _check_exclusive_cores(spec: JobSpec) -> None:
    count, cpu_milli = spec.limits.exclusive_cores, spec.request.cpu_milli
    _require(spec.request.get(EXCLUSIVE_CORES) == count, "extra", spec.request.extra, f"{EXCLUSIVE_CORES} as in limits")
    _require(cpu_milli >= 1000 * count, "cpu", cpu_milli, f"ask for at least {count} cores to own {count}")


def _check_env(env: Iterable[tuple[str, str]]) -> None:
    for name, value in env:
        _require(VARIABLE.fullmatch(name), "env", name, VARIABLE_EXPECTED)
        _require("\0" not in value, "env", f"{name}={value}", "a value without NUL bytes")


def _check_array(array: ArrayRange) -> None:
    text = f"{array.first}-{array.last}:{array.step}%{array.throttle}"
    _require(array.step >= 1, "array", text, "a step of at least 1")
    _require(0 <= array.first <= array.last, "array", text, "FIRST-LAST with 0 <= FIRST <= LAST")
    _require(len(array) <= MAX_TASKS_PER_JOB, "array", text, f"at most {MAX_TASKS_PER_JOB} tasks")
    _require(array.last < 1 << 31, "array", text, "indices below 2147483648")
    _require(array.throttle >= 0, "array", text, "a throttle of at least 1, or none")
    if array.listed:
        whole = array.step == 1 and (array.listed[0][0], array.listed[-1][1]) == (array.first, array.last)
        _require(whole and joined(array.listed) == array.listed, "array", text, "its list in order, from FIRST to LAST")


def _check_numbers(spec: JobSpec) -> None:
    _require(abs(spec.priority) <= 1_000_000, "priority", spec.priority, "from -1000000 to 1000000")
    _require(1 <= spec.attempts_max <= 1000, "attempts_max", spec.attempts_max, "from 1 to 1000")
    _require(1 <= spec.pids_max <= 1 << 22, "pids_max", spec.pids_max, "from 1 to 4194304")
    _require(0 <= spec.stop_grace_s <= 3600, "stop_grace_s", spec.stop_grace_s, "from 0 to 3600 seconds")
    if spec.time_limit_s is not None:
        good = math.isfinite(spec.time_limit_s) and spec.time_limit_s > 0
        _require(good, "time_limit_s", spec.time_limit_s, "a positive number of seconds")


def _check_constraints(constraints: tuple[Constraint, ...]) -> None:
    _require(len(constraints) <= 32, "constraints", len(constraints), "at most 32")
    most = max((len(each.alternatives) for each in constraints), default=0)
    _require(most <= 32, "constraints", most, "at most 32 alternatives")
    for each in (one for listed in constraints for one in listed.alternatives):
        _require(_LABEL.fullmatch(each.label), "constraint", each.label, "a label's name")
        if each.operator in (Operator.IN, Operator.NOT_IN):
            _require(each.values, f"constraint on {each.label}", each.values, "at least one value")
