"""Present the cluster's settings as Slurm's tree of accounts and associations."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

ROOT = "root"
"""The parent of all accounts. It is a setting only if it has limits or members."""
_INHERITED = ("user_running_jobs_max", "user_submitted_jobs_max", "job_time_max_s", "qos", "default_qos")


class AccountTree:
    """The settings from `GET /v1/settings`, indexed by kind and name."""

    def __init__(self, settings: Iterable[Mapping[str, Any]]) -> None:
        self._fields: dict[tuple[str, str], dict[str, Any]] = {}
        for setting in settings:
            fields = {key: value for key, value in setting.items() if key not in ("kind", "name")}
            self._fields[setting["kind"], setting["name"]] = fields
        self._coordinated: dict[str, list[str]] = {}
        users: dict[str, set[str]] = {}
        for (kind, name), fields in self._fields.items():
            if kind == "account":
                users.setdefault(name, set()).update(fields.get("users", ()))
                for user in fields.get("coordinators", ()):
                    self._coordinated.setdefault(user, []).append(name)
            elif kind == "user" and fields.get("account") and name != "*":
                users.setdefault(fields["account"], set()).add(name)
            elif kind == "association":
                account, _, user = name.partition(":")
                users.setdefault(account, set()).add(user)
        accounts = sorted(users, key=lambda account: self.path(account)[::-1])
        self.pairs = [(account, user) for account in accounts for user in ("", *sorted(users[account]))]
        """The (account, user) pairs. Each account starts with the user "", and precedes its sub-accounts."""

    def has(self, kind: str, name: str) -> bool:
        return (kind, name) in self._fields

    def fields(self, kind: str, name: str) -> dict[str, Any]:
        """Return a copy of a setting's fields, which is empty if there is no such setting."""
        return dict(self._fields.get((kind, name), {}))

    def names(self, kind: str) -> Iterator[str]:
        return (name for setting_kind, name in sorted(self._fields) if setting_kind == kind and name != "*")

    @property
    def settings(self) -> Mapping[tuple[str, str], Mapping[str, Any]]:
        return self._fields

    def coordinated_by(self, user: str) -> list[str]:
        return self._coordinated.get(user, [])

    def canonical(self, kind: str, name: str) -> str:
        """Return an account or QOS name in lower case, as Slurm stores it, unless a setting has the exact name."""
        return name if kind == "user" or self.has(kind, name) else name.lower()

    def path(self, account: str) -> list[str]:
        """Return an account and its ancestors, nearest first."""
        path: list[str] = []
        while account and account not in path:
            path.append(account)
            account = self._fields.get(("account", account), {}).get("parent", "")
        return path

    def own(self, account: str, user: str) -> dict[str, Any]:
        """Return the fields of an account or an association. A user without associations has those of the user."""
        if not user:
            return self.fields("account", account)
        user_fields = self.fields("user", user)
        if self.has("association", f"{account}:{user}"):
            fields = self.fields("association", f"{account}:{user}")
            return fields | {"shares": fields.get("shares") or user_fields.get("shares", 1)}
        renamed_limits = {
            f"user_{key}": user_fields.pop(key, None) for key in ("running_jobs_max", "submitted_jobs_max")
        }
        return user_fields | renamed_limits

    def effective(self, account: str, user: str) -> dict[str, Any]:
        """Return `own`, completed with the fields that are inherited from the accounts above."""
        fields = self.own(account, user)
        for ancestor in (self.fields("account", name) for name in self.path(account)):
            fields |= {
                key: ancestor[key] for key in _INHERITED if key in ancestor and fields.get(key) in (None, "", [])
            }
            fields["job_resources_max"] = ancestor.get("job_resources_max", {}) | fields.get("job_resources_max", {})
        return fields | {"qos": fields.get("qos") or ["normal"]}
