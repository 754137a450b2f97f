"""The setting `volumes/NAME`. Clients import it without the store."""

from collections.abc import Mapping

from scheduler.model.job import Constraint
from scheduler.model.settings import Account, AnySetting, Setting, User

KIND = "volumes"


class VolumeQuota(Setting, frozen=True, tag=KIND):
    """The total size allowed for user volumes on each node that meets the constraints.

    It applies to the listed users and accounts, or to all users if none is listed.
    """

    size_bytes_max: int
    constraints: tuple[Constraint, ...] = ()
    users: tuple[str, ...] = ()
    accounts: tuple[str, ...] = ()

    def applies_to(self, owner: str, settings: Mapping[str, AnySetting]) -> bool:
        """Return whether the quota applies to a user, directly or through an account.

        `settings` are the scheduler's settings.
        """
        if owner in self.users or not (self.users or self.accounts):
            return True
        user = settings.get(f"user/{owner}")
        accounts = (settings.get(f"account/{name}") for name in self.accounts)
        by_default = isinstance(user, User) and user.account in self.accounts
        associated = any(f"association/{name}:{owner}" in settings for name in self.accounts)
        if by_default or associated:
            return True
        return any(isinstance(account, Account) and owner in account.users for account in accounts)
