"""sacctmgr: show and change the accounts, users, associations and QOS in the cluster's settings."""

import sys
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from fofoca_cli.slurm.agent_client import AgentClient
from fofoca_cli.slurm.associations import AccountTree
from fofoca_cli.slurm.cluster_name import cluster_name
from fofoca_cli.slurm.commands.own_cluster import require_own_cluster
from fofoca_cli.slurm.commands.sacctmgr_changes import change
from fofoca_cli.slurm.commands.sacctmgr_files import dump, load
from fofoca_cli.slurm.limit_words import UNSUPPORTED, WORDS, format_word, tres_name
from fofoca_cli.slurm.options.clusters import check_cluster_names
from fofoca_cli.slurm.options.option_parser import (
    OptionError,
    ParsedOptions,
    ValueMode,
    check_support,
    ignored,
    refused,
    table_of,
)
from fofoca_cli.slurm.output.columns import Column, by_widths, normalize_name, record_table
from fofoca_cli.slurm.output.job_columns import format_timestamp
from fofoca_cli.slurm.output.node_outages import outages

OPTIONS = table_of(
    flags="quiet/Q immediate/i noheader/n parsable/p parsable2/P associations/s readonly/r help/h usage",
    others=[
        *ignored("each record is on one line", "oneliner/o", value=ValueMode.NONE),
        *ignored("there are no further details", "verbose/v", value=ValueMode.NONE),
        *refused("use `fofoca settings show --json`", "json", value=ValueMode.OPTIONAL),
    ],
)
Row = Mapping[str, str]
_WIDTHS = {
    "Account": 10, "Admin": 9, "Cluster": 10, "ControlHost": 15, "ControlPort": 12, "DefaultAccount": 10, "Descr": 20,
    "DefaultQOS": 10, "FairShare": 9, "Flags": 20, "GrpCPUs": 8, "GrpJobs": 7, "GrpTRES": 20, "MaxJobs": 7,
    "MaxWall": 11, "Name": 10, "Org": 20, "ParentName": 10, "Partition": 10, "Priority": 10, "QOS": 20, "Share": 9,
    "Type": 8, "User": 10, "WithSubaccounts": 5, "NodeName": 15, "TimeStart": 19, "TimeEnd": 19, "State": 6,
    "Reason": 30, "Time": 19, "Action": 20, "Actor": 12, "Where": 20, "Info": 40, "Coordinators": 20,
}  # fmt: skip


def _column(name: str) -> Column[Row]:
    return Column(name, lambda row: row.get(normalize_name(name), ""))


_LIMIT_NAMES = [name for word in WORDS for name in word.names.split()]
COLUMNS = {
    normalize_name(name): (_column(name), _WIDTHS.get(name, max(len(name), 13)))
    for name in (*_WIDTHS, *_LIMIT_NAMES, *UNSUPPORTED)
}
_LIMITS = "grpjobs,grptres,grpsubmit,grptresmins,maxtres,maxwall"
DEFAULTS = {
    "account": "account,descr,org",
    "user": "user,defaultaccount,admin",
    "association": f"cluster,account,user,partition,share,{_LIMITS},maxjobs,maxsubmit,qos,defaultqos",
    "cluster": "cluster,controlhost,controlport",
    "qos": f"name,priority,flags,{_LIMITS},maxtrespu,maxjobspu,maxsubmitpu",
    "tres": "type,name",
    "event": "cluster,nodename,timestart,timeend,state,reason,user",
    "transaction": "time,action,actor,where,info",
}
FLAGS = ("withassoc", "withassociations", "withdeleted", "wopinfo", "wolimits", "woplimits", "tree", "onlydefaults",
         "withsubaccounts", "withcoordinator", "withcoord")  # fmt: skip
VERBS = {"add": "add", "create": "add", "modify": "modify", "update": "modify", "delete": "delete", "remove": "delete",
         "show": "show", "list": "show", "load": "load", "dump": "dump"}  # fmt: skip


