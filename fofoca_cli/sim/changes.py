"""A study of changes: one recorded cluster, and a future that differs from it by the options in `KINDS`.

Only the recorded cluster may be validated, and only the future receives the changes.
"""

import functools
import re
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import click
lazy from msgspec.structs import replace

from fofoca_cli.sim.inputs import ANY_SIZE, Command, print_findings
from fofoca_cli.sim.overcommit import parse_ratios, read_scenario_failures
from fofoca_cli.support.exit_codes import CommandError
from node.base.notation.host_lists import expand_hosts
from node.base.notation.quantities import parse_duration, parse_size
from scheduler.model.formatting import pluralize
lazy from fofoca_cli.sim.compare_gaps import unsimulated_changes
lazy from fofoca_cli.sim.description import Description
lazy from fofoca_cli.sim.set_option import with_settings
lazy from scheduler.model.errors import InvalidSpec
lazy from scheduler.model.settings import Power
lazy from scheduler.policy_loading import load_function
lazy from sim.planning.cluster import GPU_BYTES_MIN, NodeType, parse_node_type, warn_about_node_sizes
lazy from sim.planning.scenario import Scenario
lazy from sim.planning.submit_rule import with_submit_rule
lazy from sim.planning.thrift import Sharing, with_shared_gpus, with_smaller_requests
lazy from sim.purchase.future import after_removal
lazy from sim.purchase.growth import busiest_period, grow, with_added_jobs
lazy from sim.purchase.offers import Expansion, Offer
lazy from sim.purchase.request import check_growth
lazy from sim.results.lost_work import EXPORT_USAGE
lazy from sim.text_files import Findings
lazy from sim.traces.batch import read_batch
lazy from sim.traces.batch_trace import BatchTrace

_ADDITION = re.compile(r"([1-9][0-9]{0,5})x([A-Za-z0-9][A-Za-z0-9._-]{0,62})")

Changes = Mapping[str, Any]
"""The value of each option of `KINDS` that the user gave, by its name."""


class Study(NamedTuple):
    """The cluster on which a history was recorded, and the proposed one. Create it with `begin_study`."""

    recorded: "Description"
    proposed: "Description"
    changes: Changes
    offers: "Sequence[Offer]" = ()
    """The node types of --node-type."""

    def past(self, source: BatchTrace) -> Scenario:
        return self.recorded.scenario(source)

    def future(self, source: BatchTrace) -> Scenario:
        return self.changed(self.proposed.scenario(source))

    def changed(self, scenario: Scenario) -> Scenario:
        """Apply the changes that `proposed` cannot express, such as growth, to a scenario on that cluster."""
        scenario = scenario.succeeding(self.recorded.nodes)
        for name, kind in KINDS.items():
            if name in self.changes and kind.on_scenario is not None:
                scenario = kind.on_scenario(scenario, self.changes[name], self)
        return scenario

    def require_fixed_ratios(self) -> None:
        """Raise CommandError for learned ratios, which need the recorded usage of the jobs that are replayed."""
        if self.proposed.config.learn_cpu or self.proposed.config.learn_memory:
            raise CommandError("This command needs one fixed ratio, such as 2. To test auto, use `fofoca sim compare`.")

    def gaps(self, past: Scenario, future: Scenario) -> list[str]:
        """Return the parts of the change that the replays lack."""
        return unsimulated_changes([self.recorded, self.proposed], past, future)


def begin_study(
    recorded: Description, changes: Changes, proposed: Description | None = None, offers: Sequence[Offer] = ()
) -> Study:
    """Apply the changes to `proposed`, or else to the recorded cluster. Raises CommandError if one is invalid."""
    proposed = proposed or recorded
    for name, kind in KINDS.items():
        if name in changes and kind.on_description is not None:
            proposed = kind.on_description(proposed, changes[name])
    return Study(recorded, proposed, changes, offers)


