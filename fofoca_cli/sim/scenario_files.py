"""Read an existing cluster and its job history as a scenario, from files or from the live cluster."""

import sys
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from fofoca_cli.sim.agents_policy import (
    note_split_jobs,
    record_rejected_jobs,
)
from fofoca_cli.sim.changes import Changes, Study, begin_study
from fofoca_cli.sim.cluster_files import LIVE, ClusterFiles, parse_files
from fofoca_cli.sim.inputs import ANY_SIZE, print_findings
from fofoca_cli.sim.period import EVERYTHING, Selection, select_history
from fofoca_cli.sim.progress import open_result
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import CommandError
lazy from fofoca_cli.commands.history import TaskExport
lazy from fofoca_cli.sim.loader import load_description
lazy from scheduler.home.history import EndedTask
lazy from sim.planning.live_snapshot import Live
lazy from sim.planning.scenario import Scenario
lazy from sim.planning.verdict import Doubt, gap_doubts
lazy from sim.purchase.live import unserved_jobs, with_excess_waiting
lazy from sim.purchase.offers import Offer
lazy from sim.replay.jobs import AGENTS
lazy from sim.replay.workload import Workload
lazy from sim.text_files import Findings
lazy from sim.traces.batch import read_batch
lazy from sim.traces.batch_trace import BatchTrace
lazy from sim.traces.history import write_history


class Inputs(NamedTuple):
    """The existing cluster with its history, a name for it, and the diagnostics of the inputs."""

    scenario: "Scenario"
    name: str
    findings: "list[Findings]"
    live_history: "tuple[Live, Sequence[EndedTask]] | None"
    """The snapshot and the finished tasks, if the history is that of the live cluster."""
    proposed: "Scenario | None"
    """The cluster after the changes, if there are any."""
    gaps: "Sequence[Doubt]" = ()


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
    files = parse_files(slurm_conf or cluster, settings=settings, assoc=assoc, qos=qos)
    scenario, _, findings, *_ = read_inputs(trace, files, mapping, strict)
    print_findings(*findings, rows="jobs")
    return scenario


def read_inputs(
    trace: str | None,
    files: ClusterFiles,
    mapping: str | None = None,
    strict: bool = False,
    *,
    needs_history: bool = True,
    changes: Changes | None = None,
    offers: Sequence[Offer] = (),
    selection: Selection = EVERYTHING,
) -> Inputs:
    """Read the inputs. Without a trace and without `needs_history`, a snapshot file stands for its services alone."""
    description = load_description(files)
    if trace is None and (description.site or mapping):
        raise CommandError("There are no jobs to replay. Specify a TRACE, such as the output of sacct.")
    cluster = None if files.cluster == LIVE else files.cluster
    findings = description.findings
    live = description.live
    plans_only_services = cluster and live and not needs_history
    if cluster and live and not trace and needs_history:
        print(
            f"{cluster} has no history, so the plan reads that of the live cluster. To plan offline, specify a TRACE, "
            "or plan only services with --service-growth 0%.",
            file=sys.stderr,
        )
    finished = None if trace or plans_only_services else _finished_tasks(findings)
    if trace:
        source = read_batch(trace, ANY_SIZE, False, strict, mapping, slurm=description.slurm)
    else:
        source = _history(finished or (), live, strict)
    study = begin_study(description, changes or {}, offers=offers)
    live_history = (live, finished) if live and finished is not None else None
    return _inputs(study, select_history(source, selection), live_history)


def _inputs(study: Study, source: BatchTrace, live_history: tuple[Live, Sequence[EndedTask]] | None) -> Inputs:
    description = study.recorded
    live = description.live
    findings = description.findings
    scenario = study.past(source)
    proposed = None
    if study.changes:
        study.require_fixed_ratios()
        proposed = study.proposed.scenario(source)
        if live is not None and study.proposed.ratio_changes != description.ratio_changes:
            proposed = with_excess_waiting(proposed, live, study.proposed.ratio_changes)
        proposed = study.changed(proposed)
    if not len(source.workload):
        if not scenario.services:
            raise CommandError("The cluster has no finished batch jobs and no services. Specify a TRACE to plan with.")
        return Inputs(scenario, "the cluster's services", [findings], live_history, proposed)
    sides = [scenario, proposed or scenario]
    fits_a_pool = all(max(source.workload.needs) <= side.processors and not side.settings for side in sides)
    if fits_a_pool and all(side.default_policy() != AGENTS for side in sides):
        policy = scenario.default_policy()
        scenario = scenario._replace(policy=policy)
        proposed = proposed and proposed._replace(policy=policy)
    else:
        note_queue_assumptions(scenario)
        if proposed is not None:
            proposed.note_omissions(source.bad)
    name = description.slurm.cluster_name or source.workload.name
    gaps = gap_doubts(study.gaps(scenario, proposed or scenario))
    return Inputs(scenario, name, [findings, source.bad], live_history, proposed, gaps)


def note_queue_assumptions(scenario: Scenario) -> None:
    """Record the jobs that the cluster splits or rejects, and the features that the replay omits."""
    source = scenario.source
    assert scenario.cluster is not None
    note_split_jobs(source, scenario.cluster.types)
    queue = scenario.queue()
    record_rejected_jobs(queue, source, source.bad)
    if queue.has_unequal_shares:
        source.bad.assume("some jobs fit only with unequal shares, and the fast queue for long histories skips them")
    scenario.note_omissions(source.bad)


def _finished_tasks(findings: Findings) -> list[EndedTask]:
    agents = connect.agents()
    export = TaskExport(agents)
    tasks = list(export.tasks(node["name"] for node in agents.list_nodes().json()))
    for note in export.notes:
        findings.assume(note[0].lower() + note[1:].rstrip("."))
    if missing := export.missing:
        findings.assume(f"{', '.join(missing)} did not respond, so the jobs that were submitted there are missing")
    return tasks


def _history(tasks: Sequence[EndedTask], live: Live | None, strict: bool) -> BatchTrace:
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
