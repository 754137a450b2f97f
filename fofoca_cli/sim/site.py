"""`fofoca sim site`: import a Slurm site's nodes and rules, and replay its history with the agents' queue."""

import json
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from fofoca_cli.output import print_json, print_table
from fofoca_cli.sim.agents_policy import print_validation, record_rejected_jobs
from fofoca_cli.sim.changes import Changes, Study, begin_study, change_options, describe_changes
from fofoca_cli.sim.inputs import findings_document, format_findings, print_findings, strict_option
from fofoca_cli.sim.period import Selection, select_history, selection_options
from fofoca_cli.sim.progress import check_writable, open_result, watching, with_count
from fofoca_cli.support import exit_codes as failures
from fofoca_cli.support.exit_codes import CommandError
lazy from fofoca_cli.sim.loader import describe_site
lazy from fofoca_cli.sim.slurm_site import import_site
lazy from fofoca_cli.slurm.site_import.slurm_conf import SlurmSite
lazy from scheduler.settings.store import ENTRIES_MAX
lazy from sim.planning.cluster import Cluster, format_rules, format_types
lazy from sim.planning.compare import compare_clusters, compare_once
lazy from sim.planning.scenario import Scenario
lazy from sim.planning.site import BASELINE, Alternative, build_alternatives
lazy from sim.planning.sweep import sweep
lazy from sim.planning.verdict import Verdict, verdict_of
lazy from sim.planning.waste import waste_of
lazy from sim.replay.jobs import Schedule
lazy from sim.results.report import batch_report, text_table
lazy from sim.results.validation import UNRELIABLE, validate
lazy from sim.results.waits import rows_of, waits_columns, waits_table, warn_about_long_tail
lazy from sim.text_files import Findings
lazy from sim.traces.batch import SlurmRules, read_batch
lazy from sim.traces.batch_trace import BatchTrace


@click.command(short_help="Import a Slurm site and replay its history.")
@click.argument("conf", metavar="SLURM.CONF")
@click.option("--sacct", "dump", metavar="DUMP",
    help="Several weeks of `sacct` output, to replay with and without changes.")  # fmt: skip
@click.option("--assoc", metavar="FILE",
    help="Output of `sacctmgr --parsable2 show associations`, for accounts, shares and limits.")  # fmt: skip
@click.option("--qos", metavar="FILE", help="Output of `sacctmgr --parsable2 show qos`, for QOS and their limits.")
@click.option("-o", "--output", metavar="DIR", default=".", show_default=True,
              help="Directory for cluster.toml and settings.json, which `fofoca sim run` and `fofoca settings load` "
                   "can "
                   "read.")  # fmt: skip
@change_options()
@selection_options
@strict_option
@click.option("--json", "as_json", is_flag=True, help="Print the wait times as JSON.")
@click.option("--report", metavar="OUT.html", help="Write an HTML report with tables and plots.")
def site(
    conf: str,
    dump: str | None,
    assoc: str | None,
    qos: str | None,
    output: str,
    strict: bool,
    as_json: bool,
    report: str | None,
    changes: Changes,
    selection: Selection,
) -> None:
    """Convert a slurm.conf to a cluster file and settings, and list the directives that were not imported.

    With --sacct, also replay the site's jobs with the agents' queue: once unchanged, and once for each of several
    changes. The changes are an extra node, a third of the nodes down on a Tuesday, a per-user limit, preemption and
    deeper backfilling. Options such as --set select another change, as in `fofoca sim compare`. The simulated mean
    waits are shown next to the actual ones. docs/reference/trace-formats.md has the sacct command.

    \b
    fofoca sim site /etc/slurm/slurm.conf --sacct DUMP --report weeks.html
    """
    if report is not None and dump is None:
        raise CommandError("--report can only be used with --sacct.")
    if dump is None and (changes or any(selection)):
        raise CommandError("Changes and periods apply to a replay, and not to the import. Add --sacct DUMP.")
    check_writable("--report", report)
    slurm_site = import_site(conf, assoc, qos)
    for setting in slurm_site.not_taken:
        print(f"not imported: {setting}", file=sys.stderr)
    description = describe_site(slurm_site, Findings(conf))
    study = begin_study(description, changes)
    _write(Path(output), description.nodes, description.slurm, slurm_site.settings)
    if dump is None:
        return
    source = read_batch(dump, description.nodes.processors, strict=strict, slurm=description.slurm)
    if not _replay(slurm_site, study, select_history(source, selection), as_json=as_json, report=report):
        raise CommandError("The replay was interrupted, so the results are partial.", failures.INTERRUPTED)


def _write(directory: Path, cluster: Cluster, rules: SlurmRules, settings: list[dict[str, Any]]) -> None:
    try:
        directory.mkdir(parents=True, exist_ok=True)
        cluster_path = _write_new(directory / "cluster.toml", f"{format_rules(rules)}\n{format_types(cluster.types)}")
        settings_path = _write_new(directory / "settings.json", json.dumps(settings, indent=2) + "\n")
    except OSError as error:
        raise CommandError(f"--output: Cannot write to {directory}: {error.strerror}.") from None
    if len(settings) > ENTRIES_MAX:
        limit_text = f"a live cluster accepts at most {ENTRIES_MAX:,}"
        print(f"settings.json has {len(settings):,} settings, but {limit_text}", file=sys.stderr)
    counts = f"{cluster.processors} processors on {sum(node_type.count for node_type in cluster.types)} nodes"
    print(f"{cluster_path}, {settings_path}: {counts}, {len(settings)} settings", file=sys.stderr)


