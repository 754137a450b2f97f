"""Parse dependencies, resource counts, signals and mail types, using Slurm's notation where it exists."""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from fofoca import local_system
from fofoca.errors import InvalidArgument
lazy from fofoca.command_words import as_argument
lazy from fofoca.quantities import parse_duration

JobParser = Callable[[str, str], tuple[int, Sequence[tuple[int, int]]]]
"""Parses a job reference, given the option's name, into the job ID and ranges of task indices."""

KINDS = ("after", "afterok", "afternotok", "afterany", "aftercorr")
DEPENDENCY_EXPECTED = (
    f"Use KIND:ID[:ID...], where KIND is one of {', '.join(KINDS)}. "
    "Separate several dependencies with ',' (all must be met) or '?' (any must be met)."
)
_TARGET = re.compile(r"(\d{1,19}(?:_\d{1,10})?)(?:\+(.+))?", re.ASCII)
SELF = "self"
ROW_RESOURCES = ("cpu", "memory", "gpus", "gpu_memory", "time")
WARN_DEFAULT = "60s"
SIGNAL_NAMES = {
    "1": "HUP", "2": "INT", "3": "QUIT", "6": "ABRT", "9": "KILL", "10": "USR1", "12": "USR2", "14": "ALRM",
    "15": "TERM", "18": "CONT", "19": "STOP", "20": "TSTP", "23": "URG", "24": "XCPU", "28": "WINCH",
}  # fmt: skip
"""The signals of jobs by their numbers on Linux. The client's own system may number them differently."""
MAIL_TYPE_EVENTS = {
    "NONE": (), "BEGIN": ("begin",), "END": ("end",), "FAIL": ("fail",), "REQUEUE": ("requeue",),
    "ALL": ("begin", "end", "fail", "requeue"),
    "TIME_LIMIT": ("fail",), "INVALID_DEPEND": ("fail",),
    **dict.fromkeys(("TIME_LIMIT_90", "TIME_LIMIT_80", "TIME_LIMIT_50", "STAGE_OUT", "ARRAY_TASKS"), ()),
}  # fmt: skip


def parse_counts(pairs: tuple[str, ...], field: str, *, typed: bool = False) -> dict[str, int]:
    """Parse NAME[:COUNT] items into a count for each name. The default count is 1.

    If `typed` is true, a name may include a type, as in `gpu:a100:2`.
    """
    colons_max = 1 if typed else 0
    by_name: dict[str, int] = {}
    for pair in pairs:
        name, colon, count = pair.rpartition(":") if ":" in pair else (pair, "", "1")
        if typed and colon and not count.isdecimal():
            name = pair
            count = "1"
        is_name_valid = name and not name.endswith(":") and name.count(":") <= colons_max
        if not is_name_valid or not count.isdecimal() or name in by_name:
            raise InvalidArgument(field, pair, "Use NAME or NAME:COUNT, and give each name only once.")
        by_name[name] = int(count)
    return by_name


def _split_job(text: str, _field: str) -> tuple[int, Sequence[tuple[int, int]]]:
    job, _, index = text.partition("_")
    return int(job), [(int(index), int(index))] if index else []


def parse_dependencies(text: str, unit: str = "s", parse_job: JobParser = _split_job) -> dict[str, Any]:
    """Parse dependencies in Slurm's notation into job fields. `unit` applies to delays that have no unit.

    Raises InvalidArgument if the text is malformed.
    """
    if text in ("", "0"):
        return {"after": []}
    if "," in text and "?" in text:
        raise InvalidArgument("dependency", text, "Separate dependencies with either ',' or '?', not both.")
    parts = [part.strip() for part in re.split(r"[,?]", text)]
    is_singleton = "singleton" in parts and "?" not in text
    if is_singleton:
        parts = [part for part in parts if part != "singleton"]
    unique_dependencies = {}
    for part in parts:
        for dependency in _dependencies(part, text, unit, parse_job):
            unique_dependencies[frozenset(dependency.items())] = dependency
    after = list(unique_dependencies.values())
    if is_singleton:
        return {"singleton": True, "after": after} if after else {"singleton": True}
    if "?" not in text:
        return {"after": after}
    return {"after": after, "after_any": True}


def _dependencies(part: str, text: str, unit: str, parse_job: JobParser) -> list[dict[str, Any]]:
    has_only_ids = part.replace(":", "").isdecimal()
    if has_only_ids:
        part = f"afterany:{part}"
    kind, *targets = part.split(":")
    if kind not in KINDS or not targets:
        raise InvalidArgument("dependency", text, DEPENDENCY_EXPECTED)
    return [_dependency(kind, target, text, unit, parse_job) for target in targets]


def _dependency(kind: str, target: str, text: str, unit: str, parse_job: JobParser) -> dict[str, Any]:
    match = _TARGET.fullmatch(target)
    if match is None:
        raise InvalidArgument("dependency", text, DEPENDENCY_EXPECTED)
    reference, delay = match.groups()
    job, elements = parse_job(reference, "dependency")
    if elements and kind == "aftercorr":
        raise InvalidArgument("dependency", text, "An aftercorr dependency must refer to a whole array.")
    dependency: dict[str, Any] = {"kind": kind, "job": job}
    if elements:
        first_index, _ = elements[0]
        dependency["task"] = first_index
    if delay:
        if delay.isdecimal():
            delay += unit
        dependency["delay_s"] = parse_duration(delay, "dependency")
    return dependency


