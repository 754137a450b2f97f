"""Compute the fair-share factors for job ranks from the recent usage at all homes.

Homes periodically send their decayed charges by account and user, and the leader sums them. The factor follows Slurm's
multifactor plugin, applied at two levels. It is 2^-(usage / share) for the account among all accounts, times the same
for the user within the account, with usage and share as fractions of their totals. The factor is 1 without any usage
and approaches 0 with heavy usage. Nothing is stored, so a new leader uses factors of 1 until the homes have reported.

In an account tree, an account's usage includes its sub-accounts. A sub-account's ratio of usage to share is its
parent's ratio times the mean of 1 and its own ratio among its siblings. A sub-account that uses exactly its share
therefore has its parent's ratio, and an idle sub-account still carries half of it.

All waiting jobs of an owner (an account and a user) share one factor, and are re-ranked only when it changes
noticeably. Only differences between factors affect the order. An owner with very many waiting jobs therefore keeps its
ranks, and the factors of all other owners are shifted instead.

Re-ranking runs in batches with pauses, because doing it at once would block the agent for seconds. A job keeps its old
rank until its batch is processed.
"""

from collections import Counter
from collections.abc import Iterable
from itertools import islice

from scheduler.model.settings import Account, Association
from scheduler.settings.associations import account_path, user_setting
from scheduler.settings.store import ClusterSettings

RERANK_THRESHOLD = 0.01
RERANK_BATCH_SIZE = 100
ANCHOR_JOBS_MIN = 1000
"""An owner with this many waiting jobs keeps its ranks, and the jobs of other owners are re-ranked instead."""
UNITS_PER_CORE_S = 1 << 20
"""Charges are summed as integers with this many units per core second, so that subtracting a charge is exact."""
FACTOR_CACHE_MAX = 10_000
Charge = tuple[str, str, float]
Owner = tuple[str, str]
"""An (account, user) pair."""


