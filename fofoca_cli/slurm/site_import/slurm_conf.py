"""Import a Slurm site's nodes and scheduling rules from slurm.conf.

The rules become cluster settings. The parameters are those of slurm.conf(5). Parameters that affect scheduling but are
not imported are reported by name.
"""

import re
from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from math import inf
from typing import Any, NamedTuple

from fofoca_cli.slurm.limit_words import resource_name
from fofoca_cli.slurm.site_import.conf_defaults import SELECT_TYPE, has_effect
from fofoca_cli.slurm.site_import.conf_keys import is_accounted_for
from fofoca_cli.slurm.site_import.hazard import Hazard, Loss
from fofoca_cli.slurm.site_import.preemption_import import import_preemption
from fofoca_cli.slurm.syntax import parse_time
from node.base.errors import InvalidValue
from node.base.notation.host_lists import compress_hosts, expand_hosts
from scheduler.model.settings import TIER_MAX, Ranking

DAY_S = 86_400.0
_PAIR = re.compile(r'([A-Za-z][\w/]*)\s*=\s*("[^"]*"|\S*)')
INCLUDED_MAX = 1000
SKIPPED_SHOWN = 3
SKIPPED_CHARS_MAX = 200
UNAVAILABLE = ("DOWN", "DRAIN", "FAIL", "FAILING", "FUTURE")
_GRES_GPU = re.compile(r"gpu(?::([a-z0-9][\w.-]*?))??(?::no_consume)?(?::(\d{1,4}))?", re.IGNORECASE)
"""Matches `gpu[:TYPE][:no_consume][:COUNT]`, and captures the type and the count."""
_GRES_SHARD = re.compile(r"shard(?::[\w.-]+)?:(\d{1,6})", re.IGNORECASE)
_SELECT_OPTIONS = re.compile("(cr_(cpu|core)(_memory)?|cr_memory|cr_core_default_dist_block)?", re.IGNORECASE)
"""The values of SelectTypeParameters that are imported or irrelevant."""
DEFAULT_MEMORY = {"defmempercpu": "memory_per_cpu_bytes", "defmempernode": "memory_per_node_bytes"}
NO_DECAY_S = 1e9
"""The longest half-life, about 32 years. It replaces Slurm's 0, which turns decay off."""
NOT_IMPORTED = {
    "nodename": {"weight": "node ordering", "corespeccount": "cores reserved for the system",
                 "memspeclimit": "memory reserved for the system"},
    "partitionname": {"allowgroups": "access by group", "allowqos": "access by QOS", "qos": "partition QOS",
                      "maxnodes": "maximum nodes per job", "oversubscribe": "sharing of nodes or processors",
                      "priorityjobfactor": "partition priority weight", "exclusiveuser": "exclusive nodes per user",
                      "denyaccounts": "denied accounts", "maxcpuspernode": "CPU limit per node"},
    "": {"jobsubmitplugins": "site-specific submission rules",
         "priorityweightjobsize": "priority by job size", "priorityweightqos": "priority by QOS",
         "priorityweightpartition": "priority by partition", "priorityweighttres": "priority by resources"},
}  # fmt: skip


class SlurmNodes(NamedTuple):
    """A group of identical nodes."""

    names: tuple[str, ...]
    processors: int
    memory_mib: int
    gpus: int
    features: tuple[str, ...]
    gpu_types: tuple[tuple[str, int], ...] = ()
    """The typed entries of Gres with their counts, spelled as jobs request them."""
    shards: int = 0


