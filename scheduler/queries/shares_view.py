"""The queue leader's view of fair share and quota usage."""

import msgspec

from scheduler.model.settings import Account, Association, User
from scheduler.queue.waitlist import Waitlist
from scheduler.settings.associations import account_path
from scheduler.settings.quota_texts import natural_amount
from scheduler.settings.quotas import amount_in, quota_limits
from scheduler.settings.store import ClusterSettings


class ShareView(msgspec.Struct, frozen=True):
    """The fair share of a user in an account, or of an account with its sub-accounts if `user` is empty.

    `usage_s` is the decayed usage in billing seconds. `factor` is from 0 to 1, and is null for an account.
    """

    account: str
    user: str
    usage_s: float
    factor: float | None


class QuotaView(msgspec.Struct, frozen=True):
    """The usage of one limit, in the unit of its setting. A budget's usage includes the time limits of running jobs."""

    quota: str
    dimension: str
    used: float
    limit: float


class SharesView(msgspec.Struct, frozen=True):
    """The fair-share factors, and the usage of the limits that jobs have counted against."""

    total_usage_s: float
    shares: list[ShareView]
    quotas: list[QuotaView]


def shares_view(waitlist: Waitlist, settings: ClusterSettings, owner: str | None) -> SharesView:
    """Return the shares and quotas of all users, or only those that affect `owner`."""
    usage = waitlist.shares.usage_s()
    pairs = {*usage, *((user.account, name) for name, user in settings.of_kind(User) if user.account and name != "*")}
    pairs |= {(account, user) for account, setting in settings.of_kind(Account) for user in setting.users}
    for name, _ in settings.of_kind(Association):
        account, _, user_name = name.partition(":")
        pairs.add((account, user_name))
    totals: dict[str, float] = {}
    for (account, _), used_s in usage.items():
        for name in account_path(settings, account) or (account,):
            totals[name] = totals.get(name, 0.0) + used_s
    shown = sorted((account, user) for account, user in pairs if owner in (None, user))
    accounts = {name for account, _ in shown for name in account_path(settings, account) or (account,)}
    shares = [ShareView(name, user="", usage_s=totals.get(name, 0.0), factor=None) for name in sorted(accounts)]
    shares += [ShareView(*pair, usage.get(pair, 0.0), waitlist.shares.factor(*pair)) for pair in shown]
    quotas = []
    for name, used in sorted(waitlist.quotas.totals.items()):
        if owner is None or _affects(name, owner, accounts):
            for dimension, maximum in quota_limits(settings, name).items():
                used_amount = natural_amount(dimension, amount_in(used, dimension))
                quotas.append(QuotaView(name, dimension, used_amount, natural_amount(dimension, maximum)))
    return SharesView(sum(usage.values()), shares, quotas)


def _affects(quota: str, owner: str, accounts: set[str]) -> bool:
    kind, _, name = quota.partition("/")
    if kind == "user" or ":" in name:
        return name.rpartition(":")[2] == owner
    return kind != "account" or name in accounts