def _write_new(path: Path, text: str) -> Path:
    """Write a file and return its path. If the file exists with other contents, use a numbered name instead."""
    target = path
    number = 1
    while target.exists() and target.read_bytes() != text.encode():
        number += 1
        target = path.with_stem(f"{path.stem}-{number}")
    if target != path:
        print(f"{path} differs from this import and was not overwritten", file=sys.stderr)
    target.write_bytes(text.encode())
    return target


def _replay(slurm_site: SlurmSite, study: Study, source: BatchTrace, *, as_json: bool, report: str | None) -> bool:
    """Replay the jobs unchanged and in each scenario. Return False if the replay was interrupted."""
    if slurm_site.counts_memory and not source.knows_memory:
        source.bad.assume("the dump has no AllocTRES column, so memory and GPUs are ignored")
    baseline, *variants = build_alternatives(source, study.recorded.nodes, study.recorded.settings)
    if study.changes:
        question = f"What would change with {', '.join(describe_changes(study.changes))}?"
        variants = [Alternative("changed", question, study.future(source))]
        variants[0].scenario.note_omissions(source.bad)
    baseline.scenario.note_omissions(source.bad)
    record_rejected_jobs(baseline.scenario.queue(), source, source.bad)
    source.bad.assume("the nodes are empty before the first job, and no user has any past fair-share usage")
    with watching(BASELINE, len(source.workload)) as watch:
        recorded = baseline.scenario.replay(watch)._replace(policy=BASELINE)
    warn_about_long_tail(recorded, source.bad)
    print_findings(source.bad, rows="jobs")
    validation = validate(recorded, source.left_out)
    print_validation(validation)
    verdicts, schedules = _answers(study, baseline.scenario, recorded, variants if recorded.complete else [])
    answers = {question: verdict.text for question, verdict in verdicts.items()}
    is_complete = len(answers) == len(variants)
    columns = waits_columns(schedules)
    waste = waste_of(baseline.scenario)
    if report is not None:
        notes = [] if is_complete else ["The replay was interrupted, so some scenarios are missing."]
        notes += [f"not imported: {setting}" for setting in slurm_site.not_taken]
        notes += format_findings(source.bad, rows="jobs")
        pairs = list(answers.items())
        trust = "How far can these answers be trusted?", validation.describe()
        pairs.insert(0 if validation.verdict == UNRELIABLE else 1, trust)
        name = slurm_site.name or source.workload.name
        tables = [waits_table(columns, columns[BASELINE]), *(text_table(*table) for table in waste.tables())]
        with open_result(report) as out:
            out.write(batch_report(schedules, name, notes, tables, source.begin_unix_s, pairs))
    if as_json:
        waits = {name: {key: waits._asdict() for key, waits in groups.items()} for name, groups in columns.items()}
        metadata = {"validation": validation.document(), "waste": waste.document(), **findings_document(source.bad)}
        print_json({"waits": waits, "answers": answers, "not_taken": slurm_site.not_taken, **metadata})
    else:
        print_table(["mean wait", "jobs", *columns], rows_of(columns, columns[BASELINE]))
        if waste.sentences():
            print("\n" + " ".join(waste.sentences()))
        for question, answer in answers.items():
            print(f"\n{question}\n  {answer}")
    for verdict in verdicts.values() if study.changes else ():  # The typical changes only illustrate the import.
        verdict.require_answer()
    return is_complete


def _answers(
    study: Study, past: Scenario, recorded: Schedule, variants: Sequence[Alternative]
) -> tuple[dict[str, Verdict], list[Schedule]]:
    """Return the verdict for each question, and all schedules. After Ctrl-C, the unfinished ones are missing."""
    played: dict[str, Schedule] = {}
    verdicts = {}
    with suppress(KeyboardInterrupt):  # The last variant is the slowest, so it starts first.
        scenarios = {variant.name: variant.scenario for variant in reversed(variants)}
        runs = [{"name": name} for name in scenarios]
        for run, result in with_count(sweep(runs, lambda run: {"done": scenarios[run["name"]].replay()}), len(runs)):
            played[run["name"]] = result["done"]
    for name, question, future in variants:
        if name in played and study.changes:
            (comparison,) = compare_clusters([past, future])
            gaps = study.gaps(past, future)
            verdicts[question] = verdict_of(replace(comparison, not_simulated=gaps))
        elif name in played:  # One replay cannot distinguish the gain or loss of a group from chance.
            verdicts[question] = verdict_of(compare_once(past, future, recorded, played[name]))._replace(groups=())
    schedules = [played[name]._replace(policy=name) for name, _, _ in variants if name in played]
    return verdicts, [recorded, *schedules]
