"""Read the description of a cluster from a cluster file, a snapshot, slurm.conf or the live cluster."""

from __future__ import annotations

import re
from collections import Counter

from node.cli.sim import snapshot_client
from node.cli.sim.agents_policy import read_settings, to_settings
from node.cli.sim.description import Description
from node.cli.sim.slurm_site import cluster_of, import_site, rules_of
from node.command_support.exit_codes import CommandError
from node.slurm.site_import.slurm_conf import SlurmSite
from scheduler.model.config import PLACEMENT_POLICIES, SchedulerConfig
from scheduler.model.errors import InvalidSpec
from sim.planning.cluster import Cluster, parse_cluster_file, to_cluster
from sim.planning.live_snapshot import SNAPSHOT_BYTES_MAX, Live, parse_live
from sim.text_files import Findings, read_text

LIVE_CLUSTER = "live cluster"
_SLURM_LINE = re.compile(r"^[ \t]*((NodeName|PartitionName|ClusterName)[ \t]*=|Include[ \t])", re.I | re.M)


def load_description(
    path: str | None,
    *,
    settings: str | None = None,
    assoc: str | None = None,
    qos: str | None = None,
    is_slurm_conf: bool = False,
) -> Description:
    """Read the cluster in a file, or the live cluster if `path` is None. The file's contents determine its format.

    The file `settings` replaces the cluster's own settings. The files `assoc` and `qos` complete a slurm.conf.
    Raises CommandError or SimulationError if a file is invalid.
    """
    text = "" if path is None else read_text(path, SNAPSHOT_BYTES_MAX)
    findings = Findings(path or LIVE_CLUSTER)
    is_slurm_conf = is_slurm_conf or bool(_SLURM_LINE.search(text))
    if path is None:
        description = describe_live(snapshot_client.fetch_snapshot(), findings)
    elif is_slurm_conf:
        site = import_site(path, assoc, qos)
        description = describe_site(site, findings)
        for directive in site.not_taken:
            findings.assume(f"not imported: {directive}")
        if assoc is None and qos is None and settings is None:
            findings.assume("users and accounts have no limits (add --assoc and --qos to apply them)")
    elif text.lstrip().startswith("{"):
        description = describe_live(parse_live(text, path), findings)
    else:
        nodes, slurm, config = parse_cluster_file(text, path, findings)
        description = Description(nodes, findings, config=config, slurm=slurm)
    if (assoc or qos) and not is_slurm_conf:
        findings.assume("--assoc and --qos do not apply, because they complete only a slurm.conf")
    if settings is None:
        return description
    if description.settings:
        findings.assume(f"{settings} replaces all settings of the cluster")
    return description._replace(settings=read_settings(settings))


def load_nodes(path: str) -> tuple[Cluster, Findings]:
    """Read a cluster for the placement of pods, which have no queue and get their policy and ratios from options."""
    description = load_description(path)
    if description.settings or description.config != SchedulerConfig():
        description.findings.assume("only the nodes apply to pods, without the cluster's settings, policy and ratios")
    return description.nodes, description.findings


def describe_site(site: SlurmSite, findings: Findings) -> Description:
    return Description(cluster_of(site), findings, to_settings(site.settings, findings.path), slurm=rules_of(site))


def describe_live(live: Live, findings: Findings) -> Description:
    """Describe a snapshot. If its nodes are configured differently, the most common configuration applies."""
    nodes = to_cluster(live)
    settings = {name: setting for node in live.nodes for name, setting in node.settings}
    counts = Counter(node.rules for node in live.nodes if node.rules is not None)
    ((rules, _),) = counts.most_common(1)
    if len({(other.policy, other.queue_policy) for other in counts}) > 1:
        findings.assume(f"the nodes have different policies, and all use {rules.policy} and {rules.queue_policy} here")
    fields = {field: getattr(rules, field) for field in rules.__struct_fields__}
    if rules.policy not in PLACEMENT_POLICIES:
        findings.assume(f"best-fit replaces the placement policy {rules.policy}, because a snapshot never loads code")
        del fields["policy"]
    try:
        config = SchedulerConfig(**fields)
    except InvalidSpec as error:
        raise CommandError(f"{findings.path}: {error}") from None
    return Description(nodes, findings, list(settings.items()), config, live=live)
