"""Present the API's nodes and partitions as Slurm's commands list them."""

import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Literal, NamedTuple, cast

from fofoca.documents import NodeDocument, PartialNodeDocument, ReservationDocument, SettingDocument
from fofoca_cli.slurm.cluster_name import cluster_name
from fofoca_cli.slurm.output.columns import Column, normalize_name
from fofoca_cli.slurm.output.job_columns import format_timestamp, memory
from fofoca_cli.slurm.site_settings import DEFAULT_PARTITION
from fofoca_cli.slurm.syntax import format_extras, format_time
from node.base.notation.host_lists import compress_hosts
from scheduler.model.reason_tags import is_set_down, without_down_tag
lazy from node.api.schema.syntax import parse_constraints
lazy from scheduler.placement.fit import first_unmet
lazy from scheduler.placement.requirements import operator_labels

AmountsField = Literal["allocatable", "committed", "used"]
RESERVED_STATE = "reserved_state"
"""The field that `with_reservations` adds to a node."""

COMPACT = {
    "idle": "idle", "mixed": "mix", "allocated": "alloc", "draining": "drng", "drained": "drain", "down": "down",
    "unknown": "unk", "reserved": "resv", "maint": "maint", "reboot": "boot",
}  # fmt: skip
POWER_FLAGS = {
    "draining": "POWER_DOWN", "drained": "POWER_DOWN", "stopping": "POWERING_DOWN", "asleep": "POWERED_DOWN",
    "starting": "POWERING_UP", "failed": "POWERED_DOWN",
}  # fmt: skip
POWER_SUFFIXES = {
    "POWER_DOWN": "!", "POWERING_DOWN": "%", "POWERED_DOWN": "~", "POWERING_UP": "#", "REBOOT_REQUESTED": "@",
    "REBOOT_ISSUED": "^",
}  # fmt: skip


STATES = (
    "unknown", "down", "idle", "allocated", "mixed", "future", "drain", "drained", "draining", "no_respond", "reserved",
    "perfctrs", "cloud", "completing", "powering_down", "powered_down", "power_down", "powering_up", "fail", "maint",
    "reboot", "planned",
)  # fmt: skip
"""The states that `sinfo -t` accepts, in full or abbreviated."""


def in_state(node: PartialNodeDocument, word: str) -> bool:
    """Return whether a node is in the named state. Raises ValueError for an unknown name.

    `drain` matches any node that accepts no new tasks, whether it is busy or not.
    """
    prefix = word.lower().rstrip("*")
    state = state_of(node)
    full_names = {compact: name for name, compact in COMPACT.items() if compact != "drain"}
    wanted = full_names.get(prefix, "")
    if not wanted and len(prefix) > 1:
        wanted = next((candidate for candidate in STATES if candidate.startswith(prefix)), "")
    if word.lower() == "all":
        return True
    if not wanted:
        raise ValueError(word)
    if wanted == "drain":
        return state in ("draining", "drained")
    if wanted == "no_respond":
        return node["state"] in ("failed", "suspect")
    if any(wanted.upper() in (flag, flag.removesuffix("_REQUESTED")) for flag in power_flags(node)):
        return True
    return wanted in (state, _reserved_state(node)) or (wanted == "allocated" and state == "mixed")


class Partition(NamedTuple):
    """A partition and the nodes that satisfy its constraints."""

    name: str
    nodes: tuple[NodeDocument, ...]
    default: bool = False
    up: bool = True
    time_limit_s: float | None = None
    default_time_s: float | None = None
    accounts: tuple[str, ...] = ()
    tier: int = 0
    preempt_mode: str = "OFF"
    grace_s: float = 0.0
    setting: Mapping[str, Any] = {}
    """The fields of the partition's setting. The implicit partition of all nodes has none."""
    reservations: Mapping[str, str] = {}
    """The name of the active reservation of each reserved node."""

    def names(self, field: str) -> str:
        """Return a list in the setting, separated by commas."""
        return ",".join(self.setting.get(field, ()))

    @property
    def is_root_only(self) -> bool:
        return self.names("users") == "root" and not self.accounts

    @property
    def nodes_min(self) -> int:
        return int(self.setting.get("job_resources_min", {}).get("nodes", 0))

    @property
    def nodes_max(self) -> int | None:
        count = self.setting.get("job_resources_max", {}).get("nodes")
        return None if count is None else int(count)


