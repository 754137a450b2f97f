"""`fofoca sim run` with --overcommit, --usage or --failures: simulate the benefits and costs of overcommit.

Tasks arrive and leave at the times in a trace. If there is only a directory of machine recordings, the nodes are kept
as full of such machines as they permit.
"""

from __future__ import annotations

import itertools
import os
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from node.cli import output
from node.cli.sim.inputs import findings_document, format_findings, print_findings
from node.cli.sim.progress import check_writable, open_result, watching
from node.command_support.exit_codes import CommandError

if TYPE_CHECKING:
    from sim.planning.scenario import Scenario
    from sim.replay.nodes import NodeSpec
    from sim.replay.outages import Outage
    from sim.replay.overcommit import OvercommitResult, Ratios
    from sim.replay.recorded import Recordings
    from sim.replay.tasks import Visit
    from sim.replay.usage import Usage
    from sim.text_files import Findings

AUTO_COMPARISON = "auto,1,2:1,4:1,6:1,5sigma,p99,5sigma+p99"
"""The ratios and rules that are compared when the option is just `--overcommit auto`."""
TRACE = "trace"
DAY_S = 86_400.0
FIGURES: dict[str, Callable[[OvercommitResult], str]] = {
    "PERMITTED": lambda result: str(result.ratios),
    "USABLE CPU": lambda result: f"{result.cpu_committed:.2f}",
    output.heading("OVERLOADED", "TOO LITTLE"): lambda result: f"{result.cpu_over:.3%}",
    output.heading("UNMET CPU", "NOT HAD"): lambda result: f"{result.cpu_short:.3%}",
    "MEMORY": lambda result: f"{result.memory_committed:.2f}",
    "KILLED": lambda result: str(result.oom_kills),
    "EVICTED": lambda result: str(result.evicted),
    "REFUSED": lambda result: str(result.refused),
}
"""The table columns for runs with learned ratios.

USABLE CPU is committed CPU relative to capacity, OVERLOADED is the fraction of time with a CPU shortage, and UNMET CPU
is the fraction of demand that was not served.
"""


def play(
    specs: Sequence[NodeSpec],
    visits: Sequence[Visit],
    policies: Sequence[str],
    files: Sequence[Findings],
    overcommit: str | None,
    usage: str | None,
    failures: str | None,
    seed: int,
    as_json: bool,
    **output_paths: str | None,
) -> bool:
    """Run every policy at every ratio, print the results and write the output files.

    `files` holds the findings of the inputs that were already read. Return False if a run was interrupted.
    """
    from sim.replay.overcommit import overcommit as run

    usage_source, usage_findings = read_usage(usage, seed, visits)
    names = [spec.name for spec in specs]
    outages, outage_findings = read_failures(failures, names, visits[0].arrive_s, visits[-1].arrive_s, seed)

    def play_one(policy: str, ratios: Ratios) -> OvercommitResult:
        with watching(f"{policy} {ratios}", len(visits)) as watch:
            return run(
                specs,
                visits,
                policy,
                ratios,
                usage_source,
                outages,
                seed=seed,
                watch=watch,
                landed=bool(output_paths["csv"]),
            )

    return _play_all(play_one, policies, overcommit, [*files, *usage_findings, *outage_findings], as_json, output_paths)


def fill(
    specs: Sequence[NodeSpec],
    directory: str,
    days: int,
    policies: Sequence[str],
    files: Sequence[Findings],
    overcommit: str | None,
    seed: int,
    as_json: bool,
    **output_paths: str | None,
) -> bool:
    """Like `play`, but keep the nodes full of tasks that are sampled from machine recordings."""
    from sim.replay.overcommit import fill as run

    source, findings = _recordings(directory, seed)
    until_s = days * DAY_S

    def play_one(policy: str, ratios: Ratios) -> OvercommitResult:
        with watching(f"{policy} {ratios}", round(until_s)) as watch:
            return run(
                specs,
                source,
                until_s,
                policy,
                ratios,
                usage=source,
                seed=seed,
                watch=lambda _done, now_s: watch(round(now_s), now_s),
                landed=bool(output_paths["csv"]),
            )

    return _play_all(play_one, policies, overcommit, [*files, findings], as_json, output_paths)


def _play_all(
    play_one: Callable[[str, Ratios], OvercommitResult],
    policies: Sequence[str],
    overcommit: str | None,
    files: Sequence[Findings],
    as_json: bool,
    output_paths: Mapping[str, str | None],
) -> bool:
    for name, path in output_paths.items():
        check_writable(f"--{name}", path)
    text = "1" if overcommit is None else overcommit.strip()
    if text == "auto":
        text = AUTO_COMPARISON
    results: list[OvercommitResult] = []
    for policy, ratios in itertools.product(policies, parse_ratios(text)):
        results.append(play_one(policy, ratios))
        if not results[-1].complete:
            break
    if output_paths["report"]:
        from sim.results.report import overcommit_report

        with open_result(output_paths["report"]) as out:
            out.write(overcommit_report(results, title="Overcommit", notes=format_findings(*files)))
    if output_paths["csv"]:
        from sim.replay.tasks import write_csv

        for result in results:
            name = f"{result.policy}-{result.ratios}".replace(":", "-") if len(results) > 1 else ""
            with open_result(output_paths["csv"], name) as out:
                write_csv(out, result.landed)
    _print(results, as_json, *files)
    return all(result.complete for result in results)


