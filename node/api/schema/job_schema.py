"""Parse the JSON body of a submission into a `JobSpec`.

This module checks the structure: field names, types, and the array and constraint syntax. Every error names the field,
the value and the valid values. The scheduler checks amounts and limits when it accepts the job, and raises InvalidSpec.
"""

import re
from collections import Counter
from collections.abc import Callable
from typing import Any

import msgspec
import msgspec.inspect
from msgspec.structs import replace

from node.api.schema.syntax import parse_array, parse_constraints
from node.base.errors import InvalidValue
from node.base.plain_text import is_text
from node.images.errors import ImageError
from node.images.reference import check_reference
from scheduler.migrations.specs import marked_as_current
from scheduler.model.formatting import format_size
from scheduler.model.job import ArrayRange, JobParts, JobSpec
from scheduler.model.request_variables import without_derived_variables
from scheduler.model.resources import Resources
from scheduler.model.spec.deploy import Deploy
from scheduler.model.spec.gang import ONE_GPU, Gang, GangAmount
from scheduler.model.spec.part import VARIABLE
from scheduler.placement.requirements import with_exclusive_cores
from scheduler.text_encoding import translate_type_names

JOBS_PER_REQUEST_MAX = 1_000

AUTO_NETWORK = "auto"
"""Lets the job's home node choose the network mode (node/api/jobs/job_routes.py)."""
NETWORKS = ("bridge", "shared", "host", "none", AUTO_NETWORK)

_BODY_FIELDS = {
    "cpu": "cpu_milli",
    "memory": "memory_bytes",
    "limit of cpu": "limit.cpu_milli",
    "limit of memory": "limit.memory_bytes",
    "constraint": "constraints",
}


class LimitBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The limits that the cgroup enforces. A value of 0 makes the limit equal to the request."""

    cpu_milli: int = 0
    memory_bytes: int = 0


class JobBody(JobParts, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The body of POST /v1/jobs. Arrays and constraints use the same text syntax as the command line."""

    argv: tuple[str, ...] = ()
    name: str = "job"
    cpu_milli: int = 1_000
    memory_bytes: int = 256 << 20
    extra: dict[str, int] = msgspec.field(default_factory=dict)
    env: dict[str, str] = msgspec.field(default_factory=dict)
    array: str | None = None
    constraints: tuple[str, ...] = ()
    limit: LimitBody = LimitBody()
    arguments: tuple[str, ...] = ()

    @property
    def is_service(self) -> bool:
        """Whether this is the body of a service, which extends a job's body with the number of replicas."""
        return "replicas" in self.__struct_fields__


_NO_SERVICE_OPTIONS = Deploy()
_decode_any = msgspec.json.Decoder(object).decode
_decode_one = msgspec.json.Decoder(JobBody).decode
_decode_many = msgspec.json.Decoder(list[JobBody]).decode


def read_submission(body: bytes) -> JobSpec | list[JobSpec]:
    """Parse a request body into a job or a list of jobs. Raises InvalidValue."""
    # JSON can encode NUL or a lone surrogate only with a Unicode escape.
    escaped = b"\\u" in body
    if not body.lstrip().startswith(b"["):
        return job_spec(decode(_decode_one, body), "", escaped)
    jobs = decode(_decode_many, body)
    if not 1 <= len(jobs) <= JOBS_PER_REQUEST_MAX:
        raise InvalidValue("body", f"{len(jobs)} jobs", f"Submit 1 to {JOBS_PER_REQUEST_MAX:,} jobs per request.")
    return [job_spec(job, f"[{index}].", escaped) for index, job in enumerate(jobs)]


def decode(decoder: Callable[[bytes], Any], body: bytes, kind: type[msgspec.Struct] = JobBody) -> Any:
    """Decode JSON with `decoder`. Raises InvalidValue with the path of the invalid field."""
    try:
        return decoder(body)
    except msgspec.ValidationError as error:
        raise _to_invalid_value(str(error), decode_plain(body), kind) from None
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise _invalid_json_error(body, error) from None