@dataclass
class SlurmSite:
    """A Slurm site, converted to Fofoca's terms."""

    name: str = ""
    nodes: list[SlurmNodes] = field(default_factory=list)
    settings: list[dict[str, Any]] = field(default_factory=list)
    """The cluster settings, in the format of `GET /v1/settings`."""
    not_taken: list[str] = field(default_factory=list)
    """The Slurm parameters that affect scheduling but were not imported."""
    counts_memory: bool = False
    """Whether Slurm allocates memory to jobs."""
    qos_points: float = 0.0
    """The priority points that the highest QOS is worth."""
    reservation_qos: list[str] = field(default_factory=list)
    """The QOS that only jobs in a reservation may use."""
    partitions: list[dict[str, str]] = field(default_factory=list)
    members: dict[str, list[str]] = field(default_factory=dict)
    """The node names of each partition that lists its nodes."""
    node_sets: dict[str, list[str]] = field(default_factory=dict)
    may_sleep: dict[str, bool] = field(default_factory=dict)
    """Whether each NodeName line permits power saving, by node. This includes the nodes that are down."""
    rules: dict[str, str] = field(default_factory=dict)
    """The global parameters, by their names in lower case."""
    not_taken_live: list[str] = field(default_factory=list)
    """The part of `not_taken` that also affects a live cluster, and that `partitions` and `rules` do not show."""
    included_files: list[str] = field(default_factory=list)
    """The paths of the files that slurm.conf includes."""

    @property
    def whole_node_partitions(self) -> set[str]:
        """The partitions that give each job whole nodes."""
        is_linear = self.rules.get("selecttype", "").lower() == "select/linear"
        modes = {
            partition["partitionname"]: partition.get("oversubscribe", partition.get("shared", ""))
            for partition in self.partitions
        }
        return {name for name, mode in modes.items() if is_linear or mode.lower() == "exclusive"}

    @property
    def enforcement(self) -> set[str]:
        """The flags of AccountingStorageEnforce, in lower case."""
        flags = {flag.strip() for flag in self.rules.get("accountingstorageenforce", "").lower().split(",")}
        return flags - {"", "0", "none"}

    @property
    def enforces_limits(self) -> bool:
        """Whether Slurm applies the limits of associations and QOS."""
        return bool(self.enforcement & {"limits", "safe", "all", "2"})

    def skip(self, text: str) -> None:
        self.not_taken.append(text)
        self.not_taken_live.append(text)


def read_slurm_conf(text: str, included: Callable[[str], str | None] = lambda _path: None) -> SlurmSite:
    """Parse a slurm.conf. Raises InvalidValue if it is invalid.

    `included` returns the text of an included file, or None if that file does not exist.
    """
    site = SlurmSite()
    defaults: dict[str, dict[str, str]] = {"nodename": {}, "partitionname": {}}
    partitions = site.partitions
    rules = site.rules
    node_sets: dict[str, dict[str, str]] = {}
    down: list[str] = []
    for line in _with_included(text, included):
        pairs = _pairs(site, line)
        kind = next(iter(pairs), "")
        if kind in defaults:
            if pairs[kind].upper() == "DEFAULT":
                defaults[kind] |= pairs
                continue
            pairs = defaults[kind] | pairs
            _add_definition(site, kind, pairs)
            if kind == "nodename" and pairs.get("state", "").upper() in UNAVAILABLE:
                down += site.nodes[-1].names
        elif kind == "downnodes":
            if pairs.get("state", "DOWN").upper() in UNAVAILABLE:
                down += expand_hosts(pairs[kind], "DownNodes")
        elif kind == "nodeset":
            node_sets[pairs[kind]] = pairs
        elif kind == "include":
            site.skip(Loss(f"include={pairs[kind]} (unreadable file)"))
        else:
            rules |= pairs
    if not site.nodes:
        raise InvalidValue("slurm.conf", "", _describe_missing_nodes(site.not_taken_live))
    defined = Counter(name for group in site.nodes for name in group.names)
    if duplicates := [name for name, count in defined.items() if count > 1]:
        raise InvalidValue("NodeName", duplicates[0], "Define each node only once.")
    site.node_sets = {name: _members(pairs, site.nodes) for name, pairs in node_sets.items()}
    partitions[:] = _merge_repeated(site)
    site.nodes = _merge_identical(_available(site, down))
    site.name = rules.get("clustername", "")
    site.counts_memory = _counts_memory(rules, site.nodes)
    _note(site, where="", kind="", pairs=rules)
    _note_algorithms(site, rules)
    site.settings += _rank_tiers([_partition(site, partition, site.node_sets, defined) for partition in partitions])
    allowed_accounts = dict.fromkeys(account for setting in site.settings for account in setting.get("accounts", ()))
    site.settings += [{"kind": "account", "name": name} for name in allowed_accounts]
    site.settings += _preemption(site, rules)
    site.qos_points = min(1e6, _worth_s(rules, "priorityweightqos") / Ranking().priority_s)
    site.settings += [{"kind": "ranking", "name": "default", **_ranking(rules)}, *_licences(site, rules)]
    return site