class Kind(NamedTuple):
    """A kind of change. Its functions receive the option's value, which is a tuple if it can be repeated."""

    metavar: str
    help: str
    phrase: str
    """The name of the change in a report, with {} for one value."""
    on_description: "Callable[[Description, Any], Description] | None" = None
    """Changes the settings or the configuration, before the history is read."""
    on_scenario: "Callable[[Scenario, Any, Study], Scenario] | None" = None
    """Changes the inputs of the replay."""
    multiple: bool = False
    nargs: int = 1


def _set(description: Description, values: Sequence[tuple[str, str]]) -> Description:
    return with_settings(description, values)


def _overcommit(description: Description, text: str) -> Description:
    ratios, *further_ratios = parse_ratios(text)
    if further_ratios or any(isinstance(ratio, str) and ratio != "auto" for ratio in ratios):
        raise CommandError(f"--overcommit: {text!r} is not valid here. Use one ratio, such as 2, 4:1.5 or auto.")
    return description.with_ratios(ratios.cpu, ratios.memory)


def _add(scenario: Scenario, texts: Sequence[str], study: Study) -> Scenario:
    known = {}
    for kind in study.proposed.nodes.types:
        for name in (kind.name, *(spec.name for spec in kind.specs())):
            known[name] = Offer(replace(kind, name=name, names=()))
    known |= {offer.node.name: offer for offer in study.offers}
    counts: Counter[str] = Counter()
    for text in texts:
        count, name = parse_addition(text, known)
        counts[name] += count
    expansion = Expansion(scenario, [known[name] for name in counts], prefix="new.added-")
    return expansion.apply(scenario, list(counts.values()))


def _remove(scenario: Scenario, texts: Sequence[str], study: Study) -> Scenario:
    scenario = after_removal(scenario, parse_nodes(texts))
    if not scenario.processors:
        raise CommandError("--remove leaves no core for the jobs. Remove fewer nodes, or add some with --add.")
    return scenario


def _grow(scenario: Scenario, texts: Sequence[str], study: Study) -> Scenario:
    growth = parse_growth(texts)
    check_growth(growth, scenario.source.workload)
    return scenario.with_workload(grow(scenario.source.workload, growth))


def _add_jobs(scenario: Scenario, paths: Sequence[str], study: Study) -> Scenario:
    if not len(scenario.source.workload):
        raise CommandError("--add-jobs adds to a history of batch jobs, but there is none. Specify a TRACE.")
    for path in paths:
        added = read_batch(path, ANY_SIZE)
        if not scenario.source.knows_memory:
            added = added.without_memory()
        history = scenario.source.workload
        jobs = busiest_period(added.workload, history.submit_s[-1] - history.submit_s[0])
        is_whole = len(jobs) == len(added.workload)
        if is_whole:
            added.bad.assume("these jobs begin with the history, and repeat after whole days until its last submission")
        else:
            share = f"{len(jobs):,} of {len(added.workload):,} jobs"
            added.bad.assume(f"the history is shorter, so only the busiest period of that length is added ({share})")
        print_findings(added.bad, rows="jobs")
        scenario = scenario.with_workload(with_added_jobs(history, jobs, may_repeat=is_whole))
    return scenario


def _share_gpus(scenario: Scenario, text: str, study: Study) -> Scenario:
    users, *pairs = text.split(",")
    values = {key: value for key, _, value in (pair.partition("=") for pair in pairs)}
    example = "own, or all,margin=20%,load=150%,memory=80G"
    shares = {key: parse_share("--share-gpus", values.pop(key), example) for key in ("margin", "load") if key in values}
    gpu_bytes = parse_size(values.pop("memory"), "--share-gpus") if "memory" in values else 0
    sharing = Sharing(users == "all", gpu_bytes=gpu_bytes, **shares)
    if (
        users not in ("own", "all")
        or values
        or sharing.margin < 0
        or sharing.load <= 0
        or 0 < gpu_bytes < GPU_BYTES_MIN
    ):
        raise CommandError(f"--share-gpus: {text!r} is not valid. Use a value such as {example}.")
    shared = with_shared_gpus(scenario, sharing)
    if shared is scenario:
        raise CommandError(
            "--share-gpus has no effect, because no job with one GPU is known to leave room for another. Export "
            "TRESUsageInTot with sacct, without -X, and give the size of the cluster's GPUs, as in own,memory=80G."
        )
    return shared