def parse_ratios(text: str) -> list[Ratios]:
    """Parse a list such as `1,1.5,2:1.2,auto`.

    Each item is CPU:MEMORY or a single value. A single ratio applies to both resources, and a single rule only to CPU.
    """
    from sim.errors import BadValue
    from sim.replay.overcommit import Ratios, check_ratios
    from sim.replay.overcommit_rules import EXPECTED, parse_amount

    parsed = []
    for part in text.split(","):
        cpu, colon, memory = part.strip().partition(":")
        try:
            amount = parse_amount(cpu)
            if colon:
                ratios = Ratios(amount, parse_amount(memory))
            elif isinstance(amount, str):
                ratios = Ratios(amount, 1.0)
            else:
                ratios = Ratios(amount, amount)
            parsed.append(check_ratios(ratios))
        except BadValue:
            raise CommandError(
                f"--overcommit: {part!r} is not valid. {EXPECTED} Use CPU:MEMORY, such as 2:1.2, to set them "
                "separately."
            ) from None
    return parsed


def read_usage(text: str | None, seed: int, visits: Sequence[Visit] = ()) -> tuple[Usage | None, list[Findings]]:
    """Return the usage source that --usage selects (a file, a directory, the trace or a model) and its findings."""
    from sim.replay.tasks import MeasuredVisit
    from sim.replay.usage import TraceUsage, parse_model, read_series
    from sim.text_files import Findings

    if text is None:
        return None, []
    if not text:
        raise CommandError("--usage: '' is not valid. Use a file, a directory, 'trace', or a model such as mean=0.4.")
    if text == TRACE and not os.path.exists(text):
        measured = [visit if isinstance(visit, MeasuredVisit) else MeasuredVisit(*visit) for visit in visits]
        findings = Findings("--usage trace")
        if all(visit.used == MeasuredVisit.used for visit in measured):
            findings.assume("the trace has no usage columns, so tasks use their full requests")
        print_findings(findings)
        return TraceUsage.from_visits(measured), [findings]
    if os.path.isdir(text):
        source, findings = _recordings(text, seed)
        return source, [findings]
    if "=" in text and not os.path.exists(text):
        return parse_model(text, seed), []
    series, findings = read_series(text, seed=seed)
    print_findings(findings)
    return series, [findings]


def _recordings(directory: str, seed: int) -> tuple[Recordings, Findings]:
    from sim.replay.recorded import Recordings
    from sim.traces.machines import read_machines

    machines, findings = read_machines(directory)
    print_findings(findings, rows="files")
    return Recordings(machines, seed), findings


def read_failures(
    text: str | None, names: Sequence[str], from_s: float, until_s: float, seed: int
) -> tuple[list[Outage], list[Findings]]:
    """Read outages from a file, or generate them from a rate between `from_s` and `until_s`.

    Also return the findings.
    """
    from sim.replay.outages import by_rate, parse_rate, read_outages
    from sim.text_files import Findings

    if text is None:
        return [], []
    if "=" in text and not os.path.exists(text):
        mean_up_s, mean_down_s = parse_rate(text)
        return by_rate(len(names), until_s, mean_up_s, mean_down_s, seed, from_s), []
    findings = Findings(text, strict=True)
    outages = read_outages(text, names, findings)
    print_findings(findings)
    return outages, [findings]


def read_scenario_failures(scenario: Scenario, text: str | None, seed: int) -> tuple[list[Outage], list[Findings]]:
    """Read or generate the outages of a scenario's hosts. Dates are converted to the trace's relative time."""
    from sim.traces.batch_trace import SECONDS_SINCE_1970

    if text is None:
        return [], []
    submit_s = scenario.source.workload.submit_s
    begin_s = scenario.source.begin_unix_s
    outages, findings = read_failures(text, [host.name for host in scenario.hosts], submit_s[0], submit_s[-1], seed)
    relative = []
    for outage in outages:
        if outage.down_s > SECONDS_SINCE_1970:
            relative.append(outage._replace(down_s=max(0.0, outage.down_s - begin_s), up_s=outage.up_s - begin_s))
        else:
            relative.append(outage)
    return [outage for outage in relative if outage.up_s > 0], findings


def _run_document(result: OvercommitResult) -> dict[str, Any]:
    document = {name: value for name, value in result._asdict().items() if name != "landed"}
    document["ratios"] = result.ratios._asdict()
    document["curve"] = [point._asdict() for point in result.curve]
    document["nodes"] = [node._asdict() for node in result.nodes]
    return document


def _print(results: Sequence[OvercommitResult], as_json: bool, *files: Findings) -> None:
    runs = [_run_document(result) for result in results]
    if as_json:
        document = runs[0] if len(runs) == 1 else {"runs": runs}
        output.print_json({**document, **findings_document(*files)})
        return
    if any(isinstance(ratio, str) for result in results for ratio in result.ratios):
        output.print_table(
            list(FIGURES), [[format_cell(result) for format_cell in FIGURES.values()] for result in results]
        )
        return
    names = [name for name in runs[0] if name not in ("policy", "ratios", "complete", "curve", "nodes")]
    titles = [f"{result.policy} {result.ratios}" for result in results]
    output.print_table(["", *titles], [[name, *(_cell(run[name]) for run in runs)] for name in names])


def _cell(value: Any) -> str:
    return f"{value:.4f}" if isinstance(value, float) else str(value)
