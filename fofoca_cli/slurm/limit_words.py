"""Translate between the words of `sacctmgr` and the fields of account, association, user and QOS settings.

`sacctmgr` and the import of a Slurm site both use this table. Each word has Slurm's meaning or is refused.
"""

import re
import time
from collections.abc import Mapping
from typing import Any, NamedTuple

from fofoca_cli.slurm.syntax import format_time, parse_time
from node.base.errors import InvalidValue

Fields = dict[str, Any]
MIB = 1 << 20
PARENT_SHARES = "2147483647"
"""The number that stands for `Fairshare=parent` in the files of `sacctmgr dump`."""
_ALL = ("account", "association", "qos")
_TREE = ("account", "association")
_FLAGS = {"denyonlimit": ("DenyOnLimit", "deny_on_limit", True), "nodecay": ("NoDecay", "budget_decays", False)}


class Word(NamedTuple):
    """A word that can be set. `syntax` is count, number, time, seconds, tres, text, qos, flags, reset, or a TRES name
    for a shorthand."""

    names: str
    field: str
    syntax: str
    kinds: tuple[str, ...] = _ALL

    @property
    def name(self) -> str:
        return self.names.partition(" ")[0]

    @property
    def dump_name(self) -> str:
        """The spelling in the files of `sacctmgr dump`, which is the longest."""
        return "QOS" if self.field == "qos" else max(self.names.split(), key=len)

    @property
    def is_quoted(self) -> bool:
        return self.syntax in ("text", "qos", "flags")


WORDS = (
    Word("GrpTRES", "resources_max", "tres"),
    Word("GrpCPUs", "resources_max", "cpu"),
    Word("GrpMemory GrpMem", "resources_max", "mem"),
    Word("GrpJobs", "running_jobs_max", "count"),
    Word("GrpSubmit GrpSubmitJobs", "submitted_jobs_max", "count"),
    Word("GrpTRESMins", "minutes_max", "tres"),
    Word("GrpCPUMins", "minutes_max", "cpu"),
    Word("GrpNodes", "resources_max", "node"),
    Word("GrpTRESRunMins", "run_minutes_max", "tres"),
    Word("GrpCPURunMins", "run_minutes_max", "cpu"),
    Word("MaxWall MaxWallDurationPerJob", "job_time_max_s", "time"),
    Word("MaxTRES MaxTRESPerJob", "job_resources_max", "tres"),
    Word("MaxCPUs MaxCPUsPerJob", "job_resources_max", "cpu"),
    Word("MaxNodes MaxNodesPerJob", "job_resources_max", "node"),
    Word("MaxJobs", "user_running_jobs_max", "count"),
    Word("MaxSubmit MaxSubmitJobs", "user_submitted_jobs_max", "count"),
    Word("MaxJobsPU MaxJobsPerUser", "user_running_jobs_max", "count", ("qos",)),
    Word("MaxSubmitPU MaxSubmitJobsPerUser MaxSubmitJobsPU", "user_submitted_jobs_max", "count", ("qos",)),
    Word("MaxTRESPU MaxTRESPerUser", "user_resources_max", "tres", ("qos",)),
    Word("MaxCPUsPU MaxCPUsPerUser", "user_resources_max", "cpu", ("qos",)),
    Word("MaxNodesPU MaxNodesPerUser", "user_resources_max", "node", ("qos",)),
    Word("MaxTRESPA MaxTRESPerAccount", "account_resources_max", "tres", ("qos",)),
    Word("MaxJobsPA MaxJobsPerAccount", "account_running_jobs_max", "count", ("qos",)),
    Word("MaxSubmitPA MaxSubmitJobsPerAccount", "account_submitted_jobs_max", "count", ("qos",)),
    Word("MinTRES MinTRESPerJob", "job_resources_min", "tres", ("qos",)),
    Word("MinCPUs", "job_resources_min", "cpu", ("qos",)),
    Word("UsageFactor", "usage_factor", "number", ("qos",)),
    Word("Preempt", "preempts", "qos", ("qos",)),
    Word("GraceTime", "preempt_notice_s", "seconds", ("qos",)),
    Word("Priority", "priority", "count", ("qos",)),
    Word("Flags", "", "flags", ("qos",)),
    Word("RawUsage", "usage_reset_unix_s", "reset"),
    Word("Share Shares FairShare", "shares", "count", _TREE),
    Word("QOS QosLevel", "qos", "qos", _TREE),
    Word("DefaultQOS DefQOS", "default_qos", "text", _TREE),
    Word("ParentName Parent ParName", "parent", "text", ("account",)),
    Word("Descr Description", "description", "text", ("account", "qos")),
    Word("Org Organization", "organization", "text", ("account",)),
)
_UNSUPPORTED_BY_ADVICE = {
    "Use GrpTRESMins or GrpTRESRunMins.": "GrpWall MaxTRESRunMinsPerAccount MaxTRESRunMinsPerUser",
    "Use MaxTRES and MaxWall.": "MaxTRESMins MaxTRESMinsPerJob MaxCPUMins MaxCPUMinsPerJob MaxTRESPerNode",
    "All pending jobs gain priority with age.": "GrpJobsAccrue MaxJobsAccrue MaxJobsAccruePerAccount "
    "MaxJobsAccruePerUser MinPrioThreshold",
    "The setting preemption/default applies to every QOS.": "PreemptMode PreemptExemptTime",
    "Use billing weights.": "UsageThreshold UsageThres LimitFactor",
    "Only `sacctmgr add user` takes it.": "Partition Partitions",
    "Use `sacctmgr add coordinator`.": "Coordinator",
    "Use a token with the operator role.": "AdminLevel",
    "Only a QOS can have a priority.": "Priority",
    "Fofoca has no equivalent.": "WCKeys DefaultWCKey NewName ID Comment",
}
UNSUPPORTED = {name: advice for advice, names in _UNSUPPORTED_BY_ADVICE.items() for name in names.split()}
"""Slurm's words that Fofoca refuses, with advice."""