def main(arguments: Sequence[str]) -> int:
    """Run `show` or `list` to read, or `add`, `modify` or `delete` to change accounts, users and QOS."""
    parsed = OPTIONS.parse(arguments, anywhere=True)
    require_own_cluster(parsed.values)
    if not parsed.words:
        raise OptionError("error: Interactive mode is not supported. Specify a command, such as `show account`.")
    for warning in check_support(parsed, OPTIONS):
        print(f"sacctmgr: {warning}", file=sys.stderr)
    typed_verb, *words = parsed.words
    verbs = {verb for name, verb in VERBS.items() if name.startswith(typed_verb.lower())}
    common_verbs = verbs - {"load", "dump"}
    if common_verbs:  # `l` and `d` mean list and delete.
        verbs = common_verbs
    if len(verbs) != 1:
        print(
            f"sacctmgr: Unknown command {typed_verb!r}. Use show, add, modify, delete, load or dump.", file=sys.stderr
        )
        return 1
    verb = verbs.pop()
    if verb == "dump":
        return dump(words)
    if verb == "show":
        return _show(_kind(words[0] if words else ""), words[1:], parsed)
    if "readonly" in parsed:
        raise OptionError(f"error: Cannot {verb} anything with --readonly.")
    if verb == "load":
        return load(words, quiet="quiet" in parsed)
    is_coordinator = words and len(words[0]) > 1 and "coordinators".startswith(words[0].lower())
    if is_coordinator:
        kind = "coordinator"
    else:
        kind = _kind(words[0] if words else "")
    return change(verb, kind, words[1:], quiet="quiet" in parsed)


def _kind(word: str) -> str:
    """Return the kind of entity for its name, an abbreviation or a plural. Raises OptionError."""
    name = word.lower()
    kinds = [kind for kind in DEFAULTS if kind.startswith(name.rstrip("s")) or name == f"{kind}s"]
    if name in ("resource", "resources"):
        raise OptionError(
            "error: sacctmgr does not manage licences. Define one with `fofoca settings set licence/NAME count=N`, "
            "and list them with `scontrol show licenses`."
        )
    if not name or not kinds:
        raise OptionError(f"error: Unknown entity {word!r}: {', '.join(DEFAULTS)}")
    return kinds[0]


def _show(kind: str, words: Sequence[str], parsed: ParsedOptions) -> int:
    words = [word for word in words if word.lower() not in ("where", "set")]
    flags = {word.lower() for word in words}.intersection(FLAGS)
    with_associations = "associations" in parsed or "withassoc" in flags or "withassociations" in flags
    assignments = (word.split("=", 1) for word in words if "=" in word)
    conditions = {normalize_name(name): value for name, value in assignments}
    for name in ("cluster", "clusters"):
        check_cluster_names(conditions.pop(name, ""), "Cluster=", cluster_name)
    if entry_names := [word for word in words if "=" not in word and word.lower() not in FLAGS]:
        conditions["name"] = ",".join(entry_names)
    default_format = DEFAULTS[kind]
    if with_associations and kind in ("account", "user"):
        default_format += f",{DEFAULTS['association']}"
    if flags & {"withcoordinator", "withcoord"}:
        default_format += ",coordinators"
    columns = by_widths(conditions.pop("format", "") or default_format, COLUMNS)
    if unknown := [name for name in conditions if name not in COLUMNS and name.removesuffix("s") not in COLUMNS]:
        raise OptionError(f"error: Unknown condition: {unknown[0]}={conditions[unknown[0]]}")
    if "withdeleted" in flags:
        raise OptionError("error: WithDeleted is not supported: deleted entries are not stored. Omit it.")
    agent = AgentClient()
    rows = _rows(agent, kind, with_associations, flags)
    for name, wanted in conditions.items():
        rows = [row for row in rows if _matches(row, name, wanted, flags)]
    if "tree" in flags:
        rows = [{**row, "account": row.get("indent", "") + row.get("account", "")} for row in rows]
        columns = [field._replace(right=False) if field.column.header == "Account" else field for field in columns]
    for text in record_table(columns, rows, parsed):
        print(text)
    return agent.listing_code


