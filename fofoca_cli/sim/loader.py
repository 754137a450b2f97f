"""Read the description of a cluster from a cluster file, a snapshot, slurm.conf or the live cluster."""

import re
from collections import Counter
from pathlib import Path

lazy from msgspec.structs import replace

from fofoca_cli.sim import snapshot_client
from fofoca_cli.sim.agents_policy import read_settings, to_settings
from fofoca_cli.sim.cluster_files import LIVE, ClusterFiles
from fofoca_cli.sim.description import Description
from fofoca_cli.sim.slurm_site import cluster_of, import_site, rules_of, unsimulated_directives
from fofoca_cli.slurm.site_import.slurm_conf import SlurmSite
from fofoca_cli.slurm_files import read_site
from fofoca_cli.support.exit_codes import CommandError
from scheduler.model.config import PLACEMENT_POLICIES, SchedulerConfig
from scheduler.model.errors import InvalidSpec
from sim.planning.cluster import Cluster, parse_cluster_file, to_cluster
from sim.planning.live_snapshot import SNAPSHOT_BYTES_MAX, Live, parse_live
from sim.replay.engines import ACCOUNTING_LIMITS, without_features
from sim.text_files import Findings, read_text

LIVE_CLUSTER = "live cluster"
TABLES_IGNORED = "the associations and QOS do not apply, because they complete only a slurm.conf"
_SLURM_LINE = re.compile(r"^[ \t]*((NodeName|PartitionName|ClusterName)[ \t]*=|Include[ \t])", re.I | re.M)


def load_description(files: ClusterFiles, *, as_operated: bool = False) -> Description:
    """Read a cluster. The contents of its file determine the format. Without a file, read the live cluster.

    By default, the cluster is described as after an import, and drained nodes are in service. With `as_operated`,
    AccountingStorageEnforce decides whether limits apply, and drained nodes are left out.

    Raises CommandError or SimulationError if a file is invalid.
    """
    path, settings, assoc, qos = files
    path = None if path == LIVE else path
    text = "" if path is None else read_text(path, SNAPSHOT_BYTES_MAX)
    findings = Findings(path or LIVE_CLUSTER)
    is_slurm_conf = bool(_SLURM_LINE.search(text))
    if path is None:
        description = describe_live(snapshot_client.fetch_snapshot(), findings, omits_drained=as_operated)
    elif is_slurm_conf:
        site = import_site(path, assoc, qos)
        description = describe_site(site, findings)
        for directive in site.not_taken:
            findings.assume(f"not imported: {directive}")
        if assoc is None and qos is None and settings is None:
            findings.assume("users and accounts have no limits (add --assoc and --qos to apply them)")
        if settings is None and not site.enforces_limits:
            description = _with_unenforced_limits(description, removes_them=as_operated)
    elif text.lstrip().startswith("{"):
        description = describe_live(parse_live(text, path), findings, omits_drained=as_operated)
    else:
        nodes, slurm, config = parse_cluster_file(text, path, findings)
        description = Description(nodes, findings, config=config, slurm=slurm)
    if (assoc or qos) and not is_slurm_conf:
        findings.assume(TABLES_IGNORED)
    if settings is None:
        return description
    if description.settings:
        findings.assume(f"{settings} replaces all settings of the cluster")
    return description._replace(settings=read_settings(settings), site=None, replaced_settings=description.settings)


def _with_unenforced_limits(description: Description, *, removes_them: bool) -> Description:
    unlimited = without_features(description.settings, ACCOUNTING_LIMITS)
    if unlimited == description.settings:
        return description
    if removes_them:
        description.findings.assume("associations and QOS have no limits without AccountingStorageEnforce=limits")
        return description._replace(settings=unlimited)
    description.findings.assume(
        "the limits of associations and QOS apply, although Slurm ignores them without AccountingStorageEnforce=limits"
    )
    return description


def load_nodes(files: ClusterFiles) -> tuple[Cluster, Findings]:
    """Read a cluster for the placement of pods, which have no queue and get their policy and ratios from options."""
    description = load_description(files)
    if description.settings or description.config != SchedulerConfig():
        description.findings.assume(
            "only the nodes apply to pods, without the cluster's settings, policy and ratios "
            "(use --policy and --overcommit)"
        )
    return description.nodes, description.findings


def included_files(path: str | None) -> list[str]:
    """Return the further files on which a cluster's description depends."""
    if path is None or not Path(path).is_file() or not _SLURM_LINE.search(read_text(path, SNAPSHOT_BYTES_MAX)):
        return []
    return read_site(path, assoc=None).included_files


def describe_site(site: SlurmSite, findings: Findings) -> Description:
    return Description(
        nodes=cluster_of(site),
        findings=findings,
        settings=to_settings(site.settings, findings.path),
        slurm=rules_of(site),
        site=site,
        not_simulated=unsimulated_directives(site),
    )


def describe_live(live: Live, findings: Findings, *, omits_drained: bool = False) -> Description:
    """Describe a snapshot. If its nodes are configured differently, the most common configuration applies."""
    drained = [node.node for node in live.nodes if node.report is not None and node.report.draining]
    if omits_drained:
        live = replace(live, states=live.states | dict.fromkeys(drained, "drained"))
    elif drained:
        findings.assume("drained nodes run jobs, as if they were back in service", ", ".join(drained[:3]))
    nodes = to_cluster(live)
    absent = sorted(live.states.keys() - {spec.name for spec in nodes.specs})
    if absent:
        findings.assume(
            f"{len(absent)} of the {len(live.states)} nodes are left out, because they are out of service",
            ", ".join(absent[:3]),
        )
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
