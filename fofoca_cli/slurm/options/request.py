"""Translate `sbatch`'s options and a script's #SBATCH directives to the body of POST /v1/jobs.

`sizes.py` and `flexible.py` compute the resource amounts. This module does not send the request.
"""

import posixpath
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from fofoca.documents import GangDocument
from fofoca.local_system import PRIVATE_DIRECTORIES, is_in_private_directory, user_name
from fofoca.transport.json_body import escape_invalid_bytes
from fofoca_cli.slurm.options import ulimits
from fofoca_cli.slurm.options.components import combine_components, listed_components, with_all_memory, with_shared_time
from fofoca_cli.slurm.options.flexible import flexible_sizes, listed_nodes, with_implied_counts
from fofoca_cli.slurm.options.grammar import array_expression, feature_expression, mail_events
from fofoca_cli.slurm.options.option_warnings import NETWORKS
from fofoca_cli.slurm.options.sizes import MEMORY_OPTIONS, NUMBERS, node_range, number, sizing
from fofoca_cli.slurm.own_job import current_dependencies
from fofoca_cli.slurm.site_settings import DEFAULT_MPI_OPTION, DEFAULT_PARTITION
from fofoca_cli.slurm.syntax import parse_memory, parse_time
from node.base.errors import InvalidValue
from node.base.notation import job_components
from node.base.notation.host_lists import expand_hosts
from node.base.notation.job_syntax import (
    SUBMIT_LINE,
    parse_counts,
    parse_dependencies,
    parse_warning,
)
from scheduler.model.job_name import job_name
lazy from node.base.notation.timestamps import parse_timestamp

_JOB_PREFIXES = (
    "FOFOCA_", "SLURM_JOB_", "SLURM_ARRAY_", "SLURM_STEP", "SLURM_HET_", "SLURM_FOFOCA_", "SLURM_MEM_PER_",
    "SLURM_CPUS_", "SLURM_NTASKS", "SLURM_GPUS", "SLURM_SUBMIT_", "SLURM_TOPOLOGY_", "SLURM_SRUN_COMM_", "SLURM_PTY_",
    "SLURM_JOBID", "SLURM_NODELIST", "SLURM_NNODES", "SLURM_NPROCS", "SLURM_PROCID", "SLURM_LOCALID", "SLURM_NODEID",
    "SLURM_GTIDS", "SLURM_TASK_PID", "SLURM_TASKS_PER_NODE", "SLURM_TRES_PER_TASK", "SLURM_OVERCOMMIT",
    "SLURM_CLUSTER_NAME", "SLURM_NODE_ALIASES", "SLURM_PRIO_PROCESS", "SLURM_RESTART_COUNT", "SLURM_GET_USER_ENV",
    "SLURM_UMASK", "SLURM_SCRIPT_CONTEXT", "SLURM_LAUNCH_NODE_IPADDR", "SLURM_ARBITRARY_NODELIST", "SLURM_SHARDS_",
)  # fmt: skip
"""Prefixes of the variables that describe a job or a step. A new job has its own, so it inherits none."""
_OPTION_PREFIXES = ("SLURM_DIST", "SLURM_GPU_BIND", "SLURM_HINT", "SLURM_THREADS_PER_CORE", "SLURM_OPEN_MODE")
"""These variables are the user's own outside a job. Inside one, they repeat that job's options."""
_STEP_PREFIXES = ("SLURM_CPU_BIND", "SLURM_LABELIO", "PMI_", "PMIX_SERVER_URI", "PMIX_NAMESPACE", "PMIX_RANK")
"""These variables are the user's own outside a step."""

PIDS_MAX = 1 << 22
"""Higher than any node's per-core process limit for a host user."""
NICE_DEFAULT = 100
SUBMIT_LINE_LENGTH_MAX = 4096
"""`sacct` shows only this much of a longer command line, which can contain a whole script (`--wrap`)."""
KILL_WAIT_S = 30
"""Slurm's KillWait: the time that a job has to save its results after the stop signal."""
_EXPORTED = re.compile(r"""(?:[^,'"]|'[^']*'|"[^"]*"|['"])+""")
"""Matches one --export item. A comma inside quotes is not a separator."""

TIME_MIN_DEFAULT_S = 60.0
"""As in Slurm, a job without --time can start until a minute before its deadline."""


