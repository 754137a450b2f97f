"""`fofoca sim site`: import a Slurm site's nodes and rules, and replay its history with the agents' queue."""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from node.cli.output import print_json, print_table
from node.cli.sim.agents_policy import print_validation, record_rejected_jobs
from node.cli.sim.changes import Changes, Study, begin_study, change_options, describe_changes
from node.cli.sim.inputs import findings_document, format_findings, print_findings, strict_option
from node.cli.sim.period import period_options, select_period
from node.cli.sim.progress import check_writable, open_result, progress_counter, watching
from node.command_support import exit_codes as failures
from node.command_support.exit_codes import CommandError

if TYPE_CHECKING:
    from node.slurm.site_import.slurm_conf import SlurmSite
    from sim.planning.cluster import Cluster
    from sim.planning.site import Alternative
    from sim.replay.jobs import Schedule
    from sim.results.waits import Groups
    from sim.traces.batch import SlurmRules
    from sim.traces.batch_trace import BatchTrace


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
@period_options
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
    since: str | None,
    until: str | None,
) -> None:
    """Convert a slurm.conf to a cluster file and settings, and list the directives that were not imported.

    With --sacct, also replay the site's jobs with the agents' queue: once unchanged, and once for each of several
    changes. The changes are an extra node, a third of the nodes down on a Tuesday, a per-user limit, preemption and
    deeper backfilling, unless options such as --set describe another change. The simulated mean waits are shown next
    to the actual waits from the dump. docs/reference/trace-formats.md has the sacct command.

    \b
    fofoca sim site /etc/slurm/slurm.conf --sacct DUMP --report weeks.html
    """
    from node.cli.sim.loader import describe_site
    from node.cli.sim.slurm_site import import_site
    from sim.text_files import Findings
    from sim.traces.batch import read_batch

    if report is not None and dump is None:
        raise CommandError("--report can only be used with --sacct.")
    if dump is None and (changes or since or until):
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
    if not _replay(slurm_site, study, select_period(source, since, until), as_json=as_json, report=report):
        raise CommandError("The replay was interrupted, so the results are partial.", failures.INTERRUPTED)


def _write(directory: Path, cluster: Cluster, rules: SlurmRules, settings: list[dict[str, Any]]) -> None:
    from scheduler.settings.store import ENTRIES_MAX
    from sim.planning.cluster import format_rules, format_types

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


def _replay(slurm_site: SlurmSite, study: Study, source: BatchTrace, **out: Any) -> bool:
    """Replay the jobs unchanged and in each scenario. Return False if the replay was interrupted."""
    from sim.planning.site import Alternative, build_alternatives, replay_site
    from sim.results.validation import validate
    from sim.results.waits import waits_columns, warn_about_long_tail

    if slurm_site.counts_memory and not source.knows_memory:
        source.bad.assume("the dump has no AllocTRES column, so memory and GPUs are ignored")
    baseline, *variants = build_alternatives(source, study.recorded.nodes, study.recorded.settings)
    if study.changes:
        question = f"What would change with {', '.join(describe_changes(study.changes))}?"
        future = study.future(source)
        future.note_omissions(source.bad)
        variants = [Alternative("changed", question, future, study.caveats(baseline.scenario, future))]
    baseline.scenario.note_omissions(source.bad)
    record_rejected_jobs(baseline.scenario.queue(), source, source.bad)
    source.bad.assume("the nodes are empty before the first job, and no user has any past fair-share usage")
    with watching(baseline.name, len(source.workload)) as watch:
        baseline_schedule = replay_site(baseline, watch)
    warn_about_long_tail(baseline_schedule, source.bad)
    print_findings(source.bad, rows="jobs")
    print_validation(validate(baseline_schedule, source.left_out))
    played = {baseline.name: baseline_schedule}
    if baseline_schedule.complete:
        played |= _what_ifs(variants)
    changes = [alternative for alternative in (baseline, *variants) if alternative.name in played]
    schedules = [played[alternative.name] for alternative in changes]
    columns = waits_columns(schedules)
    _print_results(slurm_site, source, changes, schedules, columns, len(variants) + 1, **out)
    return len(changes) > len(variants)


def _what_ifs(changes: Sequence[Alternative]) -> dict[str, Schedule]:
    """Return the schedule of each scenario by name. After Ctrl-C, return only the completed scenarios."""
    from sim.planning.site import replay_all

    played: dict[str, Schedule] = {}
    with suppress(KeyboardInterrupt):
        advance = progress_counter(len(changes))
        for schedule in replay_all(changes):
            played[schedule.policy] = schedule
            advance()
    return played


def _print_results(
    slurm_site: SlurmSite,
    source: BatchTrace,
    changes: Sequence[Alternative],
    schedules: Sequence[Schedule],
    columns: Mapping[str, Groups],
    planned: int,
    as_json: bool,
    report: str | None,
) -> None:
    from sim.planning.site import BASELINE, answers_of, site_report
    from sim.results.validation import validate
    from sim.results.waits import rows_of

    note_lines = [f"not imported: {setting}" for setting in slurm_site.not_taken]
    note_lines += format_findings(source.bad, rows="jobs")
    if not schedules[0].complete or len(changes) < planned:
        note_lines.insert(0, "The replay was interrupted, so some scenarios are missing.")
    if report is not None:
        with open_result(report) as out:
            out.write(site_report(slurm_site.name, source, changes, schedules, columns, note_lines))
    answers = answers_of(changes, schedules, columns)
    if as_json:
        waits = {name: {key: waits._asdict() for key, waits in groups.items()} for name, groups in columns.items()}
        metadata = {"validation": validate(schedules[0], source.left_out).document(), **findings_document(source.bad)}
        print_json({"waits": waits, "answers": dict(answers), "not_taken": slurm_site.not_taken, **metadata})
        return
    print_table(["mean wait", "jobs", *columns], rows_of(columns, columns[BASELINE]))
    for question, answer in answers:
        print(f"\n{question}\n  {answer}")
