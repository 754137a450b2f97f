"""sshare: show the shares and recent usage of accounts and users."""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

from fofoca.documents import SharesViewDocument
from fofoca_cli.base.terminal.streams import verbatim
from fofoca_cli.slurm.agent_client import AgentClient, current_user
from fofoca_cli.slurm.associations import ROOT, AccountTree
from fofoca_cli.slurm.cluster_name import cluster_name
from fofoca_cli.slurm.commands.own_cluster import require_own_cluster
from fofoca_cli.slurm.limit_words import format_tres
from fofoca_cli.slurm.options.option_parser import Option, ParsedOptions, ValueMode, table_of
from fofoca_cli.slurm.output.columns import Column, by_widths, normalize_name, print_field_names, record_table

OPTIONS = table_of(
    values="accounts/A clusters/M format/o users/u delimiter",
    flags="all/a noheader/h long/l partition/m parsable/p parsable2/P Users/U helpformat/e verbose/v help usage",
    others=[Option("n", "n", ValueMode.NONE, same_as="noheader")],
)
DEFAULT = "Account%-20,User,RawShares,NormShares,RawUsage,EffectvUsage,FairShare"
LONG = DEFAULT.replace("Effectv", "NormUsage,Effectv") + ",LevelFS,GrpTRESMins,TRESRunMins"


class Share(NamedTuple):
    """The share and decayed usage of one user in an account, or of the whole account if `user` is "".

    `norm` and `part` are its fractions of the shares and of the usage among its siblings, as with Slurm's Fair Tree.
    """

    account: str
    user: str
    depth: int
    shares: int
    norm: float
    used_s: float
    part: float
    part_of_cluster: float
    factor: float | None
    """The factor by which the queue leader ranks the user's jobs."""
    budget: str
    spent: str
    running: str
    """The resource minutes that running jobs can still use, if a limit counts them."""
    is_visible: bool
    """False if the queue leader withheld the usage, because only operators see other users and accounts."""

    @property
    def level(self) -> str:
        """Slurm's LevelFS: the ratio of the share to the usage."""
        return f"{self.norm / self.part:.6f}" if self.part else "inf"


def _if_visible(value: Callable[[Share], str]) -> Callable[[Share], str]:
    return lambda row: value(row) if row.is_visible else ""


_TABLE: tuple[tuple[str, int, Callable[[Share], str]], ...] = (
    ("Account", 20, lambda row: f"{' ' * row.depth}{row.account or 'root'}"),
    ("User", 10, lambda row: row.user),
    ("RawShares", 10, lambda row: str(row.shares)),
    ("NormShares", 11, lambda row: f"{row.norm:.6f}"),
    ("RawUsage", 11, _if_visible(lambda row: str(round(row.used_s)))),
    ("NormUsage", 11, _if_visible(lambda row: f"{row.part_of_cluster:.6f}")),
    ("EffectvUsage", 13, _if_visible(lambda row: f"{row.part:.6f}")),
    ("FairShare", 10, lambda row: "" if row.factor is None else f"{row.factor:.6f}"),
    ("LevelFS", 10, _if_visible(lambda row: row.level)),
    ("GrpTRESMins", 30, lambda row: row.budget),
    ("GrpTRESRaw", 30, lambda row: row.spent),
    ("TRESRunMins", 30, lambda row: row.running),
    ("Cluster", 10, lambda _: cluster_name()),
    ("Partition", 12, lambda _: ""),
)
COLUMNS = {normalize_name(name): (Column(name, value), width) for name, width, value in _TABLE}


def main(arguments: Sequence[str]) -> int:
    """Print accounts and their users, with their configured shares and their decayed usage."""
    parsed = OPTIONS.parse(arguments, anywhere=True)
    require_own_cluster(parsed.values)
    if "helpformat" in parsed:
        print_field_names([column.header for column, _ in COLUMNS.values()])
        return 0
    agent = AgentClient()
    default_format = LONG if "long" in parsed else DEFAULT
    tree = AccountTree(agent.list_settings())
    caller = current_user()
    shares = [row for row in _rows(tree, agent.get_shares()) if _passes_filters(parsed, row, caller)]
    for text in record_table(by_widths(parsed.get("format") or default_format, COLUMNS), shares, parsed):
        print(verbatim(text))  # values are escaped, and the caller's delimiter may be a control character
    return 0