NO_QOS_LEFT = "An empty list would allow the inherited QOS. To prevent submissions, set MaxSubmitJobs=0."


def find_word(kind: str, name: str) -> Word:
    """Look up a word for a kind of setting. It may be abbreviated. Raises InvalidValue if it cannot be set."""
    words_or_advice: dict[str, Word | str] = {keyword.lower(): advice for keyword, advice in UNSUPPORTED.items()}
    words_or_advice |= {
        spelling.lower(): word for word in WORDS if kind in word.kinds for spelling in word.names.split()
    }
    if name.lower() in words_or_advice:
        matches = {words_or_advice[name.lower()]}
    else:
        matches = {words_or_advice[spelling] for spelling in words_or_advice if spelling.startswith(name.lower())}
    if len(matches) != 1:
        valid = ", ".join(word.name for word in WORDS if kind in word.kinds)
        raise InvalidValue("option", name, f"Use one of {valid}.")
    entry = matches.pop()
    if isinstance(entry, str):
        raise InvalidValue("option", name, f"It is not supported. {entry}")
    return entry


def set_word(kind: str, fields: Fields, name: str, operator: str, text: str) -> None:
    """Apply `NAME=TEXT`, `NAME+=TEXT` or `NAME-=TEXT` to a setting's fields. The value -1 clears a field.

    Raises InvalidValue if the word or its value is not valid.
    """
    word = find_word("association" if kind == "user" else kind, name)
    field = word.field.removeprefix("user_") if kind == "user" else word.field
    if operator != "=" and word.syntax not in ("qos", "flags"):
        raise InvalidValue(name, operator + text, "Only lists can be changed with += and -=.")
    match word.syntax:
        case "qos":
            old = fields.get(field, ())
            fields[field] = _changed_list(old, operator, text)
            is_removal = (operator == "-=" or text.startswith("-")) and text != "-1"
            if field == "qos" and is_removal and old and not fields[field]:
                raise InvalidValue(name, text, NO_QOS_LEFT)
        case "flags":
            _set_flags(fields, operator, text)
        case "reset":
            fields[field] = _reset_unix_s(name, text)
        case "count" if field == "shares":
            _set_shares(fields, name, text)
        case "number":
            fields[field] = _factor(name, text)
        case "count" | "time" | "text" if text == "-1" or (word.syntax == "time" and parse_time(text, name) is None):
            fields.pop(field, None)
        case "count":
            fields[field] = _count(name, text)
        case "time" | "seconds":
            is_seconds = word.syntax == "seconds" and text.isdecimal()
            fields[field] = parse_time(f"0:{text}" if is_seconds else text, name) or 0.0
        case "text":
            fields[field] = "" if (field, text) == ("parent", "root") else text
        case _:
            tres = text if word.syntax == "tres" else f"{word.syntax}={text}"
            _set_resources(fields, field, name, tres)


def _reset_unix_s(name: str, text: str) -> int:
    if text != "0":
        raise InvalidValue(name, text, "Usage can only be reset to 0.")
    return int(time.time())


def _set_shares(fields: Fields, name: str, text: str) -> None:
    for field in ("shares", "shares_parent"):
        fields.pop(field, None)
    if text.lower() in ("parent", PARENT_SHARES):
        fields["shares_parent"] = True
    elif text != "-1":
        fields["shares"] = _count(name, text)


def _factor(name: str, text: str) -> float:
    if not re.fullmatch(r"\d{1,6}(\.\d*)?|-1", text, re.ASCII):
        raise InvalidValue(name, text, "Use a number such as 1.5, or -1 to clear the value.")
    return 1.0 if text == "-1" else float(text)


def _count(name: str, text: str) -> int:
    if not re.fullmatch(r"\d{1,15}", text, re.ASCII):
        raise InvalidValue(name, text, "Use a whole number, or -1 to clear the value.")
    return int(text)


def _changed_list(old: list[str], operator: str, text: str) -> list[str]:
    names = [] if text == "-1" else [name.strip() for name in text.split(",") if name.strip()]
    if operator == "=" and not any(name[0] in "+-" for name in names):
        return sorted(set(names))
    removed = {name.lstrip("+-") for name in names if name[0] == "-" or operator == "-="}
    return sorted({*old, *(name.lstrip("+-") for name in names)} - removed)


