"""From what `sbatch` is told, by its options and a script's #SBATCH lines, to the body of POST /v1/jobs.

Owns what Slurm's words mean for a job here; sizes.py has the amounts. May not know: HTTP, files.
"""

from __future__ import annotations

import os
import pwd
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from node.base.errors import InvalidValue
from node.base.notation.host_lists import expand_hosts
from node.base.notation.job_components import VARIABLE
from node.base.notation.job_syntax import (
    SUBMIT_LINE,
    job_name,
    parse_counts,
    parse_dependencies,
    parse_mail_types,
    parse_warning,
)
from node.slurm.jobs import DEFAULT_PARTITION, QOS
from node.slurm.sizes import MEMORY_PER_CORE_BYTES, NUMBERS, node_range, number, sizes
from node.slurm.syntax import parse_memory, parse_time

JOB_VARIABLE_PREFIXES = ("SLURM_", "FOFOCA_")
"""What another job was told of itself is not passed on."""
NETWORKS = ("host", "bridge", "none")
"""Other words of --network are for switches that Slurm steers."""
PRIVATE_DIRECTORIES = ("/tmp", "/run", "/dev/shm")  # noqa: S108 (names, not places to write to)
"""What each job has for itself, and nobody else sees."""
PIDS_MAX = 1 << 22
"""More than any node leaves a host's user, who has so many for each core."""
NICE_DEFAULT = 100
SUBMIT_LINE_LENGTH_MAX = 4096
"""Of a longer one `sacct` tells the beginning; scripts may stand in it (`--wrap`)."""
KILL_WAIT_S = 30
"""Slurm's KillWait: what is asked to end has so long to bring its results home."""
_EXPORTED = re.compile(r"""(?:[^,'"]|'[^']*'|"[^"]*"|['"])+""")
"""A comma between quotes parts nothing."""


class Submission(NamedTuple):
    """What a job is submitted with, beside options: a script, and who submits it from where."""

    text: str
    name: str
    directory: str
    file: str = ""
    arguments: tuple[str, ...] = ()
    umask: int = 0o022
    environment: Mapping[str, str] = {}
    login: Callable[[], Mapping[str, str]] = dict
    """Returns what a login sets, for a script that does not have all variables of who submits it."""
    line: str = ""
    """The command that submits it, as it was typed."""