class Submission(NamedTuple):
    """The parts of a submission other than its options: the script and the submitter's context."""

    text: str
    name: str
    directory: str
    file: str = ""
    arguments: tuple[str, ...] = ()
    umask: int = 0o022
    environment: Mapping[str, str] = {}
    login: Callable[[], Mapping[str, str]] = dict
    """Returns the login environment, for a script that does not inherit all of the submitter's variables."""
    line: str = ""
    """The submitting command line, as it was typed."""
    limits: Mapping[str, int] = {}
    """The submitter's soft resource limits."""
    niceness: int = 0
    """The submitter's nice value. As in Slurm, the job can read it but does not inherit it."""


def job_body(
    options: Mapping[str, str],
    submission: Submission,
    others: Sequence[Mapping[str, str]] = (),
    *,
    has_equal_nodes: bool = False,
) -> dict[str, Any]:
    """Return the request body, omitting everything that was not requested. Raises InvalidValue for an invalid option.

    `options` are keyed by long name, as `OptionTable.parse` returns them. `others` holds the options of the job's
    further components.
    """
    check_in_order(options)
    options = with_implied_counts(with_shared_time(options, others))
    if "mem-per-cpu" in options and not parse_memory(options["mem-per-cpu"]):  # as in Slurm, 0 means all memory
        options = {"mem": "0", **options}
    whole_job = with_all_memory(options, others)
    body: dict[str, Any] = {
        "name": job_name(options.get("job-name", submission.name)),
        "image": options.get("image", "host"),
        "env": _environment(options, submission),
        "script": _script(options, submission),
        "array": array_expression(options.get("array", "")) or None,
        "queueing": _queueing(whole_job),
        "life": _warning(options["signal"]) if "signal" in options else None,
        "network": options["network"] if options.get("network") in NETWORKS else "auto",
        "on_lost": "fail" if options.get("requeue") == "no" else None,
        "stop_grace_s": KILL_WAIT_S,
        "priority": number(options, "priority"),
        "files": {"free_bytes": parse_memory(options["tmp"], "tmp")} if options.get("tmp") else None,
        "limits": {"oom_group": True} if _stops_at_oom_kill(options) else None,
        "notify": _notify(options),
        "security": {"sandbox": True} if "sandbox" in options else None,
    }
    if "time" in options:
        body["time_limit_s"] = parse_time(options["time"]) or None  # as in Slurm, 0 means no limit
    size, body["script"]["tasks"] = flexible_sizes(options, has_equal_nodes=has_equal_nodes)
    body["env"] |= _option_variables(options, submission.directory)
    body["sizing"] = sizing(whole_job, has_components=bool(others))
    body["env"]["SLURM_FOFOCA_COMPATIBLE"] = "1"  # Without it, steps on a node of release 0.10 differ from Slurm's.
    if options.get(DEFAULT_MPI_OPTION):
        body["env"].setdefault("SLURM_MPI_TYPE", options[DEFAULT_MPI_OPTION])
    if submission.line:
        body["env"][SUBMIT_LINE] = escape_invalid_bytes(submission.line)[:SUBMIT_LINE_LENGTH_MAX]
    body["env"] |= ulimits.variables(submission.limits, options.get("propagate"))
    if others:
        size, body["script"]["tasks"], variables = combine_components([options, *others])
        body["env"] |= variables
        body["script"]["components"] = listed_components([options, *others], variables[job_components.VARIABLE])
    body |= size
    body["constraints"] = node_constraints(options)
    if body["gang"] is not None:
        body["gang"] |= _topology(options)
    requested_nodes = listed_nodes(options)
    if _needs_other_nodes(options, body["gang"], len(requested_nodes)):
        body["gang"]["including"] = requested_nodes
    elif requested_nodes:
        body["constraints"].append(f"node in ({', '.join(requested_nodes)})")
    body["pids_max"] = PIDS_MAX
    return {name: value for name, value in body.items() if value not in (None, {}, [])}


def _needs_other_nodes(options: Mapping[str, str], gang: GangDocument | None, listed: int) -> bool:
    """Return whether --nodelist names required nodes to which the scheduler adds others, instead of permitted ones."""
    if gang is None:
        return False
    nodes = gang.get("nodes", 1)
    can_grow = gang.get("nodes_max", 0) > nodes and not _topology(options)
    return 0 < listed < nodes or (listed == nodes and can_grow)


def check_in_order(options: Mapping[str, str]) -> None:
    """Validate the options in the order given, because Slurm reports the first invalid value."""
    readers: dict[str, Callable[[str], object]] = {
        "nodes": node_range,
        "time": parse_time,
        "mail-type": mail_events,
    }
    for name, text in options.items():
        if name in NUMBERS:
            number(options, name)
        elif name in MEMORY_OPTIONS:
            parse_memory(text, name)
        elif name in readers:
            readers[name](text)