class NodeGroup(NamedTuple):
    """One row of sinfo: the nodes of a partition that agree in all displayed columns."""

    partition: Partition
    nodes: tuple[NodeDocument, ...]

    @property
    def representative(self) -> PartialNodeDocument:
        """A representative node, or an empty mapping if the group has none."""
        return self.nodes[0] if self.nodes else {}


def _active_reservations(settings: Sequence[SettingDocument]) -> dict[str, ReservationDocument]:
    return {
        node: setting
        for setting in settings
        if setting["kind"] == "reservation" and setting["start_unix_s"] <= time.time() < setting["end_unix_s"]
        for node in setting["nodes"]
    }


def with_reservations(nodes: Sequence[NodeDocument], settings: Sequence[SettingDocument]) -> list[NodeDocument]:
    """Add the state of each node's active reservation. One that admits nobody but root counts as maintenance."""
    states = {
        node: "reserved" if reservation["accounts"] or set(reservation["users"]) - {"root"} else "maint"
        for node, reservation in _active_reservations(settings).items()
    }
    return [cast("NodeDocument", {**node, RESERVED_STATE: states.get(node["name"], "")}) for node in nodes]


def _reserved_state(node: Mapping[str, object]) -> str:
    return str(node.get(RESERVED_STATE, ""))


def reservation_flags(node: PartialNodeDocument) -> list[str]:
    """Return the flags that a node's reservation adds to its state in scontrol and in JSON."""
    return {"maint": ["MAINTENANCE", "RESERVED"], "reserved": ["RESERVED"], "": []}[_reserved_state(node)]


def partitions(nodes: Sequence[NodeDocument], settings: Sequence[SettingDocument]) -> list[Partition]:
    """Return the configured partitions. If none is the default, a default partition of all nodes is added."""
    reservations = {node: reservation["name"] for node, reservation in _active_reservations(settings).items()}
    declared = [
        Partition(
            name=partition["name"],
            nodes=tuple(node for node in nodes if meets_all(node, partition["constraints"])),
            default=partition["default"],
            up=partition["open"],
            time_limit_s=partition["time_limit_max_s"],
            default_time_s=partition["time_limit_default_s"],
            accounts=tuple(partition.get("accounts", ())),
            tier=partition.get("tier", 0),
            grace_s=partition.get("preempt_notice_s", 0.0),
            setting=partition,
            reservations=reservations,
        )
        for partition in settings
        if partition["kind"] == "partition"
    ]
    if not any(partition.default for partition in declared):
        declared.insert(0, Partition(DEFAULT_PARTITION, tuple(nodes), default=True, reservations=reservations))
    preemption = next((setting for setting in settings if setting["kind"] == "preemption"), None)
    if preemption is None:
        return declared
    mode = preemption.get("mode", "off").upper().replace("FREEZE", "SUSPEND")
    protected = {
        setting["name"]
        for setting in settings
        if setting["kind"] == "partition" and not setting.get("preemptible", True)
    }
    grace_s = preemption.get("grace_s", 0.0)
    return [
        partition._replace(
            preempt_mode="OFF" if partition.name in protected else mode, grace_s=partition.grace_s or grace_s
        )
        for partition in declared
    ]


def meets_all(node: PartialNodeDocument, constraints: Iterable[str]) -> bool:
    """Return whether a node's labels satisfy constraints written in the syntax of `fofoca settings`."""
    labels = {"node": node["name"], **node["labels"]}
    return all(_meets(labels, text) for text in constraints)


def _meets(labels: Mapping[str, str], text: str) -> bool:
    return first_unmet(parse_constraints(text), labels) is None


def state_of(node: PartialNodeDocument) -> str:
    """Return Slurm's name for a node's state."""
    if node["state"] in ("down", "failed", "left") or is_set_down(node.get("closed_for", "")):
        return "down"
    committed_milli = node["committed"]["cpu_milli"]
    is_closed_for_power = "power" in node and node["power"]["state"] != "awake" and node["state"] == "alive"
    if not node["accepting"] and not (is_closed_for_power and not node.get("closed_for")):
        return "draining" if committed_milli or node["containers"] else "drained"
    if not committed_milli:
        return "idle"
    if committed_milli >= node["allocatable"]["cpu_milli"] * node["permitted"]["cpu"]:
        return "allocated"
    return "mixed"


