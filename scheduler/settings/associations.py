"""Resolve the account tree, the membership of users in accounts, and the QOS of a job.

An association is the membership of one user in one account. As in Slurm, a field that an association does not set is
inherited from the nearest account above it that sets the field.
"""

from collections.abc import Iterable

from scheduler.model.settings import (
    ACCOUNT_DEPTH_MAX,
    DEFAULT_QOS,
    EVERYONE,
    Account,
    AnySetting,
    Association,
    Partition,
    Power,
    Qos,
    User,
)
from scheduler.model.spec.part import require
from scheduler.settings.store import ClusterSettings, derived

QOS_TIERS_MAX = 16


def user_setting(settings: ClusterSettings, owner: str) -> User | None:
    """Return a user's own setting, or else the setting for all other users."""
    return settings.get(User, owner) or settings.get(User, EVERYONE)


def fallback_account(settings: ClusterSettings, owner: str) -> str:
    """Return the default account of a user or else of `user/*`, or "". The latter grants no access to its account."""
    user = user_setting(settings, owner)
    if user is None or not is_member(settings, owner, user.account):
        return ""
    return user.account


def charged_account(settings: ClusterSettings, owner: str, account: str) -> str:
    """Return the account whose fair share and limits a job uses.

    A name that no operator has defined is only a label and does not create a new share.
    """
    if account and settings.get(Account, account) is not None:
        return account
    user = settings.get(User, owner)
    return user.account if user is not None else ""


@derived
def account_path(settings: ClusterSettings, name: str) -> dict[str, Account]:
    """Return an account and its ancestors by name, nearest first.

    Concurrent changes on different nodes can create a cycle or remove a parent. The path stops at that point.
    """
    path: dict[str, Account] = {}
    while name not in path and len(path) < ACCOUNT_DEPTH_MAX:
        account = settings.get(Account, name)
        if account is None:
            break
        path[name] = account
        name = account.parent
    return path


@derived
def association_path(settings: ClusterSettings, owner: str, account: str) -> dict[str, Association | Account]:
    """Return the settings that an association inherits from, by KIND/NAME, starting with its own."""
    path: dict[str, Association | Account] = {}
    association = settings.get(Association, f"{account}:{owner}")
    if association is not None:
        path[f"association/{account}:{owner}"] = association
    for name, setting in account_path(settings, account).items():
        path[f"account/{name}"] = setting
    return path


@derived
def _accounts_with_members(settings: ClusterSettings) -> frozenset[str]:
    """Return the accounts that have an association, directly or in a sub-account."""
    accounts = {name.partition(":")[0] for name, _ in settings.of_kind(Association)}
    return frozenset(ancestor for name in accounts for ancestor in account_path(settings, name))


def is_member(settings: ClusterSettings, owner: str, name: str) -> bool:
    """Return whether a user may submit jobs to an account. One without members is open, unless it is closed."""
    account = settings.get(Account, name)
    user = settings.get(User, owner)
    if account is None:
        return False
    if owner in account.users or settings.get(Association, f"{name}:{owner}") is not None:
        return True
    is_default = user is not None and user.account == name
    is_open = not account.users and not is_closed(settings, name)
    return is_open and (is_default or name not in _accounts_with_members(settings))


def is_closed(settings: ClusterSettings, name: str) -> bool:
    """Return whether an account admits only the users that it lists or that have an association with it."""
    account = settings.get(Account, name)
    return settings.policy.require_association or (account is not None and account.members_only)


@derived
def first_account(settings: ClusterSettings, owner: str) -> str:
    """Return the first account of which a user is a member, or ""."""
    return min((name for name, _ in settings.of_kind(Account) if is_member(settings, owner, name)), default="")


def has_qos(settings: ClusterSettings) -> bool:
    return next(settings.of_kind(Qos), None) is not None


@derived
def resolve_qos(settings: ClusterSettings, owner: str, account: str, requested: str) -> str:
    """Return the QOS to store in a job's spec, which is "" for the default QOS.

    Raises InvalidSpec if the user may not use the requested QOS with this account. A cluster without any QOS accepts
    every name, so that scripts from other sites run unchanged.
    """
    if not has_qos(settings):
        return ""
    path = association_path(settings, owner, account).values()
    defined = {DEFAULT_QOS, *(name for name, _ in settings.of_kind(Qos))}
    nearest_qos_list = next((association.qos for association in path if association.qos), (DEFAULT_QOS,))
    allowed = sorted(defined.intersection(nearest_qos_list)) or [DEFAULT_QOS]
    nearest_default = next((association.default_qos for association in path if association.default_qos in allowed), "")
    if requested:
        name = requested if requested in defined else requested.lower()
    elif nearest_default:
        name = nearest_default
    elif len(allowed) == 1:
        name = allowed[0]
    else:
        name = DEFAULT_QOS
    require(
        name in allowed, "queueing.qos", name, f"Use one of the QOS that are allowed for you: {', '.join(allowed)}."
    )
    return "" if name == DEFAULT_QOS else name