def _environment(options: Mapping[str, str], submission: Submission) -> dict[str, str]:
    """Return the exported variables. Unless all are exported, they are added on top of the login environment."""
    export = options.get("export", "ALL")
    exported = environment(export, submission.environment)
    if is_in_private_directory(exported.get("TMPDIR", "")):
        exported["TMPDIR"] = PRIVATE_DIRECTORIES[0]  # as slurmd does if the directory is missing
    if submission.niceness:
        exported["SLURM_PRIO_PROCESS"] = str(submission.niceness)
    if "get-user-env" not in options and "ALL" in export.upper().split(","):
        return exported
    return {**environment("ALL", submission.login()), **exported, "SLURM_GET_USER_ENV": "1"}


def submission_warnings(options: Mapping[str, str]) -> Iterator[str]:
    """Yield warnings about probable mistakes that do not prevent the submission."""
    minimum = options.get("nodes", "").partition("-")[0]
    tasks = options.get("ntasks", "")
    if minimum.isdecimal() and tasks.isdecimal() and 0 < int(tasks) < int(minimum):
        yield f"Warning: can't run {tasks} processes on {minimum} nodes, setting nnodes to {tasks}"


def _unquoted(word: str) -> str:
    return word.strip(word[0]) if word[0] in "'\"" else word


def _own_variables(variables: Mapping[str, str]) -> dict[str, str]:
    """Return an environment without the variables that an enclosing job or step has set."""
    prefixes: tuple[str, ...] = _JOB_PREFIXES
    if "SLURM_JOB_ID" in variables:
        prefixes += _OPTION_PREFIXES
    if "SLURM_STEP_ID" in variables:
        prefixes += _STEP_PREFIXES
    return {name: value for name, value in variables.items() if not name.startswith(prefixes) and name != "_"}


def environment(export: str, variables: Mapping[str, str]) -> dict[str, str]:
    """Return the submitter's variables that `export` selects: ALL, NONE, NIL, or a list of NAME and NAME=VALUE."""
    inheritable = _own_variables(variables)
    words = [_unquoted(word) for word in _EXPORTED.findall(export)]
    exported = dict(inheritable) if "ALL" in map(str.upper, words) else {}
    for word in words:
        name, equals, value = word.partition("=")
        if equals:
            exported[name] = value
        elif name in inheritable:
            exported[name] = inheritable[name]
    return exported


OPTION_VARIABLES = {
    "distribution": "DISTRIBUTION", "gpu-bind": "GPU_BIND", "gpus-per-node": "GPUS_PER_NODE",
    "gpus-per-socket": "GPUS_PER_SOCKET", "gpus-per-task": "GPUS_PER_TASK", "hint": "HINT",
    "ntasks-per-core": "NTASKS_PER_CORE", "ntasks-per-socket": "NTASKS_PER_SOCKET",
    "threads-per-core": "THREADS_PER_CORE", "tres-per-task": "TRES_PER_TASK", "gpus": "GPUS",
    "dependency": "JOB_DEPENDENCY", "arbitrary-nodelist": "ARBITRARY_NODELIST",
}  # fmt: skip
"""Options that are passed verbatim to the script and its steps as variables. `slurm_variables.py` sets the others."""


def _option_variables(options: Mapping[str, str], directory: str) -> dict[str, str]:
    variables = {variable: options[name] for name, variable in OPTION_VARIABLES.items() if options.get(name)}
    if "threads-per-core" in options:  # it overrides --hint
        variables.pop("HINT", None)
    elif options.get("hint") == "nomultithread":
        variables["THREADS_PER_CORE"] = "1"
    return {f"SLURM_{name}": value for name, value in {**variables, "SUBMIT_DIR": directory}.items()}


def _script(options: Mapping[str, str], submission: Submission) -> dict[str, Any]:
    name = options.get("job-name", submission.name)
    script = {
        "title": name if job_name(name) != name else "",
        "comment": options.get("comment", ""),
        "file": submission.file,
        "text": submission.text,
        "arguments": list(submission.arguments),
        "directory": posixpath.normpath(posixpath.join(submission.directory, options.get("chdir", ""))),
        "umask": submission.umask,
        "stdin": _file(options, "input"),
        "stdout": _file(options, "output"),
        "stderr": _file(options, "error"),
        "append": options.get("open-mode", "").startswith("a"),
    }
    return {name: value for name, value in script.items() if value or name == "umask"}


def _file(options: Mapping[str, str], name: str) -> str:
    """Return the file name pattern of a standard stream. As in Slurm, `none` means no file."""
    pattern = options.get(name, "")
    return "/dev/null" if pattern.lower() == "none" else pattern