def normalize_signal(text: str) -> str:
    """Convert `sigusr1` or `10` into `USR1`. The node checks whether the signal is supported."""
    word = text.strip().upper().removeprefix("SIG")
    return SIGNAL_NAMES.get(word.removeprefix("0"), word)


def parse_warning(text: str | None, parse_signal: Callable[[str], str] = normalize_signal) -> dict[str, Any]:
    """Parse a warning signal such as `B:USR1@60`, as in sbatch's `--signal`. The default unit is seconds."""
    if not text:
        return {}
    prefix, colon, rest = text.rpartition(":")
    if colon and prefix != "B":
        raise InvalidArgument("signal", text, "Use NAME@TIME or B:NAME@TIME, such as USR1@60.")
    name, _, time = rest.partition("@")
    warning = {"warn_signal": parse_signal(name), "warn_s": parse_duration(time or WARN_DEFAULT, "signal")}
    return {**warning, "warn_alone": True} if colon else warning


def parse_mail_types(text: str) -> list[str]:
    """Parse a list such as `END,FAIL`, as in sbatch's `--mail-type`, into the events that trigger a notification.

    NONE gives an empty list. Notifications about the elapsed share of the time limit and about staged-out data are not
    supported.
    """
    words = [word.strip().upper() for word in text.split(",")]
    for word in words:
        if word not in MAIL_TYPE_EVENTS:
            raise InvalidArgument("mail-type", text, "Use NONE, or one or more of BEGIN, END, FAIL, REQUEUE and ALL.")
    return list(dict.fromkeys(event for word in words for event in MAIL_TYPE_EVENTS[word]))


def with_gpus(gpus: str, extra: Sequence[str]) -> tuple[str, ...]:
    """Return the NAME:COUNT items of `extra`, with the one that is equivalent to `gpus`."""
    if not re.fullmatch(r"([^:\s]+:)?[1-9][0-9]{0,8}", gpus):
        raise InvalidArgument("gpus", gpus, "Use a positive number, or a type and a number, such as 2 or a100:2.")
    if any(resource.partition(":")[0] == "gpu" for resource in extra):
        raise InvalidArgument("gpus", gpus, "Use either --gpus or --extra gpu:N, not both.")
    return (*extra, f"gpu:{gpus}")


def split_row_resources(options: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, str]]:
    """Return the options without those that each row sets, as in `--memory {mem}`, and then these."""
    resources = {name: text for name in ROW_RESOURCES if isinstance(text := options.get(name), str) and "{" in text}
    if options.get("each_row") is None and options.get("each_line") is None:
        for name, text in resources.items():
            raise InvalidArgument(name, text, "A placeholder needs a table from --each-row or --each-line.")
    return {**options, **dict.fromkeys(resources)}, resources


def check_placeholders(options: Mapping[str, Any], columns: Iterable[str]) -> None:
    """Raise InvalidArgument for an option with a column's placeholder, which nothing would fill in."""
    placeholders = [f"{{{column}}}" for column in columns]
    if len(placeholders) == 1:
        placeholders.append("{}")
    for name, given in options.items():
        if name in ("command", "each_row", "each_line", "fields", "secret", "config"):
            continue
        if isinstance(given, Mapping):
            given = list(given.values())
        for value in map(str, given if isinstance(given, list | tuple) else (given,)):
            if any(placeholder in value for placeholder in placeholders):
                expected = (
                    "Placeholders work only in the command, --cpu, --memory, --gpus, --gpu-memory and --time. "
                    "A task also has each value in the variable FOFOCA_ROW_COLUMN."
                )
                raise InvalidArgument(name, value, expected)


def apply_implied_options(body: dict[str, Any]) -> None:
    """Remove a notification without events from a job's body, and give a reused container no network by default.

    Paths from Windows become Linux paths.
    """
    if body.get("notify", {}).get("on") == []:
        del body["notify"]
    if body.get("reuse"):
        body.setdefault("network", "none")
    if local_system.IS_WINDOWS:
        _convert_paths(body)


def _convert_paths(body: dict[str, Any]) -> None:
    for words in (body.get("argv", []), body.get("arguments", []), *body.get("rows", {}).get("values", ())):
        words[:] = map(as_argument, words)
    if artifacts := body.get("files", {}).get("artifacts"):
        body["files"]["artifacts"] = list(map(local_system.linux_path, artifacts))
    for field in body.get("script", {}).keys() & {"stdin", "stdout", "stderr"}:
        body["script"][field] = local_system.linux_path(body["script"][field])


def resolve_shorthands(body: dict[str, Any]) -> dict[str, Any]:
    """Return a job's body with the API's fields for `--apart self` and for the timing of an image's health check.

    Raises InvalidArgument if options contradict each other.
    """
    placement = _copy_object(body, "placement")
    if isinstance(placement.get("apart"), list | tuple) and SELF in placement["apart"]:
        if placement.setdefault("per_node", 1) != 1:
            raise InvalidArgument("apart", SELF, "Use either --per-node or --apart self, not both.")
        other_jobs = [job for job in placement.pop("apart") if job != SELF]
        if other_jobs:
            placement["apart"] = other_jobs
        body = body | {"placement": placement}
    life = _copy_object(body, "life")
    health = _copy_object(life, "health")
    if health and "image_health" not in life and not health.keys() & {"command", "tcp", "http"}:
        life["image_health"] = life.pop("health")
        body = body | {"life": life}
    return body


def _copy_object(parent: dict[str, Any], name: str) -> dict[str, Any]:
    """Return a copy of a nested object. A value of another type counts as empty, and is left for the API to refuse."""
    value = parent.get(name)
    return dict(value) if isinstance(value, dict) else {}