def decode_plain(body: bytes) -> object:
    """Decode JSON without a schema. Raises InvalidValue."""
    try:
        return _decode_any(body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise _invalid_json_error(body, error) from None


def _invalid_json_error(body: bytes, error: Exception) -> InvalidValue:
    return InvalidValue("body", body[:60].decode("utf-8", "replace"), f"The body must be valid JSON ({error}).")


def job_spec(job: JobBody, prefix: str, escaped: bool = True) -> JobSpec:
    """Convert a decoded body to a `JobSpec`. `prefix` is prepended to field names in errors.

    Strings are checked for invalid characters only if `escaped` is true, meaning that the JSON contained Unicode
    escapes.
    """
    try:
        _check(job)
        if escaped:
            _check_all_texts(job)
        spec = JobSpec(
            name=job.name,
            argv=job.argv,
            request=with_exclusive_cores(
                Resources(job.cpu_milli, job.memory_bytes, with_base_resources(job.extra)), job.limits
            ),
            limit=Resources(job.limit.cpu_milli, job.limit.memory_bytes),
            env=tuple(sorted(job.env.items())),
            array=_array_of(job),
            constraints=tuple(constraint for text in job.constraints for constraint in parse_constraints(text)),
            arguments=job.arguments,
            **{name: getattr(job, name) for name in JobParts.__struct_fields__},
        )
        if job.gang is not None:
            spec = replace(spec, gang=_with_implied_amounts(job.gang, job))
        return marked_as_current(without_derived_variables(spec), job.is_service)
    except InvalidValue as error:
        if not prefix:
            raise
        raise error.for_field(prefix + error.field) from None


def _array_of(job: JobBody) -> ArrayRange | None:
    """Return a job's array. With a table, it has all rows by default, and `%N` alone limits the running tasks."""
    if job.rows is not None and (job.array or "%").startswith("%"):
        return parse_array(f"1-{len(job.rows.values) or 1}{job.array or ''}")
    return parse_array(job.array) if job.array is not None else None


def _with_implied_amounts(gang: Gang, job: JobBody) -> Gang:
    """Complete a gang's amounts. A total of GPUs, and the steps of a script, need one container per node."""
    per_task = gang.per_task
    is_script = job.script is not None and job.script.has_text
    if per_task is None and (gang.gpus or (gang.tasks and is_script)):
        per_task = GangAmount(cpu_milli=job.cpu_milli, memory_bytes=job.memory_bytes, extra=job.extra)
    if per_task is not None:
        per_task = replace(per_task, extra=dict(with_base_resources(per_task.extra)))
    per_gpu = replace(gang.per_gpu, extra=ONE_GPU.extra | dict(with_base_resources(gang.per_gpu.extra)))
    return replace(gang, per_task=per_task, per_gpu=per_gpu)


def with_base_resources(extra: dict[str, int]) -> tuple[tuple[str, int], ...]:
    """Return the sorted custom resources, with typed counts added to their base resource.

    For example, two of `gpu/a100` (or `gpu:a100`) also count as two of `gpu`.
    """
    if not extra:
        return ()
    counts = {name.replace(":", "/"): count for name, count in extra.items()}
    typed_totals: Counter[str] = Counter()
    for name, count in counts.items():
        if "/" in name:
            base_name, _, _ = name.partition("/")
            typed_totals[base_name] += count
    for base_name, total in typed_totals.items():
        if total > 0:
            counts[base_name] = max(total, counts.get(base_name, 0))
    return tuple(sorted(counts.items()))


def body_field(spec_field: str) -> str:
    """Convert a spec field name from a scheduler error to its name in the request body, preserving any list index
    prefix.
    """
    if not spec_field.startswith("["):
        return _BODY_FIELDS.get(spec_field, spec_field)
    index_prefix, separator, field = spec_field.rpartition("].")
    return index_prefix + separator + _BODY_FIELDS.get(field, field)


def _check(job: JobBody) -> None:
    if job.deploy != _NO_SERVICE_OPTIONS and not job.is_service:
        raise InvalidValue("deploy", "given", "Only a service has these options. Use PUT /v1/services/NAME.")
    if job.image:
        try:
            check_reference(job.image)
        except ImageError as error:
            raise InvalidValue(
                "image", job.image, f"Use NAME[:TAG], a digest or a stack ({str(error).rstrip('.')})."
            ) from None
    memory_bytes = max(job.memory_bytes, job.limit.memory_bytes)
    has_other_memory = job.queueing.exclusive or (job.rows is not None and job.rows.resources.memory)
    if 0 < job.retry_memory_bytes <= memory_bytes and not has_other_memory:
        expected = f"Use more than the memory of the first attempt, which is {format_size(memory_bytes)}."
        raise InvalidValue("retry_memory_bytes", format_size(job.retry_memory_bytes), expected)
    if 0 < (job.time_limit_s or 0) <= job.files.checkpoint_interval_s:
        expected = "Use a shorter time than the time limit, or use --resume instead."
        raise InvalidValue("files.checkpoint_interval_s", job.files.checkpoint_interval_s, expected)
    if job.network not in NETWORKS:
        raise InvalidValue("network", job.network, f"Use one of {', '.join(NETWORKS)}.")
    for name in job.env:
        if VARIABLE.fullmatch(name) is None:
            raise InvalidValue("env", name, "A variable name must have 1 to 255 characters and must not contain =.")


def _check_all_texts(job: JobBody) -> None:
    for field, value in msgspec.to_builtins(job).items():
        _check_texts(field, value)


def _check_texts(field: str, value: object) -> None:
    """Reject NUL and lone surrogates, which JSON allows but arguments, paths and names cannot contain."""
    if isinstance(value, str):
        if not is_text(value):
            raise InvalidValue(field, value, "Strings must not contain NUL characters or lone surrogates.")
    elif isinstance(value, dict):
        for key, child in value.items():
            _check_texts(field, key)
            _check_texts(field if field == "env" else f"{field}.{key}", child)
    elif isinstance(value, list | tuple):
        for child in value:
            _check_texts(field, child)


_PATH = re.compile(r"^(.*?)(?: - at `(?:key in )?\$(.*)`)?$", re.DOTALL)
_UNKNOWN = re.compile(r"Object contains unknown field `(.*)`", re.DOTALL)
_MISSING = re.compile(r"Object missing required field `(.*)`")


def _to_invalid_value(message: str, body: object, kind: type[msgspec.Struct] = JobBody) -> InvalidValue:
    """Convert a msgspec validation message into an `InvalidValue`."""
    match = _PATH.match(message)
    assert match is not None
    text = match[1]
    path = (match[2] or "").removeprefix(".")
    if unknown := _UNKNOWN.match(text):
        field = unknown[1]
        valid_fields = ", ".join(_fields_at(path, kind))
        field_path = _join_path(_with_keys(body, path, field), field)
        expected = f"There is no such field. Valid fields: {valid_fields}."
        return InvalidValue(field_path, _value_at(body, field_path), expected)
    if missing := _MISSING.match(text):
        return InvalidValue(_join_path(path, missing[1]), None, "This field is required.")
    return InvalidValue(
        path or "body", _value_at(body, path), f"{text[:1].upper()}{translate_type_names(text)[1:].rstrip('.')}."
    )


def _with_keys(body: object, path: str, field: str) -> str:
    """Replace `[...]`, with which msgspec refers to an item of a mapping, by the first key whose item has the field."""
    before, marker, after = path.partition("[...]")
    items = _value_at(body, before) if marker else None
    if isinstance(items, dict):
        for key, item in items.items():
            holder = _value_at(item, after)
            if isinstance(holder, dict) and field in holder:
                return f"{before}.{key}{after}"
    return path


def _fields_at(path: str, body: type[msgspec.Struct]) -> tuple[str, ...]:
    """Return the valid field names at a path such as `[3].networking.ports[0]`."""
    kind: Any = msgspec.inspect.type_info(body)
    for step in re.findall(r"[^.\[\]]+", path.replace("[...]", "[0]")):
        if isinstance(kind, msgspec.inspect.DictType):
            kind = kind.value_type
        elif isinstance(kind, msgspec.inspect.StructType) and not step.isdigit():
            kind = next(field.type for field in kind.fields if field.encode_name == step)
        elif isinstance(kind, msgspec.inspect.ListType | msgspec.inspect.VarTupleType):
            kind = kind.item_type
        if isinstance(kind, msgspec.inspect.UnionType):
            kind = next(
                alternative for alternative in kind.types if not isinstance(alternative, msgspec.inspect.NoneType)
            )
    if not isinstance(kind, msgspec.inspect.StructType):
        return ()
    return tuple(field.encode_name for field in kind.fields)


def _join_path(path: str, field: str) -> str:
    return f"{path}.{field}" if path else field


def _value_at(body: object, path: str) -> Any:
    """Return the value at a path such as `[3].limit.cpu_milli`. In the path, `[...]` stands for any item of a mapping.

    The values of secrets and configs are hidden, because errors appear on screens and in logs.
    """
    value = body
    if "files.secrets" in path or "files.configs" in path:
        return "(not shown)"
    for step in re.findall(r"[^.\[\]]+", path):
        if isinstance(value, list) and step.isdigit() and int(step) < len(value):
            value = value[int(step)]
        elif isinstance(value, dict) and step in value:
            value = value[step]
        else:
            break
    return value