def _warning(text: str) -> dict[str, Any]:
    """Parse --signal. A signal with no lead time is sent one second before the time limit."""
    warning = parse_warning(text.removeprefix("R:"))
    if not warning:
        return warning
    return {**warning, "warn_s": warning["warn_s"] or 1.0}


def _stops_at_oom_kill(options: Mapping[str, str]) -> bool:
    value = options.get("oom-kill-step", "0")
    if value not in ("", "0", "1"):
        raise InvalidValue("oom-kill-step", value, "Use 0 or 1.")
    return value != "0"


def _notify(options: Mapping[str, str]) -> dict[str, Any] | None:
    """Return the notification settings. As in Slurm, nothing is sent without --mail-type."""
    if events := mail_events(options.get("mail-type", "NONE")):
        return {"mail": options.get("mail-user") or user_name(), "on": events}
    return None


def _topology(options: Mapping[str, str]) -> dict[str, Any]:
    """Return the gang's fields for `--switches`, or for a constraint of the form `[a|b]`."""
    expression = options.get("constraint", "").replace(" ", "")
    groups = re.findall(r"\[([^\]]*\|[^\]]*)\]", expression)  # the `a|b` of each `[a|b]`
    count, has_wait, wait = options.get("switches", "0").partition("@")
    switches = number({"switches": count}, "switches")
    groups_max = 0 if switches else 1
    if len(groups) > groups_max or re.search(r"[&(),]", "".join(groups)):
        expected = "Use only one list of single features in brackets, such as [r2|r3], and omit --switches."
        raise InvalidValue("constraint", expression, expected)
    if groups:
        return {"within": groups[0]}
    if not switches:
        return {}
    wait_s = parse_time(wait, "switches") if has_wait else None
    if wait_s == 0:
        return {"prefer_within": "switch"}
    return {"within": "switch", "domains_max": switches, **({"within_wait_s": wait_s} if wait_s else {})}


def node_constraints(options: Mapping[str, str]) -> list[str]:
    """Return the constraints of --constraint and --exclude."""
    expression = feature_expression(options.get("constraint", ""))
    if "*" in expression:
        raise InvalidValue(
            "constraint",
            expression,
            "A job has only one kind of node. Remove the counts, or submit one job for each kind.",
        )
    constraints = [expression.replace("[", "(").replace("]", ")")] if expression else []
    if options.get("exclude"):
        constraints.append(f"node not in ({', '.join(expand_hosts(options['exclude'], 'exclude'))})")
    return constraints


def _queueing(options: Mapping[str, str]) -> dict[str, Any]:
    # Use the first of several reservations. Slurm uses the one in which the job can start earliest.
    option_names = ("account", "reservation", "qos")
    queueing: dict[str, Any] = {name: options[name].partition(",")[0] for name in option_names if name in options}
    if options.get("partition", DEFAULT_PARTITION) != DEFAULT_PARTITION:  # the implicit partition of all nodes
        queueing["partition"] = options["partition"]
    if options.get("dependency"):
        queueing |= parse_dependencies(current_dependencies(options["dependency"]), unit="m")
    if "begin" in options:
        queueing["begin_unix_s"] = parse_timestamp(options["begin"], "begin", time.time())
    if "nice" in options:
        queueing["nice"] = number(options, "nice") if options["nice"] else NICE_DEFAULT
    if "licenses" in options:
        queueing["licences"] = parse_counts(tuple(options["licenses"].split(",")), "licenses")
    if "hold" in options:
        queueing["hold"] = True
    if "exclusive" in options or (options.get("mem") and not parse_memory(options["mem"])):  # 0 means all memory
        queueing["exclusive"] = True
    if options.get("kill-on-invalid-dep", "").lower() in ("yes", "y"):
        queueing["unmet"] = "cancel"
    return queueing | deadline_fields(options)


def deadline_fields(options: Mapping[str, str]) -> dict[str, float]:
    """Return the `queueing` fields for --deadline and --time-min, which the home node enforces. Raises InvalidValue."""
    if "deadline" not in options:
        return {}
    fields = {"deadline_unix_s": parse_timestamp(options["deadline"], "deadline", time.time())}
    limit_s = parse_time(options.get("time", "0"))
    time_min_s = parse_time(options.get("time-min", "0"), "time-min")
    if limit_s and time_min_s and time_min_s > limit_s:
        raise InvalidValue("time-min", options["time-min"], "Use at most the value of --time.")
    if time_min_s or not limit_s:
        fields["time_min_s"] = time_min_s or TIME_MIN_DEFAULT_S
    return fields
