"""sreport: report the cluster usage of accounts and users, in whole days."""

import calendar
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Literal, NamedTuple

from fofoca.documents import UsageDocument
from fofoca.warning_kinds import as_delay
from fofoca_cli.slurm.agent_client import AgentClient, warn
from fofoca_cli.slurm.associations import ROOT, AccountTree
from fofoca_cli.slurm.cluster_name import cluster_name
from fofoca_cli.slurm.commands.own_cluster import require_own_cluster
from fofoca_cli.slurm.limit_words import resource_name, tres_name
from fofoca_cli.slurm.options.clusters import check_cluster_names
from fofoca_cli.slurm.options.option_parser import OptionError, table_of
from fofoca_cli.slurm.output.columns import Column, by_widths, normalize_name, record_table
from fofoca_cli.support.exit_codes import TEMPORARY_FAILURE
from node.base.errors import InvalidValue
from node.base.notation.timestamps import parse_timestamp

OPTIONS = table_of(
    values="clusters/M tres/T time/t",
    flags="all_clusters/a federation local noheader/n parsable/p parsable2/P quiet/Q verbose/v help/h usage",
)
DAY_S = 86_400
UNITS = {"seconds": 1, "minutes": 60, "hours": 3600}
TOP = 10
_COUNTERS: dict[str, tuple[Literal["core_ms", "memory_mib_s", "charged_ms"], int]] = {
    "cpu": ("core_ms", 1000),
    "memory": ("memory_mib_s", 1),
    "billing": ("charged_ms", 1000),
}
"""The usage counter of each built-in resource, and its units per second."""


class UsageRow(NamedTuple):
    """The usage of one user in an account, or of the whole account if `user` is ""."""

    account: str
    user: str
    used_s: int
    tres: str = "cpu"
    capacity_s: int = 0


class ReportDefinition(NamedTuple):
    """A report's title, its default columns and the function that computes its rows."""

    title: str
    columns: str
    rows: Callable[[Counter[tuple[str, str]], AccountTree], Iterable[UsageRow]]


def _by_account(used: Counter[tuple[str, str]], tree: AccountTree) -> Iterator[UsageRow]:
    """Return each account, whose usage includes its sub-accounts, followed by its users."""
    has_root = any(ROOT in tree.path(account) for account, _ in used)
    totals: Counter[tuple[str, str]] = Counter()
    for (account, user), count in used.items():  # The row of root is the total, whatever the accounts' parents are.
        ancestors = set(tree.path(account))
        if has_root:
            ancestors.add(ROOT)
        totals.update({(ancestor, ""): count for ancestor in ancestors} | {(account, user): count})

    def tree_order(association: tuple[str, str]) -> tuple[list[str], str]:
        account, user = association
        return [ancestor for ancestor in reversed(tree.path(account)) if ancestor != ROOT], user

    for account, user in sorted(totals, key=tree_order):
        yield UsageRow(account, user, totals[account, user])


def _by_user(used: Counter[tuple[str, str]], _tree: AccountTree) -> Iterator[UsageRow]:
    """Return the users in descending order of usage."""
    return (UsageRow(account, user, count) for (account, user), count in used.most_common())


REPORTS = {
    "cluster accountutilizationbyuser": ReportDefinition(
        "Cluster/Account/User Utilization", "cluster,account,login,propername,used,energy", _by_account
    ),
    "cluster userutilizationbyaccount": ReportDefinition(
        "Cluster/User/Account Utilization", "cluster,login,propername,account,used,energy", _by_user
    ),
    "user topusage": ReportDefinition(
        f"Top {TOP} Users",
        "cluster,login,propername,account,used,energy",
        lambda used, tree: list(_by_user(used, tree))[:TOP],
    ),
}
UTILIZATION = "cluster utilization"
_UTILIZATION = ReportDefinition("Cluster Utilization", "cluster,allocated,idle,reported", _by_user)
_NAMES = ", ".join((*REPORTS, UTILIZATION))
MORE_HELP = f"\n\nReports: {_NAMES}\nReport options: start=TIME end=TIME accounts=LIST users=LIST format=LIST\n"