def _parent(tree: AccountTree, account: str, user: str) -> str:
    """Return the account above a user or an account, or "" for a top-level account."""
    if user:
        return account
    path = tree.path(account)
    return path[1] if len(path) > 1 else ""


def _rows(tree: AccountTree, view: SharesViewDocument) -> Iterator[Share]:
    """Yield the whole cluster as `root`, and then each account followed by its users and its sub-accounts."""
    reported_shares = {(share["account"], share["user"]): share for share in view["shares"]}
    used = {pair: share["usage_s"] for pair, share in reported_shares.items()} | {("", ""): view["total_usage_s"]}
    pairs = sorted({*used, *tree.pairs}, key=lambda pair: (tree.path(pair[0])[::-1], pair[1]))
    shares = {pair: tree.own(*pair).get("shares", 1) for pair in pairs}
    parents = {pair: _parent(tree, *pair) for pair in pairs[1:]}  # The first pair, ("", ""), is the whole cluster.
    shares_by_parent: Counter[str] = Counter()
    for pair, parent in parents.items():
        shares_by_parent[parent] += shares[pair]
    hidden = _hidden(parents, used)
    spent: dict[str, dict[str, float]] = {}
    running: dict[str, dict[str, float]] = {}
    for quota in view["quotas"]:
        if quota["dimension"].endswith("-run-minutes"):
            resource = quota["dimension"].removesuffix("-run-minutes")
            running.setdefault(quota["quota"], {})[resource] = round(quota["used"])
        elif quota["dimension"].endswith("-minutes"):
            spent.setdefault(quota["quota"], {})[quota["dimension"].removesuffix("-minutes")] = round(quota["used"])
    has_root = tree.has("account", ROOT)  # It then represents the cluster.
    shown = pairs[1:] if has_root else pairs
    for pair in shown:
        account, user = pair
        quota_name = f"association/{account}:{user}" if user else f"account/{account}"
        used_s = used.get(pair, 0)
        parent_account = parents.get(pair, "")
        path = tree.path(account)
        depth = len(path) + 1 if user else len(path)
        if has_root and ROOT in path:
            depth -= 1
        yield Share(
            account=account,
            user=user,
            depth=depth,
            shares=shares[pair],
            norm=shares[pair] / shares_by_parent[parent_account] if pair in parents else 1.0,
            used_s=used_s,
            part=used_s / (used.get((parent_account, "")) or 1),
            part_of_cluster=used_s / (used["", ""] or 1),
            factor=reported_shares[pair].get("factor") if pair in reported_shares else None,
            budget=format_tres(tree.own(*pair).get("minutes_max", {}), memory_unit=False),
            spent=format_tres(spent.get(quota_name, {}), memory_unit=False),
            running=format_tres(running.get(quota_name, {}), memory_unit=False),
            is_visible=pair not in hidden,
        )


def _hidden(parents: Mapping[tuple[str, str], str], used: Mapping[tuple[str, str], float]) -> set[tuple[str, str]]:
    """Return the rows without reported usage whose parent account has usage that the reported rows do not explain."""
    unexplained = {account: used_s for (account, user), used_s in used.items() if not user}
    for pair, parent in parents.items():
        unexplained[parent] = unexplained.get(parent, 0) - used.get(pair, 0)
    hidden: set[tuple[str, str]] = set()
    for pair, parent in parents.items():  # parents come before their children
        if pair not in used and ((parent, "") in hidden or unexplained[parent] >= 1):
            hidden.add(pair)
    return hidden


def _passes_filters(parsed: ParsedOptions, row: Share, caller: str) -> bool:
    users = parsed.each("users")
    accounts = parsed.each("accounts")
    if "Users" in parsed:  # omit account rows and users without an account
        return bool(row.account) and row.user in (users or [caller])
    if not users and "all" not in parsed and not accounts:
        users = [caller]
    return (not accounts or row.account in accounts) and (not row.user or not users or row.user in users)
