"""Derive the membership of users in accounts from the cluster's settings."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any


def associations(settings: Iterable[Mapping[str, Any]]) -> list[tuple[str, str]]:
    """Return (account, user) pairs. Each account starts with the user "". An account without users is open to all."""
    users: dict[str, set[str]] = {}
    for each in settings:
        if each["kind"] == "account":
            users.setdefault(each["name"], set()).update(each["users"])
        elif each["kind"] == "user" and each["account"] and each["name"] != "*":
            users.setdefault(each["account"], set()).add(each["name"])
    return [(account, user) for account in sorted(users) for user in ("", *sorted(users[account]))]
