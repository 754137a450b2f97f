"""Convert a Slurm site to the nodes and settings of a simulation, with the code of `fofoca slurm import`."""

import re
from collections import Counter
from collections.abc import Sequence

from fofoca_cli.slurm.associations import AccountTree
from fofoca_cli.slurm.site_import.account_dump import Settings
from fofoca_cli.slurm.site_import.conf_keys import IMPORTED
from fofoca_cli.slurm.site_import.slurm_conf import SlurmNodes, SlurmSite
from fofoca_cli.slurm_files import read_site
from fofoca_cli.slurm_import import site_settings
from sim.planning.cluster import Cluster, NodeType
from sim.traces.batch import SlurmRules

_DIRECTIVE = re.compile(r"(?:partition \S+: )?(\w+)=")
"""Matches the start of a note about a global parameter or that of a partition."""
_SIMULATED = re.compile(r"PreemptMode=CANCEL|their state is down")
"""Matches the import's notes about directives that a replay does honour."""


def import_site(conf: str, assoc: str | None, qos: str | None) -> SlurmSite:
    """Return a site with the settings that `fofoca slurm import` would give a new cluster.

    An import blocks the jobs whose accounts or QOS it lacks. A simulation admits them, because they did run.
    """
    site = read_site(conf, assoc, qos)
    accounting = [entry for entry in site.settings if entry["kind"] in ("account", "association", "user", "qos")]
    partition_qos = {partition.get("qos", "").lower() for partition in site.partitions} - {"", "n/a"}
    unknown_qos = sorted(partition_qos.difference(AccountTree(accounting).names("qos")))
    for name in unknown_qos:
        accounting.append({"kind": "qos", "name": name})
        site.not_taken.append(f"the limits of QOS {name} (add --qos FILE)")
    tree = AccountTree(accounting)
    imported, differences = site_settings(conf, dump=None, qos=qos, tree=tree)
    settings = imported | {key: dict(fields) for key, fields in tree.settings.items() if key not in imported}
    for name in unknown_qos:
        del settings["qos", name]
    for fields in settings.values():
        if fields.get("qos") in unknown_qos:
            del fields["qos"]
    if not any(kind == "association" for kind, _ in settings):
        for fields in settings.values():
            fields.pop("members_only", None)
            fields.pop("require_association", None)
        denied_accounts = [name for fields in settings.values() for name in fields.get("denied_accounts", ())]
        for name in denied_accounts:  # A replayed job keeps only an account that exists.
            settings.setdefault(("account", name), {})
    _reduce_policy(site, settings)
    site.settings = [{"kind": kind, "name": name, **fields} for (kind, name), fields in settings.items()]
    site.not_taken = [note for note in site.not_taken if not _is_imported(note, differences)]
    return site


def _reduce_policy(site: SlurmSite, settings: Settings) -> None:
    """Keep only the policy's effects on the queue, because `fofoca settings load` would also apply the others."""
    policy = settings.pop(("policy", "default"))
    if policy.get("require_association") or "slurmdtimeout" in site.rules:
        fields = ("require_association", "batch_lost_grace_s")
        settings["policy", "default"] = {field: policy[field] for field in fields if field in policy}


def _is_imported(note: str, differences: Sequence[str]) -> bool:
    """Return whether the import has converted a directive that the reader of slurm.conf leaves to it."""
    match = _DIRECTIVE.match(note)
    if match is None or match[1] in IMPORTED[""]:
        return False
    return not any(difference.startswith(match[0]) for difference in differences)


def unsimulated_directives(site: SlurmSite) -> tuple[str, ...]:
    return tuple(str(note) for note in site.not_taken if not _SIMULATED.search(note))


def cluster_of(slurm_site: SlurmSite) -> Cluster:
    return Cluster(tuple(map(_node_type, slurm_site.nodes)))


def _node_type(group: SlurmNodes) -> NodeType:
    types = Counter(name.lower() for name, count in group.gpu_types for _ in range(count))
    labels = dict.fromkeys(group.features, "")
    kind = NodeType(
        group.names[0], group.processors, f"{group.memory_mib}M", len(group.names), labels=labels, names=group.names
    )
    return kind.with_gpus(types, group.gpus - types.total())


def rules_of(slurm_site: SlurmSite) -> SlurmRules:
    shards = []
    for partition in ("", *(partition["partitionname"] for partition in slurm_site.partitions)):
        members = slurm_site.members.get(partition)
        groups = [group for group in slurm_site.nodes if members is None or set(members).intersection(group.names)]
        ratios = {group.shards / group.gpus for group in groups if group.gpus}
        if len(ratios) == 1 and any(ratios):  # Otherwise, the size of a shard depends on the node.
            shards.append((partition, ratios.pop()))
    whole_nodes = tuple(sorted(slurm_site.whole_node_partitions))
    return SlurmRules(slurm_site.name, slurm_site.counts_memory, whole_nodes, tuple(shards))