def _set_flags(fields: Fields, operator: str, text: str) -> None:
    flags = _changed_list(_flags(fields).lower().split(","), operator, text.lower())
    if unknown := [flag for flag in flags if flag and flag not in _FLAGS]:
        raise InvalidValue("Flags", unknown[0], "Only DenyOnLimit and NoDecay are supported.")
    for flag, (_, field, value) in _FLAGS.items():
        if flag in flags:
            fields[field] = value
        else:
            fields.pop(field, None)


def _flags(fields: Mapping[str, Any]) -> str:
    return ",".join(name for name, field, value in _FLAGS.values() if fields.get(field) is value)


def resource_name(tres: str, word: str = "TRES") -> str:
    """Convert a TRES such as `gres/gpu:a100` to a resource name. Raises InvalidValue for an unsupported TRES."""
    if tres.lower().startswith("gres/") and len(tres) > len("gres/"):
        return tres[len("gres/") :].replace(":", "/")
    if name := {"cpu": "cpu", "mem": "memory", "node": "nodes", "billing": "billing"}.get(tres.lower()):
        return name
    raise InvalidValue(word, tres, "Use cpu, mem, node, billing or gres/NAME.")


def tres_name(resource: str) -> str:
    builtin = {"cpu": "cpu", "memory": "mem", "nodes": "node", "billing": "billing"}
    return builtin.get(resource) or f"gres/{resource.replace('/', ':')}"


def limited_gres(kind: str, name: str, text: str) -> list[str]:
    """Return the custom resources that a valid `NAME=TEXT` limits. Resources that it clears with -1 are omitted."""
    if find_word("association" if kind == "user" else kind, name).syntax != "tres":
        return []
    entries = (assignment.strip().partition("=") for assignment in text.split(","))
    return [resource_name(tres) for tres, _, value in entries if tres.lower().startswith("gres/") and value != "-1"]


def _set_resources(fields: Fields, field: str, word: str, text: str) -> None:
    """Change the listed resources of a limit. As in Slurm, the other resources keep their values."""
    amounts = dict(fields.get(field, {}))
    for assignment in text.split(","):
        tres, _, value = assignment.strip().partition("=")
        name = resource_name(tres, word)
        if name == "nodes" and "resources" not in field:
            raise InvalidValue(word, assignment, "Nodes have no budget.")
        amounts.pop(name, None)
        if value != "-1":
            amounts[name] = _memory(word, value) if name == "memory" else _count(word, value)
    fields.pop(field, None)
    if amounts:
        fields[field] = amounts


def with_fields(fields: Fields, imported: Fields) -> Fields:
    """Return a setting with imported fields. The limits on resources that the import does not name remain."""
    totals = fields.get("resources_max", {}) | imported.get("resources_max", {})
    return {**fields, **imported, **({"resources_max": totals} if totals else {})}


def _memory(word: str, text: str) -> int:
    match = re.fullmatch(r"(\d{1,15}(?:\.\d+)?)([KMGTP]?)B?", text.upper(), re.ASCII)
    if match is None:
        raise InvalidValue(word, text, "Use a number of megabytes, or a number followed by K, M, G, T or P.")
    number, unit = match.groups()
    exponent = " KMGTP".index(unit or "M")
    return int(float(number) * 1024**exponent)


def format_tres(amounts: Mapping[str, float], *, memory_unit: bool = True) -> str:
    """Format resource amounts as a TRES list, sorted by name."""
    values = {tres_name(name): f"{round(amount, 3):.15g}" for name, amount in amounts.items()}
    if "memory" in amounts:
        mib = round(amounts["memory"] / MIB)
        if not memory_unit:
            values["mem"] = str(mib)
        elif mib and mib % 1024 == 0:
            values["mem"] = f"{mib >> 10}G"
        else:
            values["mem"] = f"{mib}M"
    return ",".join(f"{name}={values[name]}" for name in sorted(values))


def format_word(word: Word, fields: Mapping[str, Any]) -> str:
    """Return a word's value as `sacctmgr show` prints it."""
    value = fields.get(word.field)
    if word.syntax == "flags":
        return _flags(fields)
    if word.field == "shares" and fields.get("shares_parent"):
        return "parent"
    if word.syntax == "number" and value is not None:
        return f"{value:f}"
    if value is None or word.syntax == "reset":
        return ""
    if word.syntax in ("time", "seconds"):
        days, rest = divmod(int(value), 86_400)
        if days:
            return format_time(value)
        return time.strftime("%H:%M:%S", time.gmtime(rest))
    if not isinstance(value, dict):
        return ",".join(value) if word.syntax == "qos" else str(value)
    if word.syntax == "tres":
        return format_tres({name: amount for name, amount in value.items() if name != "tasks"})  # It is no TRES.
    name = resource_name(word.syntax)
    if name not in value:
        return ""
    return format_tres({name: value[name]}).partition("=")[2]