def qos_setting(settings: ClusterSettings, qos: str) -> Qos | None:
    """Return the setting of the QOS in a job's spec."""
    return settings.get(Qos, qos or DEFAULT_QOS)


@derived
def qos_tier(settings: ClusterSettings, qos: str) -> int:
    """Return the preemption tier that a QOS adds.

    If tiers alone decide, a QOS that no other QOS preempts needs the highest tier to be safe. With `by_qos`, the lists
    protect it, and a QOS is only as high as necessary to be above those that it preempts.
    """
    pairs = [(name, victim) for name, value in settings.of_kind(Qos) for victim in value.preempts]
    if settings.preemption.by_qos:
        heights = _chain_lengths([(victim, name) for name, victim in pairs])
        return heights.get(qos or DEFAULT_QOS, 0)
    depths = _chain_lengths(pairs)
    return max(depths.values(), default=0) - depths.get(qos or DEFAULT_QOS, 0)


def victim_sets(settings: ClusterSettings, present: Iterable[str]) -> list[tuple[str, ...]]:
    """Return each combination of the `present` QOS that some QOS may preempt. Without `by_qos`, return [()]."""
    if not settings.preemption.by_qos:
        return [()]
    names = set(present)
    combinations = {tuple(sorted(names.intersection(value.preempts))) for _, value in settings.of_kind(Qos)}
    return sorted(combinations - {()})


def _chain_lengths(edges: list[tuple[str, str]]) -> dict[str, int]:
    """Return the length of the longest chain of edges that leads to each name. A cycle's members get equal lengths."""
    depths: dict[str, int] = {}
    for depth in range(1, QOS_TIERS_MAX + 1):
        depths |= {target: depth for source, target in edges if depths.get(source, 0) >= depth - 1}
    return depths


@derived
def usage_reset_unix_s(settings: ClusterSettings, owner: str, account: str) -> int:
    """Return the time before which an association's usage no longer counts for budgets and fair share."""
    scopes = (user_setting(settings, owner), *association_path(settings, owner, account).values())
    return max((scope.usage_reset_unix_s for scope in scopes if scope is not None), default=0)


def check_references(settings: ClusterSettings, name: str, value: AnySetting | None) -> None:
    """Raise InvalidSpec if a change refers to a missing setting, or would break the account tree."""
    kind, _, short_name = name.partition("/")
    if value is None and kind == "account":
        children = [account_name for account_name, account in settings.of_kind(Account) if account.parent == short_name]
        require(not children, "name", name, f"Move or remove its sub-accounts first: {', '.join(children[:5])}.")
    if isinstance(value, Partition) and value.qos and value.open:
        require(
            value.qos == DEFAULT_QOS or settings.get(Qos, value.qos), "qos", value.qos, f"Create qos/{value.qos} first."
        )
    if isinstance(value, Power):
        _check_power(settings, value)
    if isinstance(value, Association):
        account = short_name.partition(":")[0]
        require(settings.get(Account, account), "name", name, f"Create account/{account} first.")
    if isinstance(value, Account) and value.parent:
        path = account_path(settings, value.parent)
        require(path, "parent", value.parent, "There is no such account.")
        require(short_name not in path, "parent", value.parent, "An account cannot be its own ancestor.")
        paths = ([*account_path(settings, account_name)] for account_name, _ in settings.of_kind(Account))
        subtree_depth = max((ancestry.index(short_name) for ancestry in paths if short_name in ancestry), default=0)
        expected = f"The account tree can have at most {ACCOUNT_DEPTH_MAX} levels."
        require(len(path) + subtree_depth < ACCOUNT_DEPTH_MAX, "parent", value.parent, expected)
    if isinstance(value, Account | Association):
        old = settings.get(type(value), short_name)
        exempt_names = {"", DEFAULT_QOS}
        if old is not None:
            exempt_names |= {*old.qos, old.default_qos}
        for qos in (*value.qos, value.default_qos):
            require(qos in exempt_names or settings.get(Qos, qos), "qos", qos, f"Create qos/{qos} first.")


def _check_power(settings: ClusterSettings, power: Power) -> None:
    expected = "Packing needs a budget. Run `fofoca settings set policy/default rebalance_moves_per_hour=10` first."
    require(not power.pack or settings.policy.rebalance_moves_per_hour, "pack", power.pack, expected)
    for name in set(power.excluded_partitions) - set(settings.power.excluded_partitions):
        require(settings.get(Partition, name), "excluded_partitions", name, f"Create partition/{name} first.")
