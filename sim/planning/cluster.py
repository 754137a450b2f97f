"""Read and write cluster files, which describe the node types of a simulated cluster and their prices.

A cluster file is TOML:

    [[node]]
    name = "big"            # Nodes are named big-1, big-2, ...
    count = 40
    cpu = 64                # Cores, or millicores such as "250m".
    memory = "256G"         # Units are powers of 1024.
    gpus = 4
    model = "A100"          # Or several, as in models = {A100 = 3, T4 = 1}.
    gpu_memory = "80G"      # Of each GPU, or a table by model.
    slices = {"1g.10gb" = 7}
    price = 3.2             # Per node. A purchase price or an hourly price, in any currency.
    labels = {rack = "r1"}
    names = ["n1", "n2"]    # Explicit names for the first nodes.

This module also converts the nodes of a live cluster to this format. For batch traces, `Cluster.processors` treats the
cluster as a pool of cores.
"""

import json
import re
from collections import Counter
from collections.abc import Container, Iterable, Mapping
from dataclasses import replace
from fractions import Fraction
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple

import msgspec

from scheduler.model.config import PLACEMENT_POLICIES, SchedulerConfig
from scheduler.model.errors import InvalidSpec
from scheduler.model.gpu_packing import idle_gpus
from scheduler.model.gpus import without_internal
from scheduler.model.resources import MIB, Resources
from scheduler.settings.job_policy import NODE
from scheduler.text_encoding import describe_field_error, parse_toml
from sim.errors import BadTrace, BadValue
from sim.planning.live_snapshot import SNAPSHOT_BYTES_MAX, Live, parse_live
from sim.replay.job_shapes import GPU
from sim.replay.nodes import NodeSpec
from sim.replay.workload import SLICE
from sim.text_files import Findings, read_text
from sim.traces.batch import NO_RULES, SlurmRules

NODES_MAX = 1_000_000
USABLE_STATES = ("alive", "asleep", "starting")
TYPES_MAX = 1000
CORES_MAX = 4096
"""The largest plausible number of cores on one node."""
GPU_BYTES_MIN = 256 * MIB
NAME_HINT = "use up to 63 ASCII letters, digits, '.', '_' or '-', starting with a letter or digit"
_CPU = re.compile(r"(\d+(?:\.\d+)?)(m?)")
_SIZE = re.compile(r"(\d+(?:\.\d+)?) ?([KMGTP]?)i?B?", re.IGNORECASE)

GpuCount = Annotated[int, msgspec.Meta(ge=1, le=512)]
Labels = tuple[tuple[str, str], ...]
AUTO = "auto"
Ratio = Annotated[float, msgspec.Meta(ge=0.1, le=100)] | Literal["auto"]


