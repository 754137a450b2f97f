"""`fofoca sim run` with --overcommit, --usage or --failures: simulate the benefits and costs of overcommit.

Tasks arrive and leave at the times in a trace. If there is only a directory of machine recordings, the nodes are kept
as full of such machines as they permit.
"""

import itertools
import os
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

from fofoca_cli import output
from fofoca_cli.sim.inputs import findings_document, format_findings, print_findings
from fofoca_cli.sim.progress import open_result, watching
from fofoca_cli.support.exit_codes import CommandError
lazy from sim.errors import BadValue
lazy from sim.planning.scenario import Scenario
lazy from sim.replay.nodes import NodeSpec
lazy from sim.replay.outages import Outage, by_rate, parse_rate, read_outages
lazy from sim.replay.overcommit import OvercommitResult, Ratios, check_ratios, fill, overcommit
lazy from sim.replay.overcommit_rules import EXPECTED, parse_amount
lazy from sim.replay.recorded import Recordings
lazy from sim.replay.tasks import MeasuredVisit, Visit, Watch, write_csv
lazy from sim.replay.usage import TraceUsage, Usage, parse_model, read_series
lazy from sim.results.report import overcommit_report
lazy from sim.text_files import Findings
lazy from sim.traces.batch_trace import SECONDS_SINCE_1970
lazy from sim.traces.history import read_tasks
lazy from sim.traces.machines import read_machines

AUTO_COMPARISON = "auto,1,2:1,4:1,6:1,5sigma,p99,5sigma+p99"
"""The ratios and rules that are compared when the option is just `--overcommit auto`."""
TRACE = "trace"
DAY_S = 86_400.0
FIGURES: dict[str, Callable[[OvercommitResult], str]] = {
    "PERMITTED": lambda result: str(result.ratios),
    "USABLE CPU": lambda result: f"{result.cpu_committed:.2f}",
    "OVERLOADED": lambda result: f"{result.cpu_over:.3%}",
    "UNMET CPU": lambda result: f"{result.cpu_short:.3%}",
    "MEMORY": lambda result: f"{result.memory_committed:.2f}",
    "KILLED": lambda result: str(result.oom_kills),
    "EVICTED": lambda result: str(result.evicted),
    "REFUSED": lambda result: str(result.refused),
}
"""The table columns for runs with learned ratios.

USABLE CPU is committed CPU relative to capacity, OVERLOADED is the fraction of time with a CPU shortage, and UNMET CPU
is the fraction of demand that was not served.
"""


class PodOptions(NamedTuple):
    """The options of `fofoca sim run` for a replay of pods."""

    pods: str | None
    arrivals: str
    seed: int
    seeds: int
    strict: bool
    as_json: bool
    report: str | None
    csv: str | None
    mapping: str | None
    days: int
    overcommit: str | None
    usage: str | None
    failures: str | None


def play(specs: Sequence[NodeSpec], node_findings: Findings, policies: Sequence[str], options: PodOptions) -> bool:
    """Run every policy at every ratio, print the results and write the files. Return False after Ctrl-C."""
    replay, total, files = _make_replay(specs, options)
    text = "1" if options.overcommit is None else options.overcommit.strip()
    results: list[OvercommitResult] = []
    for policy, ratios in itertools.product(policies, parse_ratios(AUTO_COMPARISON if text == "auto" else text)):
        with watching(f"{policy} {ratios}", total) as watch:
            results.append(replay(policy, ratios, seed=options.seed, watch=watch, landed=bool(options.csv)))
        if not results[-1].complete:
            break
    if options.report:
        with open_result(options.report) as out:
            out.write(overcommit_report(results, title="Overcommit", notes=format_findings(node_findings, *files)))
    if options.csv:
        for result in results:
            name = f"{result.policy}-{result.ratios}".replace(":", "-") if len(results) > 1 else ""
            with open_result(options.csv, name) as out:
                write_csv(out, result.landed)
    _print(results, options.as_json, node_findings, *files)
    return results[-1].complete


def _make_replay(
    specs: Sequence[NodeSpec], options: PodOptions
) -> tuple[Callable[..., OvercommitResult], int, list[Findings]]:
    """Return a function that replays a policy at some ratios, the total of its progress, and the inputs' findings."""
    if options.pods is None:
        source, findings = _recordings(options.usage or "", options.seed)
        until_s = options.days * DAY_S

        def keep_full(policy: str, ratios: Ratios, watch: Watch, **others: Any) -> OvercommitResult:
            others["watch"] = lambda _done, now_s: watch(round(now_s), now_s)
            return fill(specs, source, until_s, policy, ratios, source, **others)

        return keep_full, round(until_s), [findings]
    if options.arrivals != "trace":
        raise CommandError("--overcommit, --usage and --failures require --arrivals trace.")
    visits, findings = read_visits(options.pods, options)
    print_findings(findings)
    usage, usage_findings = read_usage(options.usage, options.seed, visits)
    names = [spec.name for spec in specs]
    outages, others = read_failures(options.failures, names, visits[0].arrive_s, visits[-1].arrive_s, options.seed)
    replay = partial(overcommit, specs, visits, usage=usage, outages=outages)
    return replay, len(visits), [findings, *usage_findings, *others]


def read_visits(path: str, options: PodOptions) -> tuple[list[Visit], Findings]:
    """Read tasks that arrive and leave, and record the period over which averages are taken."""
    visits, findings = read_tasks(path, options.mapping, options.strict)
    span = output.duration(visits[-1].arrive_s - visits[0].arrive_s)
    findings.assume(f"averages cover {span}, from the first arrival to the last")
    return visits, findings


def parse_ratios(text: str) -> list[Ratios]:
    """Parse a list such as `1,1.5,2:1.2,auto`.

    Each item is CPU:MEMORY or a single value. A single ratio applies to both resources, and a single rule only to CPU.
    """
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
    machines, findings = read_machines(directory)
    print_findings(findings, rows="files")
    return Recordings(machines, seed), findings


def read_failures(
    text: str | None, names: Sequence[str], from_s: float, until_s: float, seed: int
) -> tuple[list[Outage], list[Findings]]:
    """Read outages from a file, or generate them from a rate between `from_s` and `until_s`.

    Also return the findings.
    """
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
