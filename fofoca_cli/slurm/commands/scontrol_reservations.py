"""`scontrol create reservation` and `scontrol delete ReservationName=`."""

import time
from collections.abc import Mapping, Sequence
from itertools import count
from typing import Any

from fofoca_cli.slurm.agent_client import AgentClient
from fofoca_cli.slurm.options.option_parser import OptionError
from fofoca_cli.slurm.syntax import parse_time
from node.base.notation.host_lists import expand_hosts
lazy from node.base.notation.timestamps import parse_timestamp

FIELDS = ("ReservationName", "StartTime", "EndTime", "Duration", "Nodes", "Users", "Accounts", "Flags")
IMPLIED_FLAGS = frozenset({"", "MAINT", "IGNORE_JOBS"})
"""The flags that describe what every reservation does in Fofoca."""
UNLIMITED_S = 365 * 86_400
"""The duration of a reservation without an end, as in Slurm."""


def create(words: Sequence[str]) -> int:
    """Create a reservation and print its name."""
    if words and "=" not in words[0] and "reservation".startswith(words[0].lower()):
        words = words[1:]
    fields = _fields(words)
    agent = AgentClient()
    body = reservation_body(fields, time.time())
    if fields["Nodes"].upper() == "ALL":
        body["nodes"] = [node["name"] for node in agent.list_nodes()]
    existing = _existing_names(agent)
    generated = (f"{(body['users'] or body['accounts'])[0]}_{number}" for number in count(1))
    name = fields.get("ReservationName") or next(candidate for candidate in generated if candidate not in existing)
    if name in existing:
        raise OptionError(f"error: Duplicate reservation name {name}. Delete that reservation first.")
    agent.put_setting("reservation", name, body)
    print(f"Reservation created: {name}")
    return 0


def delete(words: Sequence[str]) -> int:
    """Delete a reservation, given as `ReservationName=NAME` or `reservation NAME`."""
    name = _fields(["=".join(words)]).get("ReservationName", "")
    agent = AgentClient()
    if name not in _existing_names(agent):
        raise OptionError(f"error: There is no reservation {name!r}. Use `scontrol delete ReservationName=NAME`.")
    agent.remove_setting("reservation", name)
    return 0


def reservation_body(fields: Mapping[str, str], now_unix_s: float) -> dict[str, Any]:
    """Return the cluster setting for a reservation. Raises OptionError or InvalidValue."""
    for choices in (("StartTime",), ("Duration", "EndTime"), ("Nodes",), ("Users", "Accounts")):
        if not any(fields.get(name, "").strip(",") for name in choices):
            raise OptionError(f"error: A reservation needs {'= or '.join(choices)}=")
    if not IMPLIED_FLAGS.issuperset(fields.get("Flags", "").upper().split(",")):
        raise OptionError(f"error: Flags={fields['Flags']} is not supported. Use only MAINT and IGNORE_JOBS.")
    users = [user for user in fields.get("Users", "").split(",") if user]
    accounts = [account for account in fields.get("Accounts", "").split(",") if account]
    start_unix_s = parse_timestamp(fields["StartTime"], "StartTime", now_unix_s)
    if fields.get("EndTime"):
        end_unix_s = parse_timestamp(fields["EndTime"], "EndTime", now_unix_s)
    else:
        duration_s = parse_time(fields["Duration"])
        end_unix_s = start_unix_s + (UNLIMITED_S if duration_s is None else duration_s)
    nodes = list(expand_hosts(fields["Nodes"]))
    return {
        "nodes": nodes,
        "users": users,
        "accounts": accounts,
        "start_unix_s": start_unix_s,
        "end_unix_s": end_unix_s,
    }


def _fields(words: Sequence[str]) -> dict[str, str]:
    """Parse `Name=value` words, whose names may be abbreviated to three letters. Raises OptionError."""
    fields = {}
    for word in words:
        name, _, value = word.partition("=")
        field = next(
            (candidate for candidate in FIELDS if len(name) > 2 and candidate.lower().startswith(name.lower())), ""
        )
        if not field:
            raise OptionError(f"error: {name!r} is not supported. Specify a reservation with {'=, '.join(FIELDS)}=")
        fields[field] = value
    return fields


def _existing_names(agent: AgentClient) -> set[str]:
    return {reservation["name"] for reservation in agent.list_settings() if reservation["kind"] == "reservation"}