def main(arguments: Sequence[str]) -> int:
    """Print a report. The default period is yesterday."""
    parsed = OPTIONS.parse(arguments, anywhere=True)
    require_own_cluster(parsed.values)
    assignments = (word.split("=", 1) for word in parsed.words if "=" in word)
    options = {normalize_name(name): value for name, value in assignments}
    for name in ("cluster", "clusters"):
        check_cluster_names(options.pop(name, ""), "Clusters=", cluster_name)
    if unknown := sorted(options.keys() - {"start", "end", "accounts", "account", "users", "user", "format"}):
        raise OptionError(f"error: Unknown condition: {unknown[0]}. Use start, end, accounts, users or format.")
    names = [word.lower() for word in parsed.words if "=" not in word]
    is_total = len(names) == 2 and len(names[1]) > 1 and all(map(str.startswith, UTILIZATION.split(), names))
    report = _UTILIZATION if is_total else _report(names)
    now_s = time.time()
    today = parse_timestamp("today", "end", now_s, past=True)
    yesterday = parse_timestamp("today", "start", today - 1, past=True)

    def boundary(name: str, default_unix_s: float) -> float:
        unix_s = parse_timestamp(options[name], name, now_s, past=True) if name in options else default_unix_s
        return _day_boundary(unix_s, name, now_s)

    start_s = boundary("start", yesterday)
    end_s = boundary("end", today)
    unit = next((unit for unit in UNITS if unit.startswith(parsed.get("time", "minutes").lower())), "")
    if not unit:
        raise OptionError(f"error: Unsupported time unit {parsed.get('time')!r}. Use one of {', '.join(UNITS)}.")
    agent = AgentClient()
    usage = agent.list_usage(first=_day(start_s), last=_day(end_s - 1))
    if missing := agent.missing:
        warn(as_delay(f"no response from {missing}: recent usage of jobs submitted there may be missing"))
    agent.warn_about_history()
    tree = AccountTree([*_former_accounts(usage), *agent.list_settings()])
    used = {name: _used(usage, options, name, tree) for name in _resources(parsed.each("tres"), usage)}
    if is_total:
        rows = _totals(agent, used, min(end_s, now_s) - start_s)
    else:
        rows = _rows(report, tree, used)
    if "tres" in parsed:
        default_format = report.columns.replace("used,energy", "tresname,used")
    else:
        default_format = report.columns
    if is_total and "tres" in parsed:
        default_format = "cluster,tresname,allocated,idle,reported"
    if "noheader" not in parsed:
        line = "-" * 80
        span = f"{_day(start_s)}T00:00:00 - {_day(end_s - 1)}T23:59:59 ({end_s - start_s:.0f} secs)"
        resource = "TRES" if "tres" in parsed else "CPU"
        print(f"{line}\n{report.title} {span}\nUsage reported in {resource} {unit.capitalize()}\n{line}")
    columns = _columns(UNITS[unit])
    for text in record_table(by_widths(options.get("format") or default_format, columns), rows, parsed):
        print(text)
    return TEMPORARY_FAILURE if missing else 0


def _former_accounts(usage: Iterable[UsageDocument]) -> Iterator[dict[str, str]]:
    """Yield the accounts as the usage has recorded them, so that deleted ones stay in their parents' totals."""
    for row in usage:
        for name, parent in pairwise((row["account"], *row.get("parents", ()))):
            yield {"kind": "account", "name": name, "parent": parent}


def _report(words: Sequence[str]) -> ReportDefinition:
    """Look up a report by its two names, which may be abbreviated."""
    for names, report in REPORTS.items():
        if len(words) == 2 and all(map(str.startswith, names.split(), words)):
            return report
    raise OptionError(f"error: Not valid report {' '.join(words)!r}. Available reports: {_NAMES}")


def _day_boundary(unix_s: float, name: str, now_s: float) -> float:
    """Return the UTC midnight that replaces the `start` or `end` of a period, because usage is recorded by UTC day.

    A local midnight stands for its date, so that consecutive reports do not overlap in any time zone. Raises
    OptionError for any other time, except for an end that is not in the past.
    """
    local = time.localtime(unix_s)
    if local.tm_hour == local.tm_min == local.tm_sec == 0:
        return calendar.timegm(local)
    # The start is rounded down, and the end is rounded up.
    boundary_s = unix_s - unix_s % DAY_S if name == "start" else unix_s + -unix_s % DAY_S
    if boundary_s != unix_s and (name == "start" or unix_s < now_s - 1):
        advice = f"Use a date, such as {name}={_day(boundary_s)}, or use sacct"
        raise OptionError(f"error: The {name} is within a day, but usage is recorded by whole days. {advice}.")
    return boundary_s


