"""Computes fair-share factors for the ranks of jobs, from recent use over all homes.

Homes regularly send their decayed charges by account and user, and the leader adds them up. The factor is that of
Slurm's multifactor plugin, taken twice: 2^-(used / share) for the account among accounts, times the same for the user
among the account's users, where both are parts of the total. It is 1 without any use, and falls towards 0. Nothing is
stored: a new leader starts with factors of 1 until the homes have sent theirs.

All waiting jobs of a user and account have one factor, and are only ranked anew when it has changed notably. Only
differences between factors order jobs. So an owner with very many waiting jobs keeps their ranks, and the jobs of all
others are shifted instead. The rest is ranked in slices with pauses, because doing it at once would block the agent for
seconds. Until its turn a job keeps its older rank.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from itertools import islice

from scheduler.model.settings import Account, User
from scheduler.settings.store import ClusterSettings

RERANK_THRESHOLD = 0.01
RERANK_BATCH_SIZE = 100
ANCHOR_JOBS_MIN = 1000
"""With this many waiting jobs an owner keeps their ranks, and the jobs of others are ranked anew instead."""
UNITS_PER_CORE_S = 1 << 20
"""Charges are added up in such parts of a core second, as integers: so what is taken off again leaves nothing."""
FACTOR_CACHE_MAX = 10_000
Charge = tuple[str, str, float]
Owner = tuple[str, str]
"""An account and a user of it."""


class FairShare:
    """Charges by home, the factors that follow, and which waiting jobs were ranked with older ones."""

    def __init__(self, settings: ClusterSettings) -> None:
        self._settings = settings
        self._homes: dict[str, dict[Owner, int]] = {}
        self._home_counts: Counter[Owner] = Counter()
        """How many homes know a charge of an owner."""
        self._accounts: dict[str, int] = {}
        self._users: dict[str, dict[str, int]] = {}
        self._total = 0
        self._shares: dict[str | None, int] = {}
        """The sums of shares: of all charged accounts (None), and of the charged users of each account."""
        self._factor_cache: dict[Owner, float] = {}
        self._waiting: dict[Owner, dict[int, None]] = {}
        self._ranked: dict[Owner, float] = {}
        self._stale: dict[int, None] = {}
        self._ranking = settings.ranking
        self._shift = 0.0

    def on_settings(self) -> None:
        """What accounts and users have for shares may have changed; or how ranks weigh: then all are stale."""
        self._shares.clear()
        if self._ranking != self._settings.ranking:
            self._ranking = self._settings.ranking
            for jobs in self._waiting.values():
                self._stale.update(jobs)
        self._find_stale()

    def on_usage_charges(self, home: str, charges: tuple[Charge, ...]) -> None:
        """Take a home's charges in place of those it sent before."""
        old, new = self._homes.get(home, {}), dict[Owner, int]()
        for account, user, charge_s in charges:
            new[account, user] = new.get((account, user), 0) + round(charge_s * UNITS_PER_CORE_S)
        self._homes[home] = new
        for owner, charge in new.items():
            self._charge(owner, charge - old.get(owner, 0), owner not in old)
        for owner in old.keys() - new.keys():
            self._charge(owner, -old[owner], -1)
        self._find_stale()

    def on_changed_charges(self, home: str, charges: Iterable[Charge]) -> None:
        """Take a home's charges in place of those that it sent before of the same owners; the others' stay."""
        known = self._homes.setdefault(home, {})
        for account, user, charge_s in charges:
            charge, owner = round(charge_s * UNITS_PER_CORE_S), (account, user)
            self._charge(owner, charge - known.get(owner, 0), owner not in known)
            known[owner] = charge
        self._find_stale()

    def _charge(self, owner: Owner, delta: int, homes: int) -> None:
        """Change an owner's charge, and the number of homes that charge it."""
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
        """Find those whose factor moved beside the others'."""
        self._factor_cache.clear()
        largest = max(self._waiting, key=lambda owner: len(self._waiting[owner]), default=None)
        if largest is not None and len(self._waiting[largest]) >= ANCHOR_JOBS_MIN:
            self._shift = self.factor(*largest) - self._ranked[largest]
        else:
            self._shift = 0.0
        for owner, jobs in self._waiting.items():
            if abs(self.relative_factor(*owner) - self._ranked[owner]) > RERANK_THRESHOLD:
                self._ranked[owner] = self.relative_factor(*owner)
                self._stale.update(jobs)

    # --- waiting jobs

    @property
    def stale(self) -> bool:
        return bool(self._stale)

    def enter(self, account: str, user: str, job: int) -> None:
        """A job waits, ranked with its owner's factor of now."""
        owner = account, user
        self._waiting.setdefault(owner, {})[job] = None
        if owner not in self._ranked:
            self._ranked[owner] = self.relative_factor(account, user)

    def leave(self, account: str, user: str, job: int) -> None:
        owner = account, user
        self._stale.pop(job, None)
        jobs = self._waiting.get(owner, {})
        jobs.pop(job, None)
        if not jobs:
            self._waiting.pop(owner, None)
            self._ranked.pop(owner, None)

    def next_stale(self) -> list[int]:
        """Return the next slice of stale jobs, which are so no longer."""
        jobs = list(islice(self._stale, RERANK_BATCH_SIZE)) if self._stale else []
        for job in jobs:
            del self._stale[job]
        return jobs

    # --- factors

    def factor(self, account: str, user: str) -> float:
        """Return how well this user is to be served, from 0 to 1. Remembered until anything about it changes."""
        known = self._factor_cache.get((account, user))
        if known is None:
            if len(self._factor_cache) >= FACTOR_CACHE_MAX:
                self._factor_cache.clear()
            known = self._factor_cache[account, user] = self._factor(account, user)
        return known

    def relative_factor(self, account: str, user: str) -> float:
        """Return the factor that ranks are made with: all are shifted alike."""
        return self.factor(account, user) - self._shift

    def _factor(self, account: str, user: str) -> float:
        used = self._accounts.get(account, 0)
        if self._total <= 0 or used <= 0:
            return 1.0
        users = self._users[account]
        if None not in self._shares:
            self._shares[None] = sum(map(self._account_shares, self._accounts))
        if account not in self._shares:
            self._shares[account] = sum(map(self._user_shares, users))
        user_shares = self._user_shares(user)
        account_ratio = (used / self._total) / (self._account_shares(account) / self._shares[None])
        user_ratio = (users.get(user, 0) / used) / (
            user_shares / (self._shares[account] + (0 if user in users else user_shares))
        )
        return float(2.0 ** -(account_ratio + user_ratio))

    def _account_shares(self, name: str) -> int:
        account = self._settings.get(Account, name)
        return account.shares if account is not None else 1

    def _user_shares(self, name: str) -> int:
        user = self._settings.get(User, name)
        return user.shares if user is not None else 1