class FairShare:
    """Tracks the charges by home, the resulting factors, and the waiting jobs whose rank is stale."""

    def __init__(self, settings: ClusterSettings) -> None:
        self._settings = settings
        self._homes: dict[str, dict[Owner, int]] = {}
        self._home_counts: Counter[Owner] = Counter()
        """The number of homes that report a charge for each owner."""
        self._accounts: dict[str, int] = {}
        self._users: dict[str, dict[str, int]] = {}
        self._total = 0
        self._shares: dict[str | None, int] = {}
        """The total shares of the charged users and sub-accounts of each account. The key None is the tree's root."""
        self._subtrees: dict[str, int] = {}
        """The usage of each account including its sub-accounts. It is computed on demand."""
        self._factor_cache: dict[Owner, float] = {}
        self._waiting: dict[Owner, dict[int, None]] = {}
        self._ranked_factors: dict[Owner, float] = {}
        self._stale: dict[int, None] = {}
        self._ranking = settings.ranking
        self.shift = 0.0

    def on_settings(self) -> None:
        """Mark the waiting jobs that must be re-ranked after the fair-share settings or the rank weights changed."""
        self._shares.clear()
        if self._ranking != self._settings.ranking:
            self._ranking = self._settings.ranking
            for jobs in self._waiting.values():
                self._stale.update(jobs)
        self._find_stale()

    def on_usage_charges(self, home: str, charges: tuple[Charge, ...]) -> None:
        """Replace all fair-share usage that a home has reported. `charges` lists (account, user, core seconds)."""
        old = self._homes.get(home, {})
        new = dict[Owner, int]()
        for account, user, charge_s in charges:
            new[account, user] = new.get((account, user), 0) + round(charge_s * UNITS_PER_CORE_S)
        self._homes[home] = new
        for owner, charge in new.items():
            self._charge(owner, charge - old.get(owner, 0), homes=0 if owner in old else 1)
        for owner in old.keys() - new.keys():
            self._charge(owner, -old[owner], homes=-1)
        self._find_stale()

    def on_changed_charges(self, home: str, charges: Iterable[Charge]) -> None:
        """Update a home's fair-share usage for only the owners in `charges`: (account, user, core seconds)."""
        home_charges = self._homes.setdefault(home, {})
        for account, user, charge_s in charges:
            charge = round(charge_s * UNITS_PER_CORE_S)
            owner = (account, user)
            self._charge(owner, charge - home_charges.get(owner, 0), homes=0 if owner in home_charges else 1)
            home_charges[owner] = charge
        self._find_stale()

    def _charge(self, owner: Owner, delta: int, homes: int) -> None:
        """Add `delta` to an owner's fair-share usage, and `homes` to the number of homes that report it."""
        account, user = owner
        users = self._users.setdefault(account, {})
        users[user] = users.get(user, 0) + delta
        self._accounts[account] = self._accounts.get(account, 0) + delta
        self._total += delta
        if homes:
            self._shares.clear()
            self._home_counts[owner] += homes
            if not self._home_counts[owner]:
                del self._home_counts[owner], users[user]
                if not users:
                    del self._users[account], self._accounts[account]

    def _find_stale(self) -> None:
        """Mark waiting jobs for re-ranking if their owner's fair-share factor has changed by more than a threshold."""
        self._factor_cache.clear()
        self._subtrees.clear()
        largest = max(self._waiting, key=lambda owner: len(self._waiting[owner]), default=None)
        if largest is not None and len(self._waiting[largest]) >= ANCHOR_JOBS_MIN:
            self.shift = self.factor(*largest) - self._ranked_factors[largest]
        else:
            self.shift = 0.0
        for owner, jobs in self._waiting.items():
            if abs(self.relative_factor(*owner) - self._ranked_factors[owner]) > RERANK_THRESHOLD:
                self._ranked_factors[owner] = self.relative_factor(*owner)
                self._stale.update(jobs)

    # --- Waiting jobs

    @property
    def stale(self) -> bool:
        return bool(self._stale)

    def enter(self, account: str, user: str, job: int) -> None:
        """Register a waiting job, so that it is re-ranked when its owner's fair-share factor changes."""
        owner = account, user
        self._waiting.setdefault(owner, {})[job] = None
        if owner not in self._ranked_factors:
            self._ranked_factors[owner] = self.relative_factor(account, user)

    def leave(self, account: str, user: str, job: int) -> None:
        owner = account, user
        self._stale.pop(job, None)
        jobs = self._waiting.get(owner, {})
        jobs.pop(job, None)
        if not jobs:
            self._waiting.pop(owner, None)
            self._ranked_factors.pop(owner, None)

    def next_stale(self) -> list[int]:
        """Remove and return the next batch of jobs that must be re-ranked because their fair share changed."""
        jobs = list(islice(self._stale, RERANK_BATCH_SIZE)) if self._stale else []
        for job in jobs:
            del self._stale[job]
        return jobs

    # --- Factors

    def factor(self, account: str, user: str) -> float:
        """Return a user's fair-share factor, from 0 to 1, where higher is served sooner. The result is cached."""
        factor = self._factor_cache.get((account, user))
        if factor is None:
            if len(self._factor_cache) >= FACTOR_CACHE_MAX:
                self._factor_cache.clear()
            factor = self._factor_cache[account, user] = self._factor(account, user)
        return factor

    def relative_factor(self, account: str, user: str) -> float:
        """Return a user's fair-share factor minus an offset that is the same for all users.

        The offset keeps the ranks of the owner with the most waiting jobs unchanged, so that fewer jobs are re-ranked.
        """
        return self.factor(account, user) - self.shift

    def _factor(self, account: str, user: str) -> float:
        if self._total <= 0:
            return 1.0
        if not self._subtrees:
            self._sum_tree()
        ratio = 0.0
        parent = None
        used = self._total
        for name in reversed(self._path(account)):
            sibling_ratio = self._ratio(parent, used, self._subtrees.get(name, 0), self.account_shares(name))
            if self._follows_parent(Account, name):
                sibling_ratio = 1.0
            ratio = sibling_ratio if parent is None else ratio * (1 + sibling_ratio) / 2
            parent = name
            used = self._subtrees.get(name, 0)
        if self._follows_parent(Association, f"{account}:{user}"):
            user_ratio = 1.0 if used > 0 else 0.0
        else:
            user_usage = self._users.get(account, {}).get(user, 0)
            user_ratio = self._ratio(account, used, user_usage, self.user_shares(account, user))
        return float(2.0 ** -(ratio + user_ratio))

    def _follows_parent(self, kind: type[Account | Association], name: str) -> bool:
        """Return whether an account or user counts as using exactly its share, so that only its parent matters."""
        return bool(getattr(self._settings.get(kind, name), "shares_parent", False))

    def _ratio(self, parent: str | None, parent_used: int, used: int, shares: int) -> float:
        """Return the fraction of its parent's usage that an account or user has, divided by its fraction of shares."""
        if used > 0:
            return (used / parent_used) / (shares / self._shares[parent])
        return 0.0

    def _path(self, account: str) -> list[str]:
        return [*account_path(self._settings, account)] or [account]

    def _sum_tree(self) -> None:
        edges: dict[tuple[str, str | None], None] = {}
        for account, used in self._accounts.items():
            path = self._path(account)
            path_parents = (*path[1:], None)
            for name, parent in zip(path, path_parents, strict=True):
                edges[name, parent] = None
                self._subtrees[name] = self._subtrees.get(name, 0) + used
        if not self._shares:
            for account, users in self._users.items():
                self._shares[account] = sum(self.user_shares(account, user) for user in users)
            for name, parent in edges:
                self._shares[parent] = self._shares.get(parent, 0) + self.account_shares(name)

    def usage_s(self) -> dict[Owner, float]:
        """Return the decayed usage of each (account, user) pair, in billing seconds."""
        return {
            (account, user): used / UNITS_PER_CORE_S
            for account, users in self._users.items()
            for user, used in users.items()
        }

    def account_shares(self, name: str) -> int:
        account = self._settings.get(Account, name)
        return account.shares if account is not None else 1

    def user_shares(self, account: str, name: str) -> int:
        association = self._settings.get(Association, f"{account}:{name}")
        user = user_setting(self._settings, name)
        if association is not None and association.shares is not None:
            return association.shares
        return user.shares if user is not None else 1
