"""Read an existing cluster and its job history as a scenario, from files or from the live cluster."""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

from node.cli.sim import snapshot_client
from node.cli.sim.agents_policy import (
    Settings,
    applicable_settings,
    note_split_jobs,
    read_settings,
    record_rejected_jobs,
    to_settings,
)
from node.cli.sim.inputs import print_findings
from node.cli.sim.progress import open_result
from node.cli.sim.site import cluster_of, read_site, with_slurm_memory
from node.command_support import connect
from node.command_support.exit_codes import CommandError

if TYPE_CHECKING:
    from sim.planning.cluster import Cluster
    from sim.planning.scenario import Scenario
    from sim.text_files import Findings
    from sim.traces.batch_trace import BatchTrace

ANY_SIZE = 1 << 30


def read_scenario(
    trace: str, *, slurm_conf: str | None = None, assoc: str | None = None, qos: str | None = None,
    cluster: str | None = None, settings: str | None = None, mapping: str | None = None, strict: bool = False,
) -> Scenario:  # fmt: skip
    """Return the scenario that `fofoca sim plan` builds from the options of the same names.

    Like the command, this function prints the skipped rows and its assumptions to standard error.
    """
    scenario, _, findings = read_inputs(trace, slurm_conf, assoc, cluster, settings, mapping, strict, qos)
    print_findings(*findings, rows="jobs")
    return scenario


def read_inputs(
    trace: str | None, slurm_conf: str | None, assoc: str | None, cluster: str | None, settings: str | None,
    mapping: str | None, strict: bool, qos: str | None,
) -> tuple[Scenario, str, list[Findings]]:  # fmt: skip
    """Return the existing cluster with its history, a name for it, and the diagnostics of the inputs."""
    from sim.planning.scenario import Scenario, default_policy
    from sim.replay.jobs import AGENTS
    from sim.text_files import Findings
    from sim.traces.batch import read_batch

    if slurm_conf is not None and cluster is not None:
        raise CommandError("--slurm-conf cannot be combined with --cluster, because both describe the existing nodes.")
    if (assoc or qos) and slurm_conf is None:
        raise CommandError(f"{'--assoc' if assoc else '--qos'} can only be used with --slurm-conf.")
    if trace is None and (slurm_conf or mapping):
        raise CommandError("There are no jobs to replay. Specify a TRACE, such as the output of sacct.")
    findings = Findings(slurm_conf or cluster or "live cluster")
    site = None if slurm_conf is None else read_site(slurm_conf, assoc, qos)
    if site is None:
        nodes, rules = _nodes_and_settings(cluster, findings)
    else:
        nodes, rules = cluster_of(site), to_settings(site.settings, findings.path)
        for each in site.not_taken:
            findings.assume(f"not imported: {each}")
        if assoc is None and qos is None and settings is None:
            findings.assume("users and accounts have no limits (add --assoc and --qos to apply them)")
    source = _live_history(strict) if trace is None else read_batch(trace, ANY_SIZE, False, strict, mapping)
    rules = rules if settings is None else read_settings(settings, [AGENTS])
    rules = applicable_settings(source, rules, source.bad, on_nodes=True)
    if site is not None:
        source = with_slurm_memory(site, source, findings)
    fits_pool = max(source.workload.needs) <= nodes.processors and all(each.speed == 1 for each in nodes.types)
    policy = default_policy(source, on_nodes=True) if fits_pool and not rules else AGENTS
    scenario = Scenario(source, nodes, rules, policy)
    if policy == AGENTS:
        note_split_jobs(source, nodes.types)
        record_rejected_jobs(scenario.queue(), source, source.bad)
    return scenario, (site and site.name) or source.workload.name, [findings, source.bad]


def _nodes_and_settings(path: str | None, findings: Findings) -> tuple[Cluster, Settings]:
    from sim.planning.cluster import read_cluster
    from sim.planning.live_snapshot import SNAPSHOT_BYTES_MAX, read_live
    from sim.purchase.live import batch_capacity
    from sim.text_files import read_text

    if path is None:
        return batch_capacity(snapshot_client.fetch_snapshot(), findings)
    if read_text(path, SNAPSHOT_BYTES_MAX).lstrip().startswith("{"):
        return batch_capacity(read_live(path), findings)
    return read_cluster(path, findings), ()


def _live_history(strict: bool) -> BatchTrace:
    from node.cli.commands.history import fetch_finished_tasks
    from sim.traces.batch import read_batch
    from sim.traces.history import write_history

    agents, missing = connect.agents(), list[str]()
    tasks = list(fetch_finished_tasks(agents, [each["name"] for each in agents.list_nodes().json()], None, missing))
    if not any(each.kind == "batch" and each.started_unix_s for each in tasks):
        raise CommandError("The cluster's history has no finished batch jobs. Specify a TRACE to plan with.")
    with TemporaryDirectory() as directory:
        path = Path(directory, "history")
        with open_result(str(path)) as out:
            write_history(out, tasks)
        source = read_batch(path, ANY_SIZE, strict=strict)
    source.bad.path = "history"
    if missing:
        source.bad.assume(f"{', '.join(missing)} did not respond, so the jobs that were submitted there are missing")
    return source
