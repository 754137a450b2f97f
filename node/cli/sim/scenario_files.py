"""Read an existing cluster and its job history as a scenario, from files or from the live cluster."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, NamedTuple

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
from node.cli.sim.site import cluster_of, read_site, rules_of
from node.command_support import connect
from node.command_support.exit_codes import CommandError

if TYPE_CHECKING:
    from scheduler.home.history import EndedTask
    from sim.planning.live_snapshot import Live
    from sim.planning.scenario import Scenario
    from sim.text_files import Findings
    from sim.traces.batch_trace import BatchTrace

ANY_SIZE = 1 << 30


class Inputs(NamedTuple):
    """The existing cluster with its history, a name for it, and the diagnostics of the inputs."""

    scenario: Scenario
    name: str
    findings: list[Findings]
    live_history: tuple[Live, Sequence[EndedTask]] | None
    """The snapshot and the finished tasks, if the history is that of the live cluster."""


def read_scenario(
    trace: str,
    *,
    slurm_conf: str | None = None,
    assoc: str | None = None,
    qos: str | None = None,
    cluster: str | None = None,
    settings: str | None = None,
    mapping: str | None = None,
    strict: bool = False,
) -> Scenario:
    """Return the scenario that `fofoca sim plan` builds from the options of the same names.

    Like the command, this function prints the skipped rows and its assumptions to standard error.
    """
    scenario, _, findings, _ = read_inputs(
        trace, slurm_conf, assoc, cluster=cluster, settings=settings, mapping=mapping, strict=strict, qos=qos
    )
    print_findings(*findings, rows="jobs")
    return scenario


def read_inputs(
    trace: str | None,
    slurm_conf: str | None,
    assoc: str | None,
    cluster: str | None,
    settings: str | None,
    mapping: str | None,
    strict: bool,
    qos: str | None,
    *,
    needs_history: bool = True,
) -> Inputs:
    """Read the inputs. Without a trace and without `needs_history`, a snapshot file stands for its services alone."""
    from sim.planning.cluster import read_cluster_and_rules
    from sim.planning.scenario import Scenario, default_policy
    from sim.purchase.live import batch_capacity, service_replicas
    from sim.replay.jobs import AGENTS
    from sim.text_files import Findings
    from sim.traces.batch import NO_RULES, read_batch

    _check_options(trace, slurm_conf, assoc, qos, cluster, mapping)
    findings = Findings(slurm_conf or cluster or "live cluster")
    site = None if slurm_conf is None else read_site(slurm_conf, assoc, qos)
    live = None if site else _snapshot(cluster)
    plans_only_services = cluster and live and not needs_history
    finished = None if trace or plans_only_services else _finished_tasks(findings)
    slurm = rules_of(site) if site else NO_RULES
    rules: Settings = ()
    if site is not None:
        nodes = cluster_of(site)
        rules = to_settings(site.settings, findings.path)
        for setting in site.not_taken:
            findings.assume(f"not imported: {setting}")
        if assoc is None and qos is None and settings is None:
            findings.assume("users and accounts have no limits (add --assoc and --qos to apply them)")
    elif live is None:
        nodes, slurm = read_cluster_and_rules(str(cluster), findings)
    if trace:
        source = read_batch(trace, ANY_SIZE, False, strict, mapping, slurm=slurm)
    else:
        source = _history(finished or (), live, strict)
    if live is not None:
        nodes, rules = batch_capacity(live, findings, has_jobs=bool(len(source.workload)))
    services = service_replicas(live) if live else []
    live_history = (live, finished) if live and finished is not None else None
    if not len(source.workload):
        if not services:
            raise CommandError("The cluster has no finished batch jobs and no services. Specify a TRACE to plan with.")
        return Inputs(Scenario(source, nodes, services=services), "the cluster's services", [findings], live_history)
    if settings is not None:
        rules = read_settings(settings, [AGENTS])
    rules = applicable_settings(source, rules, source.bad, on_nodes=True)
    has_default_speed = all(node_type.speed == 1 for node_type in nodes.types)
    fits_pool = max(source.workload.needs) <= nodes.processors and has_default_speed
    policy = default_policy(source, on_nodes=True) if fits_pool and not rules else AGENTS
    scenario = Scenario(source, nodes, rules, policy, services=services)
    if policy == AGENTS:
        note_split_jobs(source, nodes.types)
        record_rejected_jobs(scenario.queue(), source, source.bad)
    name = site.name if site and site.name else source.workload.name
    return Inputs(scenario, name, [findings, source.bad], live_history)


def _check_options(
    trace: str | None,
    slurm_conf: str | None,
    assoc: str | None,
    qos: str | None,
    cluster: str | None,
    mapping: str | None,
) -> None:
    if slurm_conf is not None and cluster is not None:
        raise CommandError("--slurm-conf cannot be combined with --cluster, because both describe the existing nodes.")
    if (assoc or qos) and slurm_conf is None:
        raise CommandError(f"{'--assoc' if assoc else '--qos'} can only be used with --slurm-conf.")
    if trace is None and (slurm_conf or mapping):
        raise CommandError("There are no jobs to replay. Specify a TRACE, such as the output of sacct.")


def _snapshot(path: str | None) -> Live | None:
    """Return the live cluster or the snapshot in a file. Return None if the file is a cluster file."""
    from sim.planning.live_snapshot import SNAPSHOT_BYTES_MAX, parse_live
    from sim.text_files import read_text

    if path is None:
        return snapshot_client.fetch_snapshot()
    text = read_text(path, SNAPSHOT_BYTES_MAX)
    return parse_live(text, path) if text.lstrip().startswith("{") else None


def _finished_tasks(findings: Findings) -> list[EndedTask]:
    from node.cli.commands.history import TaskExport

    agents = connect.agents()
    export = TaskExport(agents)
    tasks = list(export.tasks(node["name"] for node in agents.list_nodes().json()))
    for note in export.notes:
        findings.assume(note[0].lower() + note[1:].rstrip("."))
    if missing := export.missing:
        findings.assume(f"{', '.join(missing)} did not respond, so the jobs that were submitted there are missing")
    return tasks


def _history(tasks: Sequence[EndedTask], live: Live | None, strict: bool) -> BatchTrace:
    from sim.purchase.live import unserved_jobs
    from sim.replay.workload import Workload
    from sim.text_files import Findings
    from sim.traces.batch import read_batch
    from sim.traces.batch_trace import BatchTrace
    from sim.traces.history import write_history

    if not any(task.kind == "batch" and task.started_unix_s for task in tasks):
        return BatchTrace(Workload("history"), 0, Findings("history"), {})
    with TemporaryDirectory() as directory:
        path = Path(directory, "history")
        with open_result(str(path)) as out:
            write_history(out, tasks)
        source = read_batch(path, ANY_SIZE, strict=strict)
    source.bad.path = "history"
    if not live:
        return source
    return source._replace(unserved=list(unserved_jobs(live, tasks, source.begin_unix_s)))