def job_body(
    options: Mapping[str, str], submission: Submission, others: Sequence[Mapping[str, str]] = ()
) -> dict[str, Any]:
    """Return the body; what was not asked for is left out. Raises InvalidValue.

    `options`: by their long names, as `Table.parse` gives them. `others`: those of further components of the job.
    """
    _check_in_order(options)
    if "mem-per-cpu" in options and not parse_memory(options["mem-per-cpu"]):  # as there, all that a node has
        options = {"mem": "0", **options}
    body: dict[str, Any] = {
        "name": job_name(options.get("job-name", submission.name)),
        "image": options.get("image", "host"),
        "env": _environment(options, submission),
        "script": _script(options, submission),
        "array": options["array"].removesuffix("%0") if "array" in options else None,  # 0: as many as there are
        "queueing": _queueing(options),
        "life": _warning(options["signal"]) if "signal" in options else None,
        "network": options["network"] if options.get("network") in NETWORKS else "auto",
        "on_lost": "fail" if options.get("requeue") == "no" else None,
        "stop_grace_s": KILL_WAIT_S,
        "priority": number(options, "priority"),
        "files": {"free_bytes": parse_memory(options["tmp"], "tmp")} if options.get("tmp") else None,
        "notify": _notify(options),
    }
    if "time" in options:
        body["time_limit_s"] = parse_time(options["time"]) or None  # as there, 0 is no limit
    size, body["script"]["tasks"] = sizes(options)
    body["env"] |= _request_variables(options, submission.directory, body["script"]["tasks"])
    if submission.line:
        body["env"][SUBMIT_LINE] = submission.line[:SUBMIT_LINE_LENGTH_MAX]
    if body["queueing"].get("exclusive") and "exclusive" not in options:  # all memory leaves the cores as asked
        body["env"]["SLURM_CPUS_ON_NODE"] = str(size["cpu_milli"] // 1000)
    if others:
        from node.slurm.components import combine_components

        size, body["script"]["tasks"], body["env"][VARIABLE] = combine_components([options, *others])
    body |= size
    body["constraints"] = _constraints(options, several_nodes=body["gang"] is not None)
    body["pids_max"] = PIDS_MAX
    return {name: value for name, value in body.items() if value not in (None, {}, [])}


def _check_in_order(options: Mapping[str, str]) -> None:
    """Of several values that mean nothing, Slurm tells of the first."""
    readers: dict[str, Callable[[str], object]] = {
        "nodes": node_range,
        "time": parse_time,
        "mail-type": parse_mail_types,
    }
    for name, text in options.items():
        if name in NUMBERS:
            number(options, name)
        elif name in MEMORY_VARIABLES:
            parse_memory(text, name)
        elif name in readers:
            readers[name](text)


def _environment(options: Mapping[str, str], submission: Submission) -> dict[str, str]:
    """Return the chosen variables; below them those of a login, unless all were chosen."""
    export = options.get("export", "ALL")
    chosen = environment(export, submission.environment)
    if chosen.get("TMPDIR", "").startswith(tuple(f"{private}/" for private in PRIVATE_DIRECTORIES)):
        chosen["TMPDIR"] = PRIVATE_DIRECTORIES[0]  # as slurmd does where a node has no such folder
    if "get-user-env" not in options and "ALL" in export.upper().split(","):
        return chosen
    return {**environment("ALL", submission.login()), **chosen, "SLURM_GET_USER_ENV": "1"}


def submission_warnings(options: Mapping[str, str], directory: str) -> Iterator[str]:
    """Yield what the submitter may not have meant: it is taken all the same."""
    if options.get("qos", QOS) != QOS:
        yield f"--qos={options['qos']} is ignored: the only QOS is {QOS}"
    minimum, tasks = options.get("nodes", "").partition("-")[0], options.get("ntasks", "")
    if minimum.isdecimal() and tasks.isdecimal() and 0 < int(tasks) < int(minimum):
        yield f"Warning: can't run {tasks} processes on {minimum} nodes, setting nnodes to {tasks}"
    for name in ("output", "error") if options.get("error") else ("output",):
        written = os.path.join(directory, options.get("chdir", ""), options.get(name, ""))
        output_directory = os.path.normpath(os.path.dirname(written))
        if private := next(
            (
                each
                for each in PRIVATE_DIRECTORIES
                if output_directory == each or output_directory.startswith(f"{each}/")
            ),
            "",
        ):
            consequence = (
                "the file will be deleted when the job finishes"
                if output_directory == private
                else "the job will fail because that directory does not exist there"
            )
            yield (
                f"--{name} writes to {output_directory}, but each job has a private {private} on its node: "
                f"{consequence}"
            )
        elif "%" not in output_directory and not os.path.isdir(output_directory):
            yield (
                f"--{name} writes to {output_directory}: the job will fail unless this directory exists when it starts"
            )


def environment(export: str, variables: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that a job gets of those of who submits it: ALL, NONE, NIL, or names and NAME=VALUE."""
    passed = {
        name: value for name, value in variables.items() if not name.startswith(JOB_VARIABLE_PREFIXES) and name != "_"
    }
    words = [word.strip(word[0]) if word[0] in "'\"" else word for word in _EXPORTED.findall(export)]
    chosen = dict(passed) if "ALL" in map(str.upper, words) else {}
    for word in words:
        name, equals, value = word.partition("=")
        if equals:
            chosen[name] = value
        elif name in passed:
            chosen[name] = passed[name]
    return chosen


OPTION_VARIABLES = {
    "cpus-per-gpu": "CPUS_PER_GPU", "distribution": "DISTRIBUTION", "gpu-bind": "GPU_BIND",
    "gpus-per-node": "GPUS_PER_NODE", "gpus-per-socket": "GPUS_PER_SOCKET", "gpus-per-task": "GPUS_PER_TASK",
    "hint": "HINT", "ntasks-per-core": "NTASKS_PER_CORE", "ntasks-per-gpu": "NTASKS_PER_GPU",
    "ntasks-per-node": "NTASKS_PER_NODE", "ntasks-per-socket": "NTASKS_PER_SOCKET",
    "threads-per-core": "THREADS_PER_CORE", "tres-per-task": "TRES_PER_TASK", "gpus": "GPUS",
    "cpus-per-task": "CPUS_PER_TASK", "dependency": "JOB_DEPENDENCY",
}  # fmt: skip
"""Options that a script, and its steps, are told of as they were given; the others are in slurm_variables.py."""
MEMORY_VARIABLES = {"mem": "MEM_PER_NODE", "mem-per-cpu": "MEM_PER_CPU", "mem-per-gpu": "MEM_PER_GPU"}
COUNT_TASKS = ("ntasks", "ntasks-per-node", "ntasks-per-gpu")
"""Without these a script is not told how many tasks it has: libraries start one for each device then."""


def _request_variables(options: Mapping[str, str], directory: str, tasks: int) -> dict[str, str]:
    """Return what a script is told of how it was asked for; SLURM_SUBMIT_DIR says that this is all there is to tell."""
    variables = {variable: options[name] for name, variable in OPTION_VARIABLES.items() if options.get(name)}
    amounts = {variable: options[name] for name, variable in MEMORY_VARIABLES.items() if name in options}
    amounts = amounts or {"MEM_PER_CPU": f"{MEMORY_PER_CORE_BYTES >> 20}"}
    variables |= {name: str(megabytes) for name, text in amounts.items() if (megabytes := parse_memory(text) >> 20)}
    if any(name in options for name in COUNT_TASKS):
        variables |= dict.fromkeys(("NTASKS", "NPROCS"), str(tasks))
    if "threads-per-core" in options:  # then a hint is not listened to
        variables.pop("HINT", None)
    elif options.get("hint") == "nomultithread":
        variables["THREADS_PER_CORE"] = "1"
    if "overcommit" in options:
        variables["OVERCOMMIT"] = "1"
    return {f"SLURM_{name}": value for name, value in {**variables, "SUBMIT_DIR": directory}.items()}


def _script(options: Mapping[str, str], submission: Submission) -> dict[str, Any]:
    name = options.get("job-name", submission.name)
    script = {
        "title": name if job_name(name) != name else "",
        "comment": options.get("comment", ""),
        "file": submission.file,
        "text": submission.text,
        "arguments": list(submission.arguments),
        "directory": os.path.normpath(os.path.join(submission.directory, options.get("chdir", ""))),
        "umask": submission.umask,
        "stdin": options.get("input", ""),
        "stdout": options.get("output", ""),
        "stderr": options.get("error", ""),
        "append": options.get("open-mode", "").startswith("a"),
    }
    return {name: value for name, value in script.items() if value}


def _warning(text: str) -> dict[str, Any]:
    """One that is to come no time before the end comes a second before it."""
    warning = parse_warning(text.removeprefix("R:"))
    return warning and {**warning, "warn_s": warning["warn_s"] or 1.0}


def _notify(options: Mapping[str, str]) -> dict[str, Any] | None:
    """Nobody is told unless --mail-type says of what, as there."""
    if on := parse_mail_types(options.get("mail-type", "NONE")):
        return {"mail": options.get("mail-user") or pwd.getpwuid(os.getuid()).pw_name, "on": on}
    return None


def _constraints(options: Mapping[str, str], *, several_nodes: bool) -> list[str]:
    expression = options.get("constraint", "").strip()
    if "*" in expression:
        raise InvalidValue(
            "constraint",
            expression,
            "A job has only one kind of node. Remove the counts, or submit one job for each kind.",
        )
    if "[" in expression and several_nodes:
        sharing = (
            "Requiring all nodes to share one of several features is not supported. "
            "Name one feature, or allow a mix with a|b."
        )
        raise InvalidValue("constraint", expression, sharing)
    constraints = [expression.replace("[", "(").replace("]", ")")] if expression else []
    if options.get("exclude"):
        constraints.append(f"node not in ({', '.join(expand_hosts(options['exclude'], 'exclude'))})")
    if options.get("nodelist"):
        constraints.append(f"node in ({', '.join(expand_hosts(options['nodelist']))})")
    return constraints


def _queueing(options: Mapping[str, str]) -> dict[str, Any]:
    # Of several partitions or reservations the first counts: there, whichever lets the job start first.
    named = ("account", "partition", "reservation")
    queueing: dict[str, Any] = {name: options[name].partition(",")[0] for name in named if name in options}
    if queueing.get("partition") == DEFAULT_PARTITION:
        del queueing["partition"]  # what commands call all nodes where an operator has made no partitions
    if options.get("dependency"):
        queueing |= parse_dependencies(options["dependency"], unit="m")
    if "begin" in options:
        from node.base.notation.timestamps import parse_timestamp

        queueing["begin_unix_s"] = parse_timestamp(options["begin"], "begin", time.time())
    if "nice" in options:
        queueing["nice"] = number(options, "nice") if options["nice"] else NICE_DEFAULT
    if "licenses" in options:
        queueing["licences"] = parse_counts(tuple(options["licenses"].split(",")), "licenses")
    if "hold" in options:
        queueing["hold"] = True
    if "exclusive" in options or (options.get("mem") and not parse_memory(options["mem"])):  # 0: all there is
        queueing["exclusive"] = True
    if options.get("kill-on-invalid-dep", "").lower() in ("yes", "y"):
        queueing["unmet"] = "cancel"
    return queueing