def _matches(row: Row, name: str, value: str, flags: set[str]) -> bool:
    """Return whether a row matches a filter. A filter on a field that the row lacks always matches."""
    if name not in row:
        name = name.removesuffix("s")
    if name == "account" and "withsubaccounts" in flags:
        name = "path"
    row_value = row.get(name)
    if row_value is None:
        return True
    wanted = value.lower().split(",")
    return any(part in wanted for part in row_value.lower().split(","))


def _rows(agent: AgentClient, kind: str, with_associations: bool, flags: set[str]) -> list[Row]:
    if kind == "cluster":
        return [{"cluster": cluster_name(), "name": cluster_name(), "controlhost": "127.0.0.1", "controlport": "8642"}]
    if kind == "event":
        return list(event_rows(agent))
    if kind == "transaction":
        return list(transaction_rows(agent))
    if kind == "tres":
        extras = {name for node in agent.list_nodes() for name in node["allocatable"].get("extra", {})}
        names = (
            tres_name(resource).partition("/") for resource in ("cpu", "memory", "nodes", "billing", *sorted(extras))
        )
        return [{"type": type_, "name": name} for type_, _, name in names]
    tree = AccountTree(agent.list_settings())
    if kind == "qos":
        return [
            {**_values({"priority": 0, "usage_factor": 1.0} | tree.fields("qos", name)), "qos": name, "name": name}
            for name in dict.fromkeys(("normal", *tree.names("qos")))
        ]
    if kind == "user" and not with_associations:
        users = sorted({*tree.names("user"), *(user for _, user in tree.pairs if user)})
        return [_user(tree, user) | {"name": user} for user in users]
    if kind == "user":
        return [row for row in _associations(tree, "user", flags) if row["user"]]
    rows = _associations(tree, "account", flags)
    if kind == "account" and not with_associations:
        return [row for row in rows if not row["user"]]
    return list(rows)


def _values(fields: Mapping[str, Any]) -> dict[str, str]:
    return {normalize_name(name): format_word(word, fields) for word in WORDS for name in word.names.split()}


def _user(tree: AccountTree, user: str) -> dict[str, str]:
    row = {"user": user, "defaultaccount": tree.fields("user", user).get("account", ""), "admin": "None"}
    return row | {"coordinators": ",".join(tree.coordinated_by(user))}


def _associations(tree: AccountTree, named_by: str, flags: set[str]) -> Iterator[Row]:
    for account, user in tree.pairs:
        inherits = flags.isdisjoint(("wolimits", "woplimits"))
        path = tree.path(account)
        account_fields = tree.fields("account", account)
        limits = tree.effective(account, user) if inherits else tree.own(account, user)
        fields: dict[str, Any] = {"shares": 1} | limits
        fields["description"] = account_fields.get("description") or account
        fields["organization"] = account_fields.get("organization") or account_fields.get("parent") or account
        fields["parent"] = "" if user or "wopinfo" in flags else account_fields.get("parent") or "root"
        row = (
            _values(fields)
            | _user(tree, user)
            | {"cluster": cluster_name(), "account": account, "path": ",".join(path)}
        )
        row["partition"] = ",".join(fields.get("partitions", ()))
        if not user:
            row |= {"coordinators": ",".join(account_fields.get("coordinators", ()))}
        if "onlydefaults" not in flags or row["defaultaccount"] == account:
            depth = len(path) + 1 if user else len(path)
            yield row | {"name": row[named_by], "indent": " " * depth}


def event_rows(agent: AgentClient) -> Iterator[dict[str, str]]:
    """Yield one row for each period in which a node was unavailable."""
    for outage in outages(agent.events("node")):
        yield {
            "cluster": cluster_name(),
            "nodename": outage.node,
            "timestart": format_timestamp(outage.start_unix_s),
            "timeend": format_timestamp(outage.end_unix_s, "Unknown"),
            "state": outage.state,
            "reason": outage.reason,
            "user": outage.user,
        }


def transaction_rows(agent: AgentClient) -> Iterator[dict[str, str]]:
    for event in agent.events("setting"):
        name, _, info = event["text"].partition(" ")
        action = "Remove" if event["kind"] == "setting.removed" else "Modify"
        when = format_timestamp(event["unix_s"])
        yield {"time": when, "action": action, "actor": event.get("by", ""), "where": name, "info": info}