def _add_definition(site: SlurmSite, kind: str, pairs: dict[str, str]) -> None:
    """Add the nodes of a NodeName line, or the partition of a PartitionName line."""
    noun = kind.removesuffix("name")
    if not pairs[kind]:
        raise InvalidValue(f"{noun.title()}Name", "", "Add a name after the equals sign.")
    earlier_notes = len(site.not_taken)
    _note(site, f"{noun} {pairs[kind]}", kind, pairs)
    if kind == "nodename":
        site.not_taken_live += site.not_taken[earlier_notes:]
        site.nodes.append(_nodes(site, pairs))
        may_sleep = not pairs.get("suspendtime") or has_effect("suspendtime", pairs["suspendtime"])
        site.may_sleep |= dict.fromkeys(site.nodes[-1].names, may_sleep)
    else:
        site.partitions.append(pairs)


def _describe_missing_nodes(skipped: list[str]) -> str:
    """Return the error for a file without nodes. Unreadable includes come first, because they may define the nodes."""
    text = "The file must contain at least one NodeName= line, such as NodeName=n[1-4] CPUs=16."
    if not skipped:
        return text
    ordered = sorted(skipped, key=lambda note: not isinstance(note, Hazard))
    shown = [note[:SKIPPED_CHARS_MAX] for note in ordered[:SKIPPED_SHOWN]]
    if len(skipped) > len(shown):
        shown.append(f"and {len(skipped) - len(shown)} more")
    return f"{text} Not imported: {'; '.join(shown)}."


def _merge_repeated(site: SlurmSite) -> list[dict[str, str]]:
    """Combine the lines that define the same partition, so that none loses its restrictions."""
    merged: dict[str, dict[str, str]] = {}
    for pairs in site.partitions:
        name = pairs["partitionname"]
        if name in merged:
            site.skip(f"partition {name}: a second definition (the lines are combined, and later values apply)")
        merged[name] = merged.get(name, {}) | pairs
    return list(merged.values())


def _accounts(partition: str, text: str) -> list[str]:
    names = [name.strip() for name in text.split(",")]
    if not all(names):
        raise InvalidValue(f"AllowAccounts of partition {partition}", text, "List accounts, or use ALL.")
    return names


def is_true(pairs: Mapping[str, str], key: str) -> bool:
    """Return the value of a boolean parameter, in any of Slurm's spellings. Raises InvalidValue."""
    text = pairs.get(key, "no").lower()
    if text not in ("yes", "up", "true", "1", "no", "down", "false", "0"):
        raise InvalidValue(key, text, "Use YES or NO.")
    return text in ("yes", "up", "true", "1")


def _counts_memory(rules: Mapping[str, str], nodes: Iterable[SlurmNodes]) -> bool:
    """Return whether Slurm allocates memory. The default of select/cons_res and select/cons_tres is CR_Core_Memory."""
    select_type = rules.get("selecttype", "").lower()
    # A file without RealMemory was written for the former default, because its nodes have only 1 MiB.
    if not select_type and any(group.memory_mib > 1 for group in nodes):
        select_type = SELECT_TYPE
    default = "CR_Core_Memory" if select_type.startswith("select/cons_") else ""
    return "memory" in (rules.get("selecttypeparameters") or default).lower()


def _lines(text: str) -> Iterator[str]:
    """Yield the lines without comments. A trailing backslash continues a line without adding a space."""
    joined = ""
    for line in text.splitlines():
        content = re.split(r"(?<!\\)#", line)[0].rstrip()  # An escaped # does not start a comment.
        joined += content.removesuffix("\\")
        if not content.endswith("\\"):
            if joined.strip():
                yield joined.strip()
            joined = ""
    if joined.strip():
        yield joined.strip()


