"""sreport: report the cluster usage of accounts and users, in whole days."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from node.base.notation.timestamps import parse_timestamp
from node.slurm.columns import Column, by_widths, normalize_name, record_table
from node.slurm.commands.agent_client import AgentClient
from node.slurm.job_columns import format_timestamp
from node.slurm.option_parser import OptionError, table_of

OPTIONS = table_of(
    values="cluster/M clusters tres/T time/t",
    flags="all_clusters/a federation local noheader/n parsable/p parsable2/P quiet/Q verbose/v help/h usage",
)
DAY_S = 86_400
UNITS = {"seconds": 1, "minutes": 60, "hours": 3600}
TOP = 10


class UsageRow(NamedTuple):
    """The usage of one user in an account, or of the whole account if `user` is ""."""

    account: str
    user: str
    core_s: int


class ReportDefinition(NamedTuple):
    """A report's title, its default columns and the function that computes its rows."""

    title: str
    columns: str
    rows: Callable[[Counter[tuple[str, str]]], Iterable[UsageRow]]


def _by_account(used: Counter[tuple[str, str]]) -> Iterator[UsageRow]:
    for account in sorted({account for account, _ in used}):
        of_users = {user: count for (each, user), count in used.items() if each == account}
        yield UsageRow(account, "", sum(of_users.values()))
        yield from (UsageRow(account, user, count) for user, count in sorted(of_users.items()))


def _by_user(used: Counter[tuple[str, str]]) -> Iterator[UsageRow]:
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
        f"Top {TOP} Users", "cluster,login,propername,account,used,energy", lambda used: list(_by_user(used))[:TOP]
    ),
}
MORE_HELP = (
    f"\n\nReports: {', '.join(REPORTS)}\nReport options: start=TIME end=TIME accounts=LIST users=LIST format=LIST\n"
)


def main(arguments: Sequence[str]) -> int:
    """Print a report. The default period is yesterday."""
    parsed = OPTIONS.parse(arguments, anywhere=True)
    given = {
        normalize_name(name): value for name, equals, value in (word.partition("=") for word in parsed.words) if equals
    }
    report = _report([word.lower() for word in parsed.words if "=" not in word])
    now_s = time.time()
    today = parse_timestamp("today", "end", now_s, past=True)
    start_s, end_s = (
        parse_timestamp(given[name], name, now_s, past=True) if name in given else default
        for name, default in (("start", today - DAY_S), ("end", today))
    )
    unit = next((unit for unit in UNITS if unit.startswith(parsed.get("time", "minutes").lower())), "")
    if not unit:
        raise OptionError(f"error: Unsupported time unit {parsed.get('time')!r}. Use one of {', '.join(UNITS)}.")
    rows = report.rows(_used(AgentClient().get("/v1/usage", first=_day(start_s), last=_day(end_s - 1)), given))
    if "noheader" not in parsed:
        line = "-" * 80
        span = f"{format_timestamp(start_s)} - {format_timestamp(end_s - 1)} ({end_s - start_s:.0f} secs)"
        print(f"{line}\n{report.title} {span}\nUsage reported in CPU {unit.capitalize()}\n{line}")
    columns = _columns(UNITS[unit])
    for text in record_table(by_widths(given.get("format") or report.columns, columns), rows, parsed):
        print(text)
    return 0


def _report(words: Sequence[str]) -> ReportDefinition:
    """Look up a report by its two names, which may be abbreviated."""
    for names, report in REPORTS.items():
        if len(words) == 2 and all(map(str.startswith, names.split(), words)):
            return report
    raise OptionError(f"error: Not valid report {' '.join(words)!r}. Available reports: {', '.join(REPORTS)}")


def _day(unix_s: float) -> str:
    return time.strftime("%Y-%m-%d", time.gmtime(unix_s))


def _used(usage: Iterable[Mapping[str, Any]], given: Mapping[str, str]) -> Counter[tuple[str, str]]:
    """Sum the daily usage in core-seconds, applying the `accounts` and `users` filters."""
    used: Counter[tuple[str, str]] = Counter()
    for row in usage:
        if all(row[name] in given.get(f"{name}s", row[name]).split(",") for name in ("account", "user")):
            used[row["account"], row["user"]] += row["core_ms"]
    return Counter({pair: core_ms // 1000 for pair, core_ms in used.items()})


def _columns(unit_s: int) -> dict[str, tuple[Column[UsageRow], int]]:
    table: tuple[tuple[str, int, Callable[[UsageRow], str]], ...] = (
        ("Cluster", 9, lambda _: "fofoca"),
        ("Account", 15, lambda row: row.account or "root"),
        ("Login", 9, lambda row: row.user),
        ("Proper Name", 15, lambda row: row.user),
        ("Used", 10, lambda row: str(round(row.core_s / unit_s))),
        ("Energy", 8, lambda _: "0"),
        ("TRES Name", 14, lambda _: "cpu"),
    )
    return {normalize_name(name).replace(" ", ""): (Column(name, value), width) for name, width, value in table}