def _smaller_requests(scenario: Scenario, text: str, study: Study) -> Scenario:
    margin = parse_share("--smaller-requests", text, "20%")
    if margin < 0:
        raise CommandError(f"--smaller-requests: {text!r} is not valid. Use a margin of at least 0%.")
    smaller = with_smaller_requests(scenario, margin)
    if smaller is scenario:
        raise CommandError(f"--smaller-requests has no effect, because no job is known to use less. {EXPORT_USAGE}")
    return smaller


def _submit_rule(scenario: Scenario, name: str, study: Study) -> Scenario:
    try:
        rule = load_function(name, str(Path.cwd()), "submission rule", "job")
    except InvalidSpec as error:
        raise CommandError(f"--submit-rule: {name!r} is not valid. {error.expected}") from None
    return with_submit_rule(scenario, rule)


def _fail(scenario: Scenario, text: str, study: Study) -> Scenario:
    outages, _ = read_scenario_failures(scenario, text, seed=0)
    return scenario._replace(outages=outages)


def _sleep(description: Description, text: str) -> Description:
    parse_duration(text, "--sleep-after")
    return _set(description, [("power/default", "enabled=true"), ("power/default", f"idle={text}")])


def _boot(scenario: Scenario, text: str, study: Study) -> Scenario:
    boot_s = parse_duration(text, "--boot-time")
    power = dict(scenario.settings).get("power/default")
    if not isinstance(power, Power) or not power.enabled:
        raise CommandError("--boot-time has no effect, because no host sleeps. Add --sleep-after 10m, for example.")
    if not 0 < boot_s < power.boot_timeout_s:
        raise CommandError(
            f"--boot-time: {text!r} must be positive and below the boot timeout of {power.boot_timeout_s:g} s. "
            "Change the timeout with --set power/default boot_timeout=TIME."
        )
    return scenario._replace(boot_s=boot_s)


KINDS = {
    "set": Kind(
        "KIND/NAME FIELD=VALUE",
        "Change a setting, as `fofoca settings set` does, or a key of `scheduler`, such as queue_policy. "
        "'user/*' stands for every user without an entry.",
        "{}",
        on_description=_set,
        multiple=True,
        nargs=2,
    ),
    "overcommit": Kind("RATIO|CPU:MEMORY|auto", "Set the overcommit ratio of all nodes.", "overcommit {}", _overcommit),
    "placement": Kind(
        "NAME|MODULE:FUNCTION",
        "Set the placement policy.",
        "the placement policy {}",
        on_description=lambda description, name: description.with_placement(name),
    ),
    "sleep-after": Kind("TIME", "Switch hosts off after this idle time.", "hosts that sleep after {}", _sleep),
    "boot-time": Kind("TIME", "Boot time of sleeping hosts. [default: 3m]", "a boot time of {}", on_scenario=_boot),
    "add-jobs": Kind(
        "TRACE",
        "Add the jobs of another history, such as those of a new group.",
        "the jobs of {}",
        on_scenario=_add_jobs,
        multiple=True,
    ),
    "share-gpus": Kind(
        "RULES",
        "Let measured jobs share GPUs with their user's jobs (own) or with any (all), as in own,memory=80G.",
        "shared GPUs ({})",
        on_scenario=_share_gpus,
    ),
    "smaller-requests": Kind(
        "MARGIN",
        "Reduce the requests for cores and memory to the measured usage plus a margin, such as 20%.",
        "requests of {} above the usage",
        on_scenario=_smaller_requests,
    ),
    "add": Kind(
        "COUNTxTYPE",
        "Add nodes, such as 4xbig for a node type, or 4xn3 for copies of node n3.",
        "the new nodes {}",
        on_scenario=_add,
        multiple=True,
    ),
    "remove": Kind("NODES", "Remove nodes, such as c[1-4].", "the removal of {}", on_scenario=_remove, multiple=True),
    "growth": Kind(
        "[ACCOUNT=]PERCENT",
        "Growth in the number of jobs, such as 30% or physics=80%.",
        "a growth of {}",
        on_scenario=_grow,
        multiple=True,
    ),
    "submit-rule": Kind(
        "MODULE:FUNCTION",
        "Pass every job through a submission rule.",
        "the submission rule {}",
        on_scenario=_submit_rule,
    ),
    "failures": Kind(
        "FILE.csv|every=30d,repair=2h",
        "Let nodes fail, as listed in a file or at a rate per node.",
        "node failures ({})",
        on_scenario=_fail,
    ),
}
"""The changes apply in this order."""


