"""Compare the nodes of slurm.conf with those of the cluster, and derive each partition's default memory from them."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from fofoca.documents import NodeDocument
from fofoca_cli.slurm.associations import AccountTree
from fofoca_cli.slurm.options.sizes import MEMORY_PER_CORE_BYTES
from fofoca_cli.slurm.site_import.account_dump import Settings
from fofoca_cli.slurm.site_import.hazard import Hazard, Loss
from fofoca_cli.slurm.site_import.slurm_conf import DEFAULT_MEMORY, SlurmSite
from node.base.notation.host_lists import compress_hosts

MIB = 1 << 20
SHARDS_MAX = 1000
ALLOCATABLE_SHARE = 0.9
"""The part of RealMemory that a node which has not joined is assumed to offer. The host reserves the rest."""


def missing_nodes(site: SlurmSite, nodes: Sequence[NodeDocument]) -> Iterator[Hazard]:
    """Yield the partitions without nodes, and the GPUs and features that the cluster's nodes do not offer."""
    joined = {node["name"]: node for node in nodes}
    empty = [name for name, members in site.members.items() if members and joined.keys().isdisjoint(members)]
    if empty:
        yield Hazard(f"the nodes of the partitions {', '.join(empty)} (none has joined, so their jobs cannot start)")
    without_gpus = []
    missing_features = set[str]()
    for group in site.nodes:
        for name in group.names:
            node = joined.get(name)
            labels = node["labels"] if node else ()
            missing_features.update(set(group.features).difference(labels))
            offered_gpus = node["allocatable"].get("extra", {}).get("gpu", 0) if node else 0
            if group.gpus > offered_gpus:
                without_gpus.append(name)
    if without_gpus:
        advice = "these nodes do not offer them yet. Agents detect GPUs, or set resources.extra in agent.toml"
        yield Hazard(f"the GPUs in the Gres of {compress_hosts(without_gpus)} ({advice})")
    yield from _missing_gpu_types(site, joined)
    if missing_features:
        yield Hazard(
            f"the node features {', '.join(sorted(missing_features))} (set node.labels in each node's agent.toml)"
        )


def _missing_gpu_types(site: SlurmSite, joined: Mapping[str, NodeDocument]) -> Iterator[Hazard]:
    """Yield the GPU types that nodes lack although they offer GPUs."""
    lacking: dict[str, list[str]] = {}
    for group in site.nodes:
        for name in group.names:
            if name not in joined:
                continue
            offered = Counter(joined[name]["allocatable"].get("extra", {}))
            for gpu_type, count in group.gpu_types:
                offered[f"gpu/{gpu_type}"] -= count
                if offered["gpu"] and offered[f"gpu/{gpu_type}"] < 0:
                    lacking.setdefault(gpu_type, []).append(name)
    for gpu_type, names in lacking.items():
        yield Hazard(
            f"the GPU type {gpu_type} of {compress_hosts(names)} (these nodes offer too few GPUs of that type. "
            f'Set it in resources.extra in agent.toml, as in gpu = "{gpu_type}:nvidia.com/gpu")'
        )


def add_shards(site: SlurmSite, settings: Settings) -> Iterator[Hazard]:
    """Set the shards of each GPU, and yield the partitions whose nodes differ. Jobs already had to fit the smallest."""
    for pairs in site.partitions:
        name = pairs["partitionname"]
        members = site.members.get(name)
        groups = (group for group in site.nodes if members is None or not set(members).isdisjoint(group.names))
        counts = {-(-group.shards // group.gpus) for group in groups if group.shards and group.gpus}
        if counts:
            settings["partition", name]["shards_per_gpu"] = count = min(max(counts), SHARDS_MAX)
            if counts != {count}:
                yield Hazard(f"partition {name}: the number of shards of some GPUs (each of its GPUs has {count})")


def add_default_memory(
    site: SlurmSite, settings: Settings, tree: AccountTree, nodes: Sequence[NodeDocument]
) -> Iterator[Hazard]:
    """Give the partitions without a default the memory per core of their smallest node, and yield the differences.

    In Slurm, a job in such a partition may use all the memory of its node.
    """
    per_core = _memory_per_core(site, nodes)
    partitions_by_default: dict[str, list[str]] = {}
    for pairs in site.partitions:
        name = pairs["partitionname"]
        partition = settings["partition", name]
        if _default_memory(partition):
            continue
        members = site.members.get(name, per_core)  # Without a list of members, all nodes count.
        size = min((per_core[node] for node in members if node in per_core), default=0)
        size = min(size, partition.get("memory_per_cpu_bytes_max", size))
        if existing_default := _default_memory(tree.fields("partition", name)):
            partition |= existing_default
        elif maximum := partition.get("memory_per_node_bytes_max"):
            partition["memory_per_node_bytes"] = maximum
        elif size > MEMORY_PER_CORE_BYTES:
            partition["memory_per_cpu_bytes"] = size // MIB * MIB
        partitions_by_default.setdefault(_describe_default(partition), []).append(name)
    for default, names in partitions_by_default.items():
        yield Loss(
            f"unlimited memory for jobs without --mem in {', '.join(names)} (such a job is killed above {default}. "
            "Set DefMemPerCPU to change that)"
        )
    if not site.counts_memory:
        yield Loss("scheduling without memory (a job waits until its memory is free, and is killed if it uses more)")


def _default_memory(fields: Mapping[str, Any]) -> dict[str, int]:
    return {field: fields[field] for field in DEFAULT_MEMORY.values() if fields.get(field)}


def _describe_default(fields: Mapping[str, Any]) -> str:
    if "memory_per_node_bytes" in fields:
        return f"{fields['memory_per_node_bytes'] // MIB} MiB per node"
    return f"{fields.get('memory_per_cpu_bytes', MEMORY_PER_CORE_BYTES) // MIB} MiB per core"


def _memory_per_core(site: SlurmSite, nodes: Sequence[NodeDocument]) -> dict[str, int]:
    """Return the bytes per core of each node whose size is known. A node's own report overrides slurm.conf."""
    sizes: dict[str, int] = {}
    for group in site.nodes:
        if group.memory_mib > 1 and group.processors:  # RealMemory defaults to 1.
            sizes |= dict.fromkeys(group.names, int(ALLOCATABLE_SHARE * group.memory_mib * MIB / group.processors))
    for node in nodes:
        if cores := node["allocatable"]["cpu_milli"] // 1000:
            sizes[node["name"]] = node["allocatable"]["memory_bytes"] // cores
    return sizes
