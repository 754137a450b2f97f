"""Decide which changes of settings the coordinator of an account may make."""

from node.base.errors import NotPermitted
from scheduler.model.settings import Account, Association, Setting
from scheduler.settings.associations import account_path, is_closed
from scheduler.settings.store import ClusterSettings

FIELDS = ("shares", "shares_parent", "resources_max", "running_jobs_max", "submitted_jobs_max", "minutes_max")
"""These only divide what the account has. The other fields of an association override those of the account."""


def require_any_account(settings: ClusterSettings, user: str) -> None:
    """Raise NotPermitted unless the user coordinates some account."""
    if not any(user in account.coordinators for _, account in settings.of_kind(Account)):
        raise NotPermitted("Only operators can change cluster settings.")


def require_coordinator(settings: ClusterSettings, user: str, name: str) -> None:
    """Raise NotPermitted unless `name` is an association in an account that the user coordinates, or below one."""
    kind, _, short_name = name.partition("/")
    if kind == "association":
        accounts = account_path(settings, short_name.partition(":")[0]).values()
        if any(user in account.coordinators for account in accounts):
            return
    raise NotPermitted("Only operators can change cluster settings.")


def check_change(settings: ClusterSettings, name: str, value: Setting | None) -> None:
    """Raise NotPermitted if a coordinator's change of an association affects a field that only operators may set."""
    _, _, short_name = name.partition("/")
    account, _, _ = short_name.partition(":")
    if value is None and not is_closed(settings, account):  # Without its last member, it would be open.
        raise NotPermitted(f"An operator must first run `fofoca settings set account/{account} members_only=true`.")
    old = settings.get(Association, short_name) or Association()
    new = value or Association()
    for field in Association.__struct_fields__:
        if field not in FIELDS and getattr(old, field) != getattr(new, field):
            raise NotPermitted(f"Only operators can change {field} of {name}, or remove an association that has it.")