def change_options(*, without: Sequence[str] = ()) -> Callable[[Command], Command]:
    """Add an option for each kind of change, and pass their values as the argument `changes`."""
    names = [name for name in KINDS if name not in without]

    def decorate(command: Command) -> Command:
        @functools.wraps(command)
        def collect(**options: Any) -> Any:
            values = {name: options.pop(name.replace("-", "_")) for name in names}
            given = {name: value for name, value in values.items() if value not in (None, ())}
            if given.get("placement") == "":  # Scripts pass an empty name for the cluster's own policy.
                del given["placement"]
            return command(changes=given, **options)

        for name in reversed(names):
            kind = KINDS[name]
            text = f"{kind.help} Can be repeated." if kind.multiple else kind.help
            click.option(f"--{name}", metavar=kind.metavar, help=text, multiple=kind.multiple, nargs=kind.nargs)(
                collect
            )
        return collect

    return decorate


def describe_changes(changes: Changes) -> list[str]:
    phrases = []
    for name, values in changes.items():
        kind = KINDS[name]
        for value in values if kind.multiple else [values]:
            if name == "add" and (match := _ADDITION.fullmatch(value)):
                phrases.append(f"{match[1]} new {pluralize('node', int(match[1]))} like {match[2]}")
                continue
            phrases.append(kind.phrase.format(value if kind.nargs == 1 else " ".join(value)))
    return phrases


def parse_addition(text: str, known: Mapping[str, object]) -> tuple[int, str]:
    """Return the count and the type name of `--add COUNTxTYPE`. Raises CommandError if the type is not known."""
    match = _ADDITION.fullmatch(text)
    if match is None:
        raise CommandError(f"--add: {text!r} is not valid. Use COUNTxTYPE, such as 4xbig.")
    count, name = match.groups()
    if name not in known:
        hint = f"Use one of {', '.join(sorted(known)[:20])}, or define" if known else "Define"
        raise CommandError(f"--add: Unknown node type {name!r}. {hint} it with --node-type {name}:cpu=64,memory=256G.")
    return int(count), name


def parse_nodes(texts: Sequence[str]) -> list[str]:
    return list(dict.fromkeys(name for text in texts for name in expand_hosts(text, "--remove")))


def parse_growth(texts: Sequence[str]) -> dict[str, float]:
    growth: dict[str, float] = {}
    for text in texts:
        account, _, percent = text.rpartition("=")
        if account in growth:
            raise CommandError(f"--growth is given twice for {account or 'all accounts'}. Remove one of the values.")
        growth[account] = parse_share("--growth", percent, "30% or physics=80%")
    return growth


def parse_share(option: str, percent: str, examples: str) -> float:
    digits = percent[:-1].removeprefix("+").removeprefix("-")
    if not (percent.endswith("%") and digits.replace(".", "", 1).isdecimal()):
        raise CommandError(f"{option}: {percent!r} is not valid. Use a percentage, such as {examples}.")
    share = float(digits) / 100
    return -share if percent.startswith("-") else share


def read_node_type(text: str) -> NodeType:
    findings = Findings("--node-type")
    try:
        parsed = parse_node_type(text)
    except ValueError as error:
        raise CommandError(f"--node-type {text!r}: {error}") from None
    warn_about_node_sizes([parsed], findings)
    print_findings(findings)
    return parsed