def power_flags(node: PartialNodeDocument) -> list[str]:
    """Return the flag of `POWER_SUFFIXES` that applies to a node, if any."""
    power = node.get("power")
    if power is None:
        return []
    state = power["state"]
    if power["request"] == "reboot" and state != "failed":
        return ["REBOOT_REQUESTED" if state in ("awake", "draining", "drained") else "REBOOT_ISSUED"]
    return [POWER_FLAGS[state]] if state in POWER_FLAGS else []


def _suffix(node: PartialNodeDocument) -> str:
    for flag in power_flags(node):
        return POWER_SUFFIXES[flag]
    return "*" if node["state"] in ("failed", "suspect") else ""


def shown_state(node: PartialNodeDocument) -> str:
    """Return a node's state, with its power flag, or with a trailing * if the node is not responding."""
    flags = power_flags(node)
    return "+".join([state_of(node), *flags]) if flags else state_of(node) + _suffix(node)


def _sinfo_state(node: PartialNodeDocument, names: Mapping[str, str]) -> str:
    """Return a node's state in sinfo, where a reservation replaces `idle`. `names` has the abbreviations to use."""
    state = state_of(node)
    if state == "idle":
        state = _reserved_state(node) or state
    suffix = _suffix(node)
    if suffix in ("@", "^") and state == "idle":
        return names.get("reboot", "reboot") + suffix.strip("@")
    return names.get(state, state) + suffix


def sinfo_rank(node: PartialNodeDocument) -> int:
    """Return a node's sort rank in sinfo: unavailable nodes first, then busy ones, then idle ones."""
    state = _sinfo_state(node, {})
    order = ("maint", "draining", "drained", "mixed", "reserved", "allocated", "idle", "down")
    if state.endswith("*"):
        return -1
    return order.index(state) if state in order else len(order)


def _limit(partition: Partition) -> str:
    if partition.time_limit_s is None:
        return "infinite"
    return format_time(partition.time_limit_s)


def _job_size(group: NodeGroup) -> str:
    smallest = max(1, group.partition.nodes_min)
    largest = group.partition.nodes_max
    if largest is None:
        return f"{smallest}-infinite"
    return f"{smallest}-{largest}" if smallest < largest else str(largest)


def _reservation(group: NodeGroup) -> str:
    return group.partition.reservations.get(group.representative.get("name", ""), "")


def cores(node: PartialNodeDocument) -> int:
    return int(node.get("allocatable", {}).get("cpu_milli", 0)) // 1000