def _with_included(text: str, included: Callable[[str], str | None]) -> Iterator[str]:
    """Yield the lines, with each Include directive replaced by the lines of its file."""
    remaining = list(_lines(text))[::-1]  # A stack, with the next line on top.
    files = 0
    while remaining:
        line = remaining.pop()
        path = line[len("include ") :].strip()
        content = included(path) if line.lower().startswith("include ") else None
        if content is None:
            yield line
            continue
        files += 1
        if files > INCLUDED_MAX:
            raise InvalidValue("include", path, "Files must not include each other in a cycle.")
        remaining += reversed(list(_lines(content)))


def _pairs(site: SlurmSite, line: str) -> dict[str, str]:
    """Return the parameters of a line, and report any other text in it."""
    if line.lower().startswith("include "):
        return {"include": line[len("include ") :].strip()}
    if re.search(r"\{[{%]|<%", line):  # the opening tags of Jinja and ERB
        raise InvalidValue(
            "line", line[:80], "The file is a template. Use the file that is installed on the controller."
        )
    if rest := " ".join(_PAIR.sub("", line).split()):
        site.skip(f"{rest[:60]!r} in the line {line[:40]!r} (not in the form KEY=VALUE)")
    return {name.lower(): value.strip('"') for name, value in _PAIR.findall(line)}


def _note(site: SlurmSite, where: str, kind: str, pairs: Mapping[str, str]) -> None:
    """Report the keys of a line that are neither imported nor irrelevant, unless their values have no effect."""
    unknown_keys = [name for name in pairs if name not in NOT_IMPORTED[kind] and not is_accounted_for(kind, name)]
    for name, meaning in (NOT_IMPORTED[kind] | dict.fromkeys(unknown_keys, "not simulated")).items():
        value = pairs.get(name, "")
        if has_effect(name, value):
            prefix = f"{where}: " if where else ""
            site.not_taken.append(f"{prefix}{name}={value} ({meaning})")


def _note_algorithms(site: SlurmSite, rules: Mapping[str, str]) -> None:
    for name, value, meaning in (
        ("selecttype", "select/linear", "allocation of whole nodes"),
        ("schedulertype", "sched/builtin", "scheduling without backfill"),
    ):
        if rules.get(name, "").lower() == value:
            site.skip(f"{name}={value} ({meaning})")
    options = rules.get("selecttypeparameters", "").split(",")
    if unsupported := [option for option in options if not _SELECT_OPTIONS.fullmatch(option)]:
        site.not_taken.append(f"selecttypeparameters={','.join(unsupported)} (not simulated)")


def _available(site: SlurmSite, down: Iterable[str]) -> list[SlurmNodes]:
    """Return the nodes that can run jobs, and report the others. Raises InvalidValue if none remains."""
    names = set(down)
    if names:
        site.not_taken.append(f"{len(names)} nodes such as {min(names)} (their state is down, drained or future)")
        site.not_taken_live.append(
            Loss(f"the state of the nodes {compress_hosts(sorted(names))} (run `fofoca node drain`)")
        )
    groups = (group._replace(names=tuple(name for name in group.names if name not in names)) for group in site.nodes)
    available = [group for group in groups if group.names]
    if not available:
        raise InvalidValue("slurm.conf", "", "At least one node must not be down, drained or future.")
    return available


