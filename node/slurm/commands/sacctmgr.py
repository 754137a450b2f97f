"""sacctmgr: show and change the accounts and users in the cluster's settings."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from typing import Any

from node.slurm.associations import associations
from node.slurm.columns import Column, by_widths, normalize_name, record_table
from node.slurm.commands.agent_client import AgentClient
from node.slurm.option_parser import OptionError, ParsedOptions, table_of
from node.slurm.syntax import parse_memory

OPTIONS = table_of(
    flags="quiet/Q immediate/i noheader/n parsable/p parsable2/P associations/s readonly/r oneliner/o verbose/v help/h "
    "usage",
    optional="json",
)
Row = Mapping[str, str]
_WIDTHS = {
    "Account": 10, "Admin": 9, "Cluster": 10, "ControlHost": 15, "ControlPort": 12, "DefaultAccount": 10, "Descr": 20,
    "DefaultQOS": 10, "FairShare": 9, "GrpCPUs": 8, "GrpJobs": 7, "GrpTRES": 20, "MaxJobs": 7, "MaxSubmitJobs": 9,
    "MaxSubmitJobsPerUser": 9, "MaxWall": 11, "Name": 10, "Org": 20, "ParentName": 10, "Partition": 10, "Priority": 10,
    "QOS": 20, "Share": 9, "User": 10, "WithSubaccounts": 5,
}  # fmt: skip


def _column(name: str) -> Column[Row]:
    return Column(name, lambda row: row.get(normalize_name(name), ""))


COLUMNS = {normalize_name(name): (_column(name), width) for name, width in _WIDTHS.items()}
DEFAULTS = {
    "account": "account,descr,org",
    "user": "user,defaultaccount,admin",
    "association": "cluster,account,user,partition,share,grpjobs,grptres,qos",
    "cluster": "cluster,controlhost,controlport",
    "qos": "name,priority",
}
FLAGS = ("withassoc", "withassociations", "withdeleted", "wopinfo", "wolimits", "tree", "onlydefaults")


def main(arguments: Sequence[str]) -> int:
    """Run `show` or `list` to read, or `add`, `modify` or `delete` to change accounts and users."""
    parsed = OPTIONS.parse(arguments, anywhere=True)
    if not parsed.words:
        raise OptionError("error: Interactive mode is not supported. Specify a command, such as `show account`.")
    verb, *words = parsed.words
    if verb.lower() in ("show", "list"):
        return _show(words, parsed)
    if verb.lower() in ("add", "create", "modify", "delete", "remove"):
        return _change(verb.lower(), words)
    print(f"sacctmgr: Unknown command {verb!r}. Use show, add, modify or delete.", file=sys.stderr)
    return 1


def _kind(word: str) -> str:
    name = word.lower()
    kinds = [kind for kind in DEFAULTS if kind.startswith(name.rstrip("s")) or name == f"{kind}s"]
    if not name or not kinds:
        raise OptionError(f"error: Unknown entity {word!r}: {', '.join(DEFAULTS)}")
    return kinds[0]


def _show(words: Sequence[str], parsed: ParsedOptions) -> int:
    kind = _kind(words[0] if words else "")
    words = [word for word in words[1:] if word.lower() not in ("where", "set")]
    joined = "associations" in parsed or any(word.lower() in FLAGS[:2] for word in words)
    given = {normalize_name(name): value for name, equals, value in (word.partition("=") for word in words) if equals}
    named = [word for word in words if "=" not in word and word.lower() not in FLAGS]
    if named:
        given[kind] = ",".join(named)
    default_format = DEFAULTS[kind] + (f",{DEFAULTS['association']}" if joined and kind != "association" else "")
    columns = by_widths(given.pop("format", "") or default_format, COLUMNS)
    rows = [row for row in _rows(kind, joined) if all(_matches(row, *each) for each in given.items())]
    for text in record_table(columns, rows, parsed):
        print(text)
    return 0


def _matches(row: Row, name: str, value: str) -> bool:
    """Return whether a row matches a filter. A filter on a field that the row lacks always matches."""
    row_value = row.get(name.rstrip("s"), row.get(name))
    return row_value is None or row_value in value.split(",")


def _rows(kind: str, joined: bool) -> list[Row]:
    if kind == "cluster":
        return [{"cluster": "fofoca", "controlhost": "127.0.0.1", "controlport": "8642"}]
    if kind == "qos":
        return [{"qos": "normal", "name": "normal", "priority": "0"}]
    settings = AgentClient().get("/v1/settings")
    known = {(each["kind"], each["name"]): each for each in settings}
    pairs = [_association(account, user, known) for account, user in associations(settings)]
    if kind == "association":
        return pairs
    if kind == "account":
        return [row for row in pairs if joined or not row["user"]]
    users = [each for each in settings if each["kind"] == "user" and each["name"] != "*"]
    if joined:
        return [row for row in pairs if row["user"]]
    return [{"user": each["name"], "defaultaccount": each["account"], "admin": "None"} for each in users]


def _association(account: str, user: str, known: Mapping[tuple[str, str], Mapping[str, Any]]) -> Row:
    setting = known.get(("user", user) if user else ("account", account), {})
    limits = {"cpu": setting.get("cpu_milli_max", 0) // 1000, "mem": (setting.get("memory_bytes_max", 0) >> 20)}
    jobs, share = setting.get("jobs_max") or "", str(setting.get("shares", 1))
    return {
        "cluster": "fofoca",
        "account": account,
        "descr": account,
        "org": account,
        "user": user,
        "defaultaccount": known.get(("user", user), {}).get("account", ""),
        "admin": "None",
        "share": share,
        "fairshare": share,
        "grpjobs": str(jobs),
        "grptres": ",".join(f"{name}={count}{'M' * (name == 'mem')}" for name, count in limits.items() if count),
        "qos": "normal",
        "defaultqos": "normal",
    }


def _change(verb: str, words: Sequence[str]) -> int:
    kind = _kind(words[0] if words else "")
    if kind not in ("account", "user"):
        raise OptionError(f"error: Cannot change {kind} entries. Only accounts and users can be changed.")
    words = [word for word in words[1:] if word.lower() not in ("set", "where")]
    given = {name.lower(): value for name, equals, value in (word.partition("=") for word in words) if equals}
    names = [word for word in words if "=" not in word] or given.pop("name", given.pop(kind, "")).split(",")
    agent = AgentClient()
    settings = {each["name"]: each for each in agent.get("/v1/settings") if each["kind"] == kind}
    for name in filter(None, names):
        if verb in ("delete", "remove"):
            agent.request("DELETE", f"/v1/settings/{kind}/{name}")
            continue
        body: dict[str, Any] = {k: v for k, v in settings.get(name, {}).items() if k not in ("kind", "name")}
        for field, value in given.items():
            body |= _setting(kind, field, value)
        agent.request("PUT", f"/v1/settings/{kind}/{name}", body)
        print(f" {verb.capitalize()} {kind} {name}")
    return 0


def _setting(kind: str, field: str, value: str) -> dict[str, Any]:
    """Translate a Slurm field to the settings of an account or user. The value -1 removes a limit."""
    count = 0 if value == "-1" else int(value) if value.isdecimal() else None
    match field:
        case "fairshare" | "share" if count:
            return {"shares": count}
        case "grpjobs" | "maxjobs" if count is not None:
            return {"jobs_max": count}
        case "defaultaccount" | "account" if kind == "user":
            return {"account": value}
        case "grptres" | "maxtres":
            limits = {}
            for name, _, amount in (each.partition("=") for each in value.split(",")):
                if name == "cpu" and amount.removeprefix("-").isdecimal():
                    limits["cpu_milli_max"] = max(0, int(amount)) * 1000
                elif name == "mem":
                    limits["memory_bytes_max"] = 0 if amount == "-1" else parse_memory(amount, "mem")
                else:
                    raise OptionError(
                        f"error: Cannot set the limit {name}={amount}. Only cpu and mem limits are supported."
                    )
            return limits
        case "description" | "organization" | "cluster" | "adminlevel":
            return {}
    raise OptionError(f"error: Unknown option: {field}={value}")