def _cpus(group: NodeGroup) -> str:
    """Format the CPU counts as allocated/idle/other/total."""
    total = sum(map(cores, group.nodes))
    used = idle = 0
    for node in group.nodes:
        committed = min(cores(node), -(-node["committed"]["cpu_milli"] // 1000))
        used += committed
        if state_of(node) not in ("down", "drained", "draining"):
            idle += cores(node) - committed
    return f"{used}/{idle}/{total - used - idle}/{total}"


def _counts(group: NodeGroup) -> str:
    used = sum(state_of(node) in ("allocated", "mixed", "draining") for node in group.nodes)
    idle = sum(state_of(node) == "idle" for node in group.nodes)
    return f"{used}/{idle}/{len(group.nodes) - used - idle}/{len(group.nodes)}"


def features(node: PartialNodeDocument) -> str:
    """Return a node's operator-assigned labels as Slurm features."""
    labels = sorted(operator_labels(node.get("labels", {})).items())
    return ",".join(f"{name}={value}" if value else name for name, value in labels)


def extras(node: PartialNodeDocument, of: AmountsField) -> str:
    """Format a node's allocatable or committed generic resources, such as `gpu:4`, by type where types exist."""
    counts: dict[str, int] = node.get(of, {}).get("extra", {})
    configured = Counter(node.get("allocatable", {}).get("extra", {})) + Counter(node.get("withdrawn", {}))
    if of == "allocatable":
        counts = configured
    elif of == "committed":
        counts = {name: counts.get(name, 0) for name in (*configured, *counts)}
        for name in [resource for resource in counts if "/" not in resource]:
            types = [resource for resource in counts if resource.startswith(f"{name}/")]
            if len(types) == 1:
                counts[types[0]] = counts[name]
            elif sum(counts[resource] for resource in types) != counts[name]:
                # A request without a type can use any type.
                counts = {resource: count for resource, count in counts.items() if resource not in types}
    return ",".join(format_extras(counts))


def drained_tres(node: PartialNodeDocument) -> str:
    """Format a node's withdrawn devices with their reasons, such as `gres/gpu(IDX:0,3)(the driver has lost it)`."""
    reasons = [
        f"gres/{group['resource']}(IDX:{','.join(map(str, group['indexes']))})({group['reason']})"
        for group in node.get("withdrawals", ())
    ]
    counts = [f"gres/{name}(CNT:{count})" for name, count in node.get("withdrawn", {}).items() if "/" not in name]
    return ",".join(reasons or counts)


def megabytes(node: PartialNodeDocument, of: AmountsField) -> str:
    """Return a node's allocatable, committed or used memory in MiB."""
    return str(int(node.get(of, {}).get("memory_bytes", 0)) >> 20)


def tmp_disk(node: PartialNodeDocument) -> str:
    """Return the size in MiB of the disk that holds jobs' /tmp, or 0 if the node's release does not report it."""
    return str(int(node.get("labels", {}).get("max.disk", 0)) >> 20)


def totals(nodes: Iterable[NodeDocument], of: AmountsField = "allocatable") -> str:
    """Format the nodes' combined resources as Slurm's trackable resources (TRES)."""
    amounts = [node[of] for node in nodes]
    cpus = sum(-(-amount["cpu_milli"] // 1000) for amount in amounts)
    size = sum(amount["memory_bytes"] for amount in amounts)
    names = sorted({name for amount in amounts for name in amount.get("extra", {})})
    extra = ""
    for name in names:
        total = sum(amount.get("extra", {}).get(name, 0) for amount in amounts)
        extra += f",gres/{name.replace('/', ':')}={total}"
    return f"cpu={cpus},mem={memory(size)},node={len(amounts)},billing={cpus}{extra}"


Value = Callable[[NodeGroup], str]

_TABLE: tuple[tuple[str, str, str, Value], ...] = (
    # letter, names, header, value
    ("a", "available", "AVAIL", lambda group: "up" if group.partition.up else "down"),
    ("A", "nodeai", "NODES(A/I)", lambda group: "/".join(_counts(group).split("/")[:2])),
    ("b", "featuresact", "ACTIVE_FEATURES", lambda group: features(group.representative) or "(null)"),
    ("B", "maxcpuspernode", "MAX_CPUS_PER_NODE", lambda _: "UNLIMITED"),
    ("c", "cpus", "CPUS", lambda group: str(cores(group.representative))),
    ("C", "cpusstate", "CPUS(A/I/O/T)", _cpus),
    ("d", "disk", "TMP_DISK", lambda group: tmp_disk(group.representative)),
    ("D", "nodes", "NODES", lambda group: str(len(group.nodes))),
    ("e", "freemem", "FREE_MEM", lambda group: _free(group.representative)),
    ("E", "reason", "REASON",
        lambda group: reason(group.representative) or drained_tres(group.representative) or "none"),
    ("f", "features", "AVAIL_FEATURES", lambda group: features(group.representative) or "(null)"),
    ("F", "nodeaiot", "NODES(A/I/O/T)", _counts),
    ("g", "groups", "GROUPS", lambda group: group.partition.names("groups") or "all"),
    ("G", "gres", "GRES", lambda group: extras(group.representative, "allocatable") or "(null)"),
    ("", "gresused", "GRES_USED", lambda group: extras(group.representative, "committed") or "(null)"),
    ("", "allocmem", "ALLOCMEM", lambda group: megabytes(group.representative, "committed")),
    ("", "comment extra", "COMMENT", lambda _: ""),
    ("", "port", "PORT", lambda group: group.representative.get("address", "").rpartition(":")[2]),
    ("", "statecomplete", "STATECOMPLETE", lambda group: shown_state(group.representative) if group.nodes else "n/a"),
    ("h", "oversubscribe", "OVERSUBSCRIBE", lambda _: "NO"),
    ("H", "timestamp", "TIMESTAMP", lambda group: format_timestamp(group.representative.get("closed_unix_s", 0),
        "Unknown")),
    ("i", "reservation", "RESERVATION", _reservation),
    ("I", "priorityjobfactor", "PRIO_JOB_FACTOR", lambda _: "1"),
    ("l", "time", "TIMELIMIT", lambda group: _limit(group.partition)),
    ("L", "defaulttime", "DEFAULTTIME",
     lambda group: format_time(group.partition.default_time_s) if group.partition.default_time_s else "n/a"),
    ("m", "memory", "MEMORY", lambda group: megabytes(group.representative, "allocatable")),
    ("M", "preemptmode", "PREEMPT_MODE", lambda group: group.partition.preempt_mode),
    ("n", "nodehost", "HOSTNAMES", lambda group: group.representative.get("name", "")),
    ("N", "nodelist", "NODELIST", lambda group: compress_hosts(node["name"] for node in group.nodes)),
    ("o", "nodeaddr", "NODE_ADDR", lambda group: group.representative.get("address", "").rpartition(":")[0]),
    ("O", "cpusload", "CPU_LOAD",
        lambda group: f"{group.representative.get('used', {}).get('cpu_milli', 0) / 1000:.2f}"),
    ("p", "prioritytier", "PRIO_TIER", lambda group: str(group.partition.tier + 1)),
    ("P", "partition", "PARTITION", lambda group: group.partition.name + "*" * group.partition.default),
    ("r", "root", "ROOT", lambda group: "yes" if group.partition.is_root_only else "no"),
    ("R", "partitionname", "PARTITION", lambda group: group.partition.name),
    ("s", "size", "JOB_SIZE", _job_size),
    ("S", "allocnodes", "ALLOCNODES", lambda _: "all"),
    ("t", "statecompact", "STATE",
        lambda group: _sinfo_state(group.representative, COMPACT) if group.nodes else "n/a"),
    ("T", "statelong", "STATE", lambda group: _sinfo_state(group.representative, {}) if group.nodes else "n/a"),
    ("u", "user", "USER", lambda group: group.representative.get("closed_by") or "Unknown"),
    ("U", "userlong", "USER", lambda group: group.representative.get("closed_by") or "Unknown"),
    ("v", "version", "VERSION", lambda _: "23.11.4"),
    ("V", "cluster", "CLUSTER", lambda _: cluster_name()),
    ("w", "weight", "WEIGHT", lambda _: "1"),
    ("X", "sockets", "SOCKETS", lambda _: "1"),
    ("Y", "cores", "CORES", lambda group: str(cores(group.representative))),
    ("Z", "threads", "THREADS", lambda _: "1"),
    ("z", "socketcorethread", "S:C:T", lambda group: f"1:{cores(group.representative)}:1"),
)  # fmt: skip


def reason(node: PartialNodeDocument) -> str:
    """Return why a node is closed, degraded or failed. A reason from an operator or the node takes precedence."""
    text: str = node.get("closed_for") or node.get("trouble") or ""
    if not text and "power" in node:
        text = node["power"]["error"]
    return without_down_tag(text) or ("Not responding" if node.get("state") == "failed" else "")


def _free(node: PartialNodeDocument) -> str:
    allocatable = node.get("allocatable", {})
    used = node.get("used", {})
    return str((allocatable.get("memory_bytes", 0) - used.get("memory_bytes", 0)) >> 20)


BY_LETTER = {letter: Column(header, value) for letter, _, header, value in _TABLE if letter}
BY_NAME = {normalize_name(name): Column(header, value) for _, names, header, value in _TABLE for name in names.split()}
BY_NAME["state"] = BY_NAME["statecompact"]

AGGREGATE_COLUMNS = frozenset(BY_LETTER[letter].header for letter in "ACDFN")
"""The columns that aggregate a row's nodes. Nodes that agree in all other columns share a row."""