def _rank_tiers(partitions: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Replace the tiers with their ranks if one exceeds Fofoca's maximum. Only their order matters."""
    tiers = sorted({partition.get("tier", 0) for partition in partitions})
    if tiers and tiers[-1] > TIER_MAX:
        return [partition | {"tier": tiers.index(partition.get("tier", 0))} for partition in partitions]
    return partitions


def _nodes(site: SlurmSite, pairs: Mapping[str, str]) -> SlurmNodes:
    names = tuple(expand_hosts(pairs["nodename"], "NodeName"))
    sockets = parse_number(pairs, "sockets", 0)
    if not sockets:
        sockets = parse_number(pairs, "socketsperboard", 1) * parse_number(pairs, "boards", 1)
    cores = sockets * parse_number(pairs, "corespersocket", 1) * parse_number(pairs, "threadspercore", 1)
    processors = parse_number(pairs, "cpus", 0) or parse_number(pairs, "procs", 0) or cores
    entries = re.sub(r"\([^)]*\)", "", pairs.get("gres", "")).split(",")
    matches = [match for match in map(_GRES_GPU.fullmatch, entries) if match]
    gpus = sum(int(gpu_match[2] or 1) for gpu_match in matches)
    shards = sum(int(match[1]) for match in map(_GRES_SHARD.fullmatch, entries) if match)
    features = re.split(r"[,\s]+", pairs.get("feature", "") or pairs.get("features", ""))
    where = f"node {pairs['nodename']}"
    if non_gpu_entries := [entry for entry in entries if entry and not _is_gpu_or_shard(entry)]:
        site.skip(Hazard(f"{where}: gres={','.join(non_gpu_entries)} (generic resources other than GPUs)"))
    types = tuple((match[1], int(match[2] or 1)) for match in matches if match[1])
    return SlurmNodes(
        names=names,
        processors=processors,
        memory_mib=parse_number(pairs, "realmemory", 1),
        gpus=gpus,
        features=tuple(filter(None, features)),
        gpu_types=types,
        shards=shards,
    )


def _is_gpu_or_shard(entry: str) -> bool:
    return bool(_GRES_GPU.fullmatch(entry) or _GRES_SHARD.fullmatch(entry))


def _merge_identical(nodes: Iterable[SlurmNodes]) -> list[SlurmNodes]:
    """Merge identical nodes into one group. Many sites have one line per node."""
    kinds: dict[SlurmNodes, list[str]] = {}
    for group in nodes:
        kinds.setdefault(group._replace(names=()), []).extend(group.names)
    return [kind._replace(names=tuple(names)) for kind, names in kinds.items()]


def parse_number(pairs: Mapping[str, str], name: str, default: int) -> int:
    text = pairs.get(name, "")
    if not text:
        return default
    if not text.isdecimal() or len(text) > 12:
        raise InvalidValue(name, text, "The value must be an integer.")
    return int(text)


def _partition(
    site: SlurmSite, pairs: Mapping[str, str], sets: Mapping[str, list[str]], defined: Container[str]
) -> dict[str, Any]:
    partition: dict[str, Any] = {"kind": "partition", "name": pairs["partitionname"]}
    nodes = pairs.get("nodes", "")
    if nodes and nodes.upper() != "ALL":
        names = dict.fromkeys(
            name for host_or_set in expand_hosts(nodes, "Nodes") for name in sets.get(host_or_set, (host_or_set,))
        )
        partition["constraints"] = [f"node in ({', '.join(names) or 'no-nodes'})"]
        site.members[partition["name"]] = list(names)
        if unknown := [name for name in names if name not in defined]:
            site.not_taken.append(f"partition {partition['name']}: {len(unknown)} undefined nodes such as {unknown[0]}")
    elif "nodes" in pairs and not nodes:
        partition["constraints"] = ["node in (no-nodes)"]
    for field_name, name in (("time_limit_max_s", "maxtime"), ("time_limit_default_s", "defaulttime")):
        text = pairs.get(name, "none")
        limit_s = None if text.lower() == "none" else parse_time(text, name)
        if limit_s:
            partition[field_name] = limit_s
    if partition.get("time_limit_default_s", 0) > partition.get("time_limit_max_s", inf):
        partition["time_limit_default_s"] = partition["time_limit_max_s"]
    accounts = pairs.get("allowaccounts", "ALL")
    if accounts.upper() != "ALL":
        partition["accounts"] = _accounts(pairs["partitionname"], accounts)
    partition["default"] = is_true(pairs, "default")
    partition["open"] = pairs.get("state", "UP").upper() == "UP"
    _add_tier(site, pairs, partition)
    if weights := pairs.get("tresbillingweights"):
        partition["billing"] = _billing(site, weights)
    defaults = pairs if pairs.keys() & DEFAULT_MEMORY else site.rules
    for key, field_name in DEFAULT_MEMORY.items():
        if defaults.get(key, "").isdecimal() and (size_mib := parse_number(defaults, key, 0)):
            partition[field_name] = size_mib << 20
    return partition


def _add_tier(site: SlurmSite, pairs: Mapping[str, str], partition: dict[str, Any]) -> None:
    priority = parse_number(pairs, "priority", default=1)
    tier = parse_number(pairs, "prioritytier", default=priority) - 1  # Slurm's default is 1, and Fofoca's is 0.
    if tier:
        partition["tier"] = max(0, tier)
    if tier < 0:
        site.skip(f"partition {partition['name']}: PriorityTier=0 (it counts as 1, so add 1 to all tiers)")


def _billing(site: SlurmSite, weights: str) -> dict[str, float]:
    """Convert TRESBillingWeights, and record the unsupported weights in `site`."""
    supported = [weight for weight in weights.split(",") if re.match(r"\s*(cpu=|mem=|gres/)", weight, re.IGNORECASE)]
    billing = dict(map(_billing_weight, supported))
    for weight in weights.split(","):
        if weight not in supported:
            site.skip(f"billing weight {weight}")
    return billing


def _billing_weight(text: str) -> tuple[str, float]:
    """Convert one of the TRESBillingWeights. Slurm's memory weight is per megabyte unless it has a unit."""
    tres, _, value = text.strip().partition("=")
    match = re.fullmatch(r"(\d{1,9}\.?\d*|\.\d+)([KMGTP]?)", value.upper(), re.ASCII)
    if match is None:
        raise InvalidValue("TRESBillingWeights", text, "Use TRES=WEIGHT, such as CPU=1,Mem=0.25G,GRES/gpu=2.")
    name = resource_name(tres, "TRESBillingWeights")
    weight = float(match[1])
    if name == "memory":
        units_per_gib = 1024 ** (2 - "KMGTP".index(match[2] or "M"))
        weight *= units_per_gib
    return name, weight


def _members(pairs: Mapping[str, str], nodes: Iterable[SlurmNodes]) -> list[str]:
    """Return the nodes of a NodeSet, selected by name or by feature."""
    named = pairs.get("nodes", "")
    if named.upper() == "ALL":
        return [name for group in nodes for name in group.names]
    featured = [name for group in nodes if pairs.get("feature") in group.features for name in group.names]
    return expand_hosts(named, "NodeSet") + featured


def _ranking(rules: Mapping[str, str]) -> dict[str, float]:
    """Convert Slurm's priority weights to the seconds of waiting that a full fair share is worth.

    Slurm's priority is a weighted sum of factors from 0 to 1, and age is one of them.
    """
    if not rules.get("prioritytype", "priority/multifactor").lower().endswith("multifactor"):
        return {"share_s": 0.0}
    half_life_s = parse_time(rules.get("prioritydecayhalflife", "7-0"), "PriorityDecayHalfLife") or NO_DECAY_S
    return {"share_s": _worth_s(rules, "priorityweightfairshare"), "half_life_s": half_life_s}


def _worth_s(rules: Mapping[str, str], name: str) -> float:
    """Return the seconds of waiting that a factor of 1 with the weight `name` is worth."""
    age_weight = parse_number(rules, "priorityweightage", 0)
    weight = parse_number(rules, name, 0)
    max_age_s = parse_time(rules.get("prioritymaxage", "7-0"), "PriorityMaxAge") or 7 * DAY_S
    if age_weight:
        return min(1e9, max_age_s * weight / age_weight)
    return 1e9 if weight else 0.0


def _preemption(site: SlurmSite, rules: Mapping[str, str]) -> list[dict[str, Any]]:
    partitions = [setting for setting in site.settings if setting["kind"] == "partition"]
    setting, hazards = import_preemption(rules, site.partitions, partitions)
    for hazard in hazards:
        site.skip(hazard)
    if setting is None:
        return []
    return [setting]


def _licences(site: SlurmSite, rules: Mapping[str, str]) -> Iterator[dict[str, Any]]:
    for licence in filter(None, rules.get("licenses", "").split(",")):
        name, _, count = licence.replace("*", ":").partition(":")  # Old versions of Slurm use an asterisk.
        if "@" in name:
            site.skip(Hazard(f"licenses={licence} (a remote licence; define it without the server's name)"))
            continue
        if count and not count.isdecimal():
            site.skip(Hazard(f"licenses={licence} (the count is not a number, so 1 is used; correct the count)"))
        yield {"kind": "licence", "name": name, "count": int(count) if count.isdecimal() else 1}