class NodeType(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A group of identical nodes."""

    name: Annotated[str, msgspec.Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]{0,62}$")]
    cpu: int | float | str
    memory: int | str
    count: Annotated[int, msgspec.Meta(ge=0, le=NODES_MAX)] = 1
    gpus: Annotated[int, msgspec.Meta(ge=0, le=64)] = 0
    model: str = ""
    price: Annotated[float, msgspec.Meta(ge=0)] = 0.0
    labels: dict[str, str] = {}
    names: Annotated[tuple[str, ...], msgspec.Meta(max_length=NODES_MAX)] = ()
    speed: Annotated[float, msgspec.Meta(ge=0.01, le=100)] = 1.0
    """The factor by which batch jobs run faster on these nodes than in the trace."""
    models: dict[str, GpuCount] = {}
    """The number of GPUs of each model, if they differ."""
    slices: dict[str, GpuCount] = {}
    """The number of MIG slices of each profile. They do not count in `gpus`."""
    gpu_memory: int | str | dict[str, int | str] = 0

    def __post_init__(self) -> None:
        if self.models and (self.model or sum(self.models.values()) > self.gpus):
            raise ValueError("models: set gpus to the total number of whole GPUs, and omit model")
        if isinstance(self.gpu_memory, dict) and not set(map(str.lower, self.gpu_memory)) <= self.gpu_counts.keys():
            raise ValueError("gpu_memory: use one size, or the names in models as keys")
        if any(0 < size < GPU_BYTES_MIN for size in self.gpu_sizes.values()):
            raise ValueError("gpu_memory: the size is too small for a GPU. Add a unit, as in 80G")

    @property
    def gpu_counts(self) -> dict[str, int]:
        """The number of whole GPUs by model in lower case. "" stands for GPUs without a model."""
        counts = {model.lower(): count for model, count in self.models.items()}
        rest = self.gpus - sum(counts.values())
        return counts | {self.model.lower(): rest} if rest else counts

    @property
    def gpu_sizes(self) -> dict[str, int]:
        """The bytes of one GPU of each model in `gpu_counts`, or 0 if they are unknown."""
        given = (
            self.gpu_memory if isinstance(self.gpu_memory, dict) else dict.fromkeys(self.gpu_counts, self.gpu_memory)
        )
        sizes = {model.lower(): parse_size("gpu_memory", size) for model, size in given.items()}
        return dict.fromkeys(self.gpu_counts, 0) | sizes

    def with_gpus(self, types: Mapping[str, int], untyped: int, sliced: Container[str] = ()) -> NodeType:
        """Return the type with the given devices by GPU type, and further GPUs without one."""
        types = +Counter(types)
        slices = {name: count for name, count in types.items() if name in sliced or SLICE.fullmatch(name)}
        models = {name: count for name, count in types.items() if name not in slices}
        gpus = untyped + sum(models.values())
        model = next(iter(models)) if len(models) == 1 and not untyped else ""
        return msgspec.structs.replace(self, gpus=gpus, model=model, models={} if model else models, slices=slices)

    @property
    def cpu_milli(self) -> int:
        match = _CPU.fullmatch(str(self.cpu))
        if match is None:
            raise ValueError(f"cpu: {self.cpu!r} is not valid. Use a number of cores, such as 64, 1.5 or 250m.")
        number, milli_suffix = match.groups()
        return int(Fraction(number) * (1 if milli_suffix else 1000))

    @property
    def memory_bytes(self) -> int:
        return parse_size("memory", self.memory)

    def specs(self, count: int | None = None) -> list[NodeSpec]:
        """Return the specs of `count` nodes of this type. The default is the type's own count."""
        cpu_milli = self.cpu_milli
        memory_mib = self.memory_bytes // MIB
        number = self.count if count is None else count
        names = [*self.names[:number], *(f"{self.name}-{index}" for index in range(len(self.names) + 1, number + 1))]
        labels = tuple(self.labels.items())
        return [NodeSpec(name, cpu_milli, memory_mib, self.gpus, self.model, labels) for name in names]

    def with_count(self, count: int) -> NodeType:
        return msgspec.structs.replace(self, count=count)

    def overcommitted(self, config: SchedulerConfig) -> NodeType:
        """Return the type with the capacity that a node may commit at the configured ratios."""
        if config.cpu_ratio_permille == config.memory_ratio_permille == 1000:
            return self
        cpu_milli = self.cpu_milli * config.cpu_ratio_permille // 1000
        memory_bytes = self.memory_bytes * config.memory_ratio_permille // 1000
        return msgspec.structs.replace(self, cpu=f"{cpu_milli}m", memory=memory_bytes)


def parse_size(key: str, size: int | str) -> int:
    """Return the bytes in a size such as 256G. Raises ValueError."""
    match = _SIZE.fullmatch(str(size))
    if match is None:
        raise ValueError(f"{key}: {size!r} is not valid. Use a number of bytes or a size such as 256G.")
    number, unit = match.groups()
    return int(Fraction(number) * 1024 ** " KMGTP".index(unit.upper() or " "))


class Cluster(NamedTuple):
    """The node types of a simulated cluster, in file order."""

    types: tuple[NodeType, ...]

    @property
    def specs(self) -> list[NodeSpec]:
        return [spec for node_type in self.types for spec in node_type.specs()]

    @property
    def node_count(self) -> int:
        return sum(node_type.count for node_type in self.types)

    @property
    def processors(self) -> int:
        """The total number of whole cores."""
        return sum(node_type.cpu_milli // 1000 * node_type.count for node_type in self.types)

    @property
    def price(self) -> float:
        """The total price of all nodes."""
        return sum(node_type.price * node_type.count for node_type in self.types)

    def scaled(self, share: float) -> Cluster:
        """Return a cluster in which the count of each node type is multiplied by `share`."""
        return Cluster(tuple(node_type.with_count(round(node_type.count * share)) for node_type in self.types))


class SchedulerTable(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The table `[scheduler]` of a cluster file. None leaves a value unchanged."""

    policy: str | None = None
    queue_policy: str | None = None
    reservations_max: Annotated[int, msgspec.Meta(ge=1, le=1000)] | None = None
    overcommit_cpu: Ratio | None = None
    overcommit_memory: Ratio | None = None

    def applied_to(self, config: SchedulerConfig) -> SchedulerConfig:
        """Return the changed configuration. Raises InvalidSpec for an unknown policy."""
        if self.policy not in (None, *PLACEMENT_POLICIES):
            raise InvalidSpec("policy", self.policy, f"Use one of: {', '.join(PLACEMENT_POLICIES)}.")
        changes = {field: value for field, value in msgspec.structs.asdict(self).items() if value is not None}
        ratios = {resource: changes.pop(f"overcommit_{resource}", None) for resource in ("cpu", "memory")}
        return with_ratios(replace(config, **changes), ratios)


def with_ratios(config: SchedulerConfig, ratios: Mapping[str, float | str | None]) -> SchedulerConfig:
    """Return the configuration with an overcommit ratio, or AUTO, for "cpu" and "memory". None changes nothing."""
    fields: dict[str, Any] = {}
    for resource, ratio in ratios.items():
        if ratio is not None:
            fields[f"learn_{resource}"] = ratio == AUTO
            fields[f"{resource}_ratio_permille"] = 1000 if isinstance(ratio, str) else round(1000 * ratio)
    return replace(config, **fields)


def parse_scheduler_table(fields: Mapping[str, object]) -> SchedulerTable:
    """Convert the keys of a table `[scheduler]`. Raises ValueError if one is unknown, empty or invalid."""
    for key, value in fields.items():
        if key not in SchedulerTable.__struct_fields__ or value is None:
            raise ValueError(
                f"{key} is not valid. Set one of {', '.join(SchedulerTable.__struct_fields__)} to a value."
            )
    try:
        return msgspec.convert(fields, SchedulerTable)
    except msgspec.ValidationError as error:
        raise ValueError(": ".join(describe_field_error(error))) from None


class _File(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    node: Annotated[list[dict[str, object]], msgspec.Meta(min_length=1, max_length=TYPES_MAX)]
    slurm: SlurmRules = NO_RULES
    scheduler: SchedulerTable = SchedulerTable()


def read_cluster(path: str | Path, said: Findings | None = None) -> Cluster:
    """Read a cluster file or a snapshot of a live cluster (see `live_snapshot.py`).

    Warnings about implausible values are recorded in `said`, if it is given. Raises BadTrace with the name of the
    invalid field.
    """
    text = read_text(path, SNAPSHOT_BYTES_MAX)
    if text.lstrip().startswith("{"):
        return to_cluster(parse_live(text, path))
    cluster, _, _ = parse_cluster_file(text, path, said)
    return cluster


def parse_cluster_file(
    text: str, path: str | Path, findings: Findings | None
) -> tuple[Cluster, SlurmRules, SchedulerConfig]:
    """Return the nodes of a cluster file, and its tables `[slurm]` and `[scheduler]`. Raises BadTrace."""
    if not text.strip():
        raise BadTrace(str(path), "the file is empty; define each node type in a [[node]] table")
    types: list[NodeType] = []
    try:
        file = msgspec.convert(parse_toml(text), _File)
        config = file.scheduler.applied_to(SchedulerConfig())
        for entry in file.node:
            types.append(_node_type(entry, {node_type.name for node_type in types}))
    except msgspec.ValidationError as error:
        field, reason = describe_field_error(error)
        advice = "" if field.startswith("scheduler") else "; define each node type in a [[node]] table"
        raise BadTrace(str(path), f"{field}: {reason}{advice}") from None
    except (ValueError, InvalidSpec) as error:
        raise BadTrace(str(path), str(error)) from None
    if not 1 <= sum(node_type.count for node_type in types) <= NODES_MAX:
        raise BadTrace(str(path), f"count: the total number of nodes must be between 1 and {NODES_MAX}")
    if findings is not None:
        warn_about_node_sizes(types, findings)
    return Cluster(tuple(types)), file.slurm, config


def to_cluster(live: Live) -> Cluster:
    """Convert the live nodes of a snapshot to a cluster, grouping nodes with equal capacity and labels into one type.

    Raises BadValue if no node is alive.
    """
    kinds: dict[tuple[Resources, Labels], list[str]] = {}
    for node in live.nodes:
        if live.states.get(node.node) in USABLE_STATES and node.report is not None:
            kinds.setdefault((node.report.allocatable, _shared_labels(node.report.labels)), []).append(node.node)
    if not kinds:
        raise BadValue("snapshot", "a cluster without live nodes", "At least one node must be alive.")
    return Cluster(_node_types(kinds))


def _node_types(kinds: Mapping[tuple[Resources, Labels], list[str]]) -> tuple[NodeType, ...]:
    """Return a node type for each list of nodes that have the same allocatable resources and labels."""
    node_types = []
    for (allocatable, labels), names in kinds.items():
        size = f"{allocatable.cpu_milli}m", allocatable.memory_bytes // MIB * MIB
        node_type = NodeType(names[0], *size, count=len(names), labels=dict(labels), names=tuple(names))
        node_types.append(_with_gpus_of(node_type, allocatable))
    return tuple(node_types)


def _with_gpus_of(kind: NodeType, free: Resources) -> NodeType:
    """Add the GPUs that no service uses. Only a snapshot of a node that lists its devices has their sizes."""
    if free == without_internal(free):
        types = {name.removeprefix(f"{GPU}/"): count for name, count in free.extra if name.startswith(f"{GPU}/")}
        return kind.with_gpus(types, max(0, free.get(GPU) - sum(types.values())))
    gpus = sorted(idle_gpus(free), key=lambda gpu: -gpu.memory_bytes)  # The smallest GPU of a model gives its size.
    types = Counter(gpu.type.lower() for gpu in gpus)
    kind = kind.with_gpus(types, types.pop("", 0), {gpu.type.lower() for gpu in gpus if gpu.is_slice})
    sizes = {gpu.type.lower(): gpu.memory_bytes for gpu in gpus if gpu.memory_bytes >= GPU_BYTES_MIN}
    return msgspec.structs.replace(kind, gpu_memory={model: sizes.get(model, 0) for model in kind.gpu_counts} or 0)


def _shared_labels(labels: Iterable[tuple[str, str]]) -> Labels:
    """Return a node's labels without its own name, which would make every node a separate type."""
    return tuple(sorted(pair for pair in labels if pair[0] != NODE))


def _node_type(entry: dict[str, object], taken: set[str]) -> NodeType:
    """Validate a `[[node]]` table. Raises ValueError with the name of the node type."""
    name = entry.get("name", "?")
    try:
        node = msgspec.convert(entry, NodeType)
        smallest = min(node.cpu_milli, node.memory_bytes)
    except msgspec.ValidationError as error:
        raise ValueError(f"node {name}: {_describe_error(error)}") from None
    except ValueError as error:
        raise ValueError(f"node {name}: {error}") from None
    if smallest <= 0:
        raise ValueError(f"node {node.name}: cpu and memory must be greater than 0")
    if node.name in taken:
        raise ValueError(f"node {node.name}: the name is defined twice")
    return node


class UnknownKey(ValueError):
    """A node type on the command line has a key that does not exist."""


def _describe_error(error: msgspec.ValidationError) -> str:
    field, reason = describe_field_error(error)
    return f"{field}: {NAME_HINT if 'matching' in reason else reason}"


def warn_about_node_sizes(types: Iterable[NodeType], findings: Findings) -> None:
    """Warn about implausible CPU and memory amounts, which usually lack a unit."""
    for node_type in types:
        if node_type.memory_bytes < MIB:
            findings.assume(
                f"node {node_type.name}: memory: {node_type.memory_bytes} bytes is implausibly small "
                "(did you omit a unit, as in 256G?)"
            )
        if node_type.cpu_milli > CORES_MAX * 1000:
            findings.assume(
                f"node {node_type.name}: cpu: {node_type.cpu_milli // 1000} cores is implausibly large "
                "(did you mean millicores, as in 64000m?)"
            )


def parse_node_type(text: str) -> NodeType:
    """Parse `NAME:cpu=64,memory=256G,price=1.2,gpus=4,model=A100`. Raises ValueError for invalid text."""
    name, _, rest = text.partition(":")
    fields: dict[str, object] = {"name": name}
    for pair in filter(None, rest.split(",")):
        key, equals, value = pair.partition("=")
        if not equals:
            hint = " Write numbers without commas, as in price=15000." if pair[0].isdigit() else ""
            raise ValueError(f"{pair!r} is not valid. Use KEY=VALUE.{hint}")
        if key not in NodeType.__struct_fields__:
            raise UnknownKey(f"Unknown key {key!r}. Use cpu, memory, gpus, model, gpu_memory, speed or price.")
        fields[key] = value
    missing = [key for key in ("cpu", "memory") if key not in fields]
    if missing:
        raise ValueError(f"Specify {' and '.join(missing)}, as in {name}:cpu=16,memory=64G.")
    try:
        node = msgspec.convert(fields, NodeType, strict=False)
    except msgspec.ValidationError as error:
        raise ValueError(f"{_describe_error(error).removesuffix('.')}.") from None
    if min(node.cpu_milli, node.memory_bytes) <= 0:
        raise ValueError("cpu and memory must be greater than 0.")
    return node


def format_snapshot(nodes: Iterable[Mapping[str, Any]]) -> tuple[str, list[str]]:
    """Convert the response of `GET /v1/nodes` to a cluster file.

    Return the TOML text for the nodes that are alive, and the names of the other nodes. Each node's CPU and memory are
    its `allocatable` resources. Raises BadValue if no node is alive or there are too many node types.
    """
    groups: dict[tuple[Resources, Labels], list[str]] = {}
    left_out: list[str] = []
    for node in nodes:
        if node["state"] not in USABLE_STATES:
            left_out.append(node["name"])
            continue
        allocatable = node["allocatable"]
        extra = tuple(sorted(allocatable.get("extra", {}).items()))
        size = Resources(allocatable["cpu_milli"], allocatable["memory_bytes"], extra)
        groups.setdefault((size, _shared_labels(node["labels"].items())), []).append(node["name"])
    if not 1 <= len(groups) <= TYPES_MAX:
        raise BadValue(
            "nodes",
            f"a cluster with {len(groups)} types of live nodes",
            f"A cluster file must have 1 to {TYPES_MAX} node types.",
        )
    return format_types(_node_types(groups)), left_out


def format_types(types: Iterable[NodeType]) -> str:
    """Format node types as a cluster file."""
    return "\n".join(map(_entry, types))


def format_rules(rules: SlurmRules) -> str:
    """Format the table `[slurm]` of a cluster file."""
    return _table("[slurm]", msgspec.structs.asdict(rules))


def _entry(kind: NodeType) -> str:
    fields = {"name": kind.name, "count": kind.count, "cpu": f"{kind.cpu_milli}m", "memory": kind.memory_bytes}
    optional = "gpus", "model", "models", "slices", "gpu_memory", "labels", "names"
    return _table("[[node]]", fields | {key: value for key in optional if (value := getattr(kind, key))})


def _table(header: str, fields: Mapping[str, object]) -> str:
    return f"{header}\n" + "".join(f"{key} = {_text(value)}\n" for key, value in fields.items())


def _text(value: object) -> str:
    """Format a TOML value. JSON escape sequences are also valid in TOML."""
    if isinstance(value, dict):
        return "{" + ", ".join(f"{_text(key)} = {_text(item)}" for key, item in sorted(value.items())) + "}"
    return json.dumps(value, ensure_ascii=False)
