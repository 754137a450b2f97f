"""sshare: show the shares and recent usage of accounts and users."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from node.base.terminal.streams import verbatim
from node.slurm.associations import associations
from node.slurm.columns import Column, by_widths, normalize_name, record_table
from node.slurm.commands.agent_client import AgentClient, current_user
from node.slurm.option_parser import Option, ParsedOptions, ValueMode, table_of

OPTIONS = table_of(
    values="accounts/A clusters/M format/o users/u delimiter",
    flags="all/a noheader/h long/l partition/m parsable/p parsable2/P Users/U helpformat/e verbose/v help usage",
    others=[Option("n", "n", ValueMode.NONE, same_as="noheader")],
)
DEFAULT = "Account%-20,User,RawShares,NormShares,RawUsage,EffectvUsage,FairShare"
LONG = DEFAULT.replace("Effectv", "NormUsage,Effectv") + ",LevelFS,GrpTRESMins,TRESRunMins"


class Share(NamedTuple):
    """The share and recent usage of one user in an account, or of the whole account if `user` is ""."""

    account: str
    user: str
    shares: int
    norm: float
    used_s: int
    part: float

    @property
    def level(self) -> str:
        """Slurm's LevelFS: the ratio of the share to the usage."""
        return f"{self.norm / self.part:.6f}" if self.part else "inf"

    @property
    def factor(self) -> float:
        """The fair-share factor: 1 for no usage, and 0.5 for usage equal to the share."""
        return 2.0 ** -(self.part / self.norm) if self.norm else 0.0


_TABLE: tuple[tuple[str, int, Callable[[Share], str]], ...] = (
    ("Account", 20, lambda row: f"{' ' * bool(row.account)}{' ' * bool(row.user)}{row.account or 'root'}"),
    ("User", 10, lambda row: row.user),
    ("RawShares", 10, lambda row: str(row.shares)),
    ("NormShares", 11, lambda row: f"{row.norm:.6f}"),
    ("RawUsage", 11, lambda row: str(row.used_s)),
    ("NormUsage", 11, lambda row: f"{row.part:.6f}"),
    ("EffectvUsage", 13, lambda row: f"{row.part:.6f}"),
    ("FairShare", 10, lambda row: f"{row.factor:.6f}"),
    ("LevelFS", 10, lambda row: row.level),
    ("GrpTRESMins", 30, lambda _: ""),
    ("TRESRunMins", 30, lambda _: ""),
    ("Cluster", 10, lambda _: "fofoca"),
    ("Partition", 12, lambda _: ""),
)
COLUMNS = {normalize_name(name): (Column(name, value), width) for name, width, value in _TABLE}


def main(arguments: Sequence[str]) -> int:
    """Print accounts and their users, with their configured shares and their usage in the last 30 days."""
    parsed = OPTIONS.parse(arguments, anywhere=True)
    agent, default_format = AgentClient(), LONG if "long" in parsed else DEFAULT
    shares = [row for row in _rows(agent.get("/v1/settings"), agent.get("/v1/usage")) if _passes_filters(parsed, row)]
    for text in record_table(by_widths(parsed.get("format") or default_format, COLUMNS), shares, parsed):
        print(verbatim(text))  # values are escaped, and the caller's delimiter may be a control character
    return 0


def _rows(settings: Sequence[Mapping[str, Any]], usage: Sequence[Mapping[str, Any]]) -> Iterator[Share]:
    """Yield the whole cluster as `root`, and then each account followed by its users."""
    shares = {(each["kind"], each["name"]): each["shares"] for each in settings if "shares" in each}
    used: Counter[tuple[str, str]] = Counter()
    for row in usage:
        used[row["account"], row["user"]] += row["charged_ms"] // 1000
    whole = sum(used.values())
    pairs = {*used, *associations(settings), ("", "")}
    accounts = sorted({account for account, _ in pairs})
    all_shares = sum(shares.get(("account", account), 1) for account in accounts if account)
    for account in accounts:
        account_used_s = sum(count for (each, _), count in used.items() if each == account) if account else whole
        part = shares.get(("account", account), 1)
        norm = part / all_shares if account else 1.0
        yield Share(account, "", part, norm, account_used_s, account_used_s / (whole or 1))
        users = sorted(user for each, user in pairs if each == account and user)
        of_users = sum(shares.get(("user", user), 1) for user in users)
        for user in users:
            count, part = used[account, user], shares.get(("user", user), 1)
            yield Share(account, user, part, norm * part / of_users, count, count / (whole or 1))


def _passes_filters(parsed: ParsedOptions, row: Share) -> bool:
    users, accounts = parsed.each("users"), parsed.each("accounts")
    if "Users" in parsed:  # omit account rows and users without an account
        return bool(row.account) and row.user in (users or [current_user()])
    if not users and "all" not in parsed and not accounts:
        users = [current_user()]
    return (not accounts or row.account in accounts) and (not row.user or not users or row.user in users)