def _day(unix_s: float) -> str:
    return time.strftime("%Y-%m-%d", time.gmtime(unix_s))


def _resources(tres: Sequence[str], usage: Iterable[UsageDocument]) -> list[str]:
    """Return the resources that `--tres` selects."""
    if [name.lower() for name in tres] == ["all"]:
        return [*_COUNTERS, *sorted({name for row in usage for name in row.get("extra_ms", ())})]
    try:
        names = [resource_name(name) for name in tres]
    except InvalidValue:
        names = ["nodes"]
    if "nodes" in names:
        raise OptionError(f"error: Cannot report the TRES {','.join(tres)}. Use cpu, mem, billing, gres/NAME or ALL.")
    return names or ["cpu"]


def _filter_values(options: Mapping[str, str], name: str) -> set[str]:
    """Return the values of a report's filter, whose name may be plural or singular."""
    text = options.get(f"{name}s", options.get(name, ""))
    return {value for value in text.split(",") if value}


def _used(
    usage: Iterable[UsageDocument], options: Mapping[str, str], resource: str, tree: AccountTree
) -> Counter[tuple[str, str]]:
    """Sum the daily usage of a resource in unit-seconds, applying the `accounts` and `users` filters."""
    accounts = _filter_values(options, "account")
    users = _filter_values(options, "user")
    counter, per_s = _COUNTERS.get(resource, (None, 1000))
    used: Counter[tuple[str, str]] = Counter()
    for row in usage:
        if users and row["user"] not in users:
            continue
        if accounts and accounts.isdisjoint({ROOT, *tree.path(row["account"])}):
            continue
        amount = row[counter] if counter else row.get("extra_ms", {}).get(resource, 0)
        used[row["account"] or ROOT, row["user"]] += amount
    return Counter({pair: amount // per_s for pair, amount in used.items()})


def _rows(report: ReportDefinition, tree: AccountTree, used: Mapping[str, Counter[tuple[str, str]]]) -> list[UsageRow]:
    """Return one row per resource for each row of the report. The first resource determines the order."""
    first = next(iter(used.values()))
    all_rows = _by_account if report.rows is _by_account else _by_user  # without a limit to the top users
    amounts = {}
    for name, usage in used.items():
        amounts[name] = {(row.account, row.user): row.used_s for row in all_rows(usage, tree)}
    return [
        UsageRow(row.account, row.user, amounts[name][row.account, row.user], tres_name(name))
        for row in report.rows(first, tree)
        for name in used
    ]


def _totals(agent: AgentClient, used: Mapping[str, Counter[tuple[str, str]]], period_s: float) -> list[UsageRow]:
    """Return the cluster's total for each resource. The capacity has no history, so it is that of today's nodes."""
    capacity: defaultdict[str, float] = defaultdict(int)
    for size in (node["allocatable"] for node in agent.list_nodes()):
        capacity["cpu"] += size["cpu_milli"] / 1000
        capacity["memory"] += size["memory_bytes"] >> 20
        for name, count in size.get("extra", {}).items():
            capacity[name] += count
    return [
        UsageRow("", "", usage.total(), tres_name(name), max(usage.total(), round(capacity[name] * period_s)))
        for name, usage in used.items()
    ]


def _columns(unit_s: int) -> dict[str, tuple[Column[UsageRow], int]]:
    table: tuple[tuple[str, int, Callable[[UsageRow], str]], ...] = (
        ("Cluster", 9, lambda _: cluster_name()),
        ("Account", 15, lambda row: row.account or "root"),
        ("Login", 9, lambda row: row.user),
        ("Proper Name", 15, lambda row: row.user),
        ("Used", 10, lambda row: str(round(row.used_s / unit_s))),
        ("Allocated", 10, lambda row: str(round(row.used_s / unit_s))),
        ("Idle", 10, lambda row: str(round(max(0, row.capacity_s - row.used_s) / unit_s))),
        ("Reported", 10, lambda row: str(round(row.capacity_s / unit_s))),
        ("Energy", 8, lambda _: "0"),
        ("TRES Name", 14, lambda row: row.tres),
    )
    return {normalize_name(name).replace(" ", ""): (Column(name, value), width) for name, width, value in table}
