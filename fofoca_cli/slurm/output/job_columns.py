"""The columns of squeue, by letter (`-o`) and by name (`-O`). See squeue(1) for their meanings."""

import os
import re
import time
from collections.abc import Callable
from typing import Any, Literal
lazy import grp

from fofoca_cli.slurm.cluster_name import cluster_name
from fofoca_cli.slurm.component_rows import components_of
from fofoca_cli.slurm.jobs import COMPACT, JobRow
from fofoca_cli.slurm.output.columns import Column, normalize_name
from fofoca_cli.slurm.syntax import format_extras, format_time
lazy from scheduler.model.file_patterns import expand_file_pattern
lazy from scheduler.model.resources import Resources

NO_TIME = "N/A"
ISO = "%Y-%m-%dT%H:%M:%S"


def _relative(unix_s: float) -> str:
    """Return the strftime format for `SLURM_TIME_FORMAT=relative`, which depends on the distance from today."""
    date = time.localtime(unix_s)
    today = time.localtime()
    # A year counts as 1,000 days, so a date in another year always shows its year.
    days = 1000 * (date.tm_year - today.tm_year) + date.tm_yday - today.tm_yday
    nearby_formats = {-1: "Ystday %H:%M", 0: "%H:%M:%S", 1: "Tomorr %H:%M"}
    if days in nearby_formats:
        return nearby_formats[days]
    if 0 < days < 7:
        return "%a %H:%M"
    return "%-d %b %Y" if abs(days) > 365 else "%-d %b %H:%M"


def format_timestamp(unix_s: float, missing: str = NO_TIME) -> str:
    """Format a timestamp in the local time zone, according to `SLURM_TIME_FORMAT`."""
    time_format = os.environ.get("SLURM_TIME_FORMAT", ISO)
    if time_format == "relative" and unix_s:
        time_format = _relative(unix_s)
    if not unix_s:
        return missing
    return time.strftime(time_format if "%" in time_format else ISO, time.localtime(unix_s))


def group_name(gid: int) -> str:
    """Return a group's name on this host, or its ID if it has none."""
    try:
        return grp.getgrgid(gid).gr_name
    except KeyError:
        return str(gid)


def memory(size: int) -> str:
    """Format an amount of memory as Slurm does, for example `512M` or `4G`."""
    for unit, bits in (("T", 40), ("G", 30), ("M", 20), ("K", 10)):
        if size >= 1 << bits and size % (1 << bits) == 0:
            return f"{size >> bits}{unit}"
    return f"{size >> 20}M"


def expected_end(line: JobRow) -> float:
    """Return when a job finished or will reach its time limit, or 0 if that is unknown."""
    limit_s = line.asked.get("time_limit_s")
    start_unix_s = line.shown_start_unix_s
    if line.end_unix_s:
        return line.end_unix_s
    if start_unix_s and limit_s:
        return start_unix_s + limit_s + line.suspended_s()
    return 0.0


def file_name(line: JobRow, field: Literal["stdin", "stdout", "stderr"]) -> str:
    """Return the path of a script's stdin, stdout or stderr file, leaving out details that only its node has."""
    spec = line.asked
    if field == "stdin":
        default_pattern = ""
    else:
        default_pattern = "slurm-%A_%a.out" if spec.get("array") else "slurm-%j.out"
    if field == "stderr":
        default_pattern = spec.get("stdout") or default_pattern
    pattern = spec.get(field) or default_pattern
    if not pattern or not spec.get("directory"):
        return "/dev/null"
    name = line.job["name"] if "/" in line.name else line.name
    job = spec.get("original_job") or line.job["id"]
    number = line.slurm_job_id
    values = {"A": str(job), "j": str(number), "J": str(number), "u": line.job["owner"], "x": name}
    values |= {"s": "batch", "t": "0", "n": "0"}
    if line.index is not None:
        values["a"] = str(line.index)
    path = expand_file_pattern(pattern, values)
    return path if path.startswith("/") else f"{spec['directory']}/{path}"


def _index(line: JobRow) -> str:
    return line.waiting or ("N/A" if line.index is None else str(line.index))


def _time_left(line: JobRow) -> str:
    limit_s = line.asked.get("time_limit_s")
    if limit_s is None:
        return "UNLIMITED"
    return format_time(max(0.0, limit_s - line.run_s()))


def _nodes_or_reason(line: JobRow) -> str:
    """Return the job's nodes, or the reason if it is pending or has failed."""
    has_failed = line.state in ("FAILED", "TIMEOUT", "OUT_OF_MEMORY", "NODE_FAIL")
    if line.state == "PENDING" or has_failed:
        return f"({line.reason})"
    return line.node_list


def dependencies(line: JobRow) -> str:
    """Format a job's remaining dependencies with their states. As in Slurm, satisfied dependencies are omitted."""
    after = line.asked.get("after", ())
    is_any = line.asked.get("after_any")
    states = dict(zip(after, line.job.get("dependency_states", ()), strict=False))
    if line.start_unix_s:
        return "(null)"
    if is_any and "satisfied" in states.values():
        states = dict.fromkeys(states, "satisfied")
    texts = []
    for dependency in after:
        state = states.get(dependency)
        if state == "satisfied":
            continue
        in_minutes = re.sub(r"\+(\d+)s$", lambda match: f"+{int(match[1]) // 60}", dependency)
        label = "failed" if state == "failed" else "unfulfilled"
        texts.append(f"{in_minutes}({label})")
    separator = "?" if is_any else ","
    return separator.join(texts) or "(null)"


def gres_per_node(line: JobRow) -> str:
    return ",".join(f"gres/{resource}" for resource in format_extras(line.asked.get("extra", {}) | line.gpu_part()))


def command(line: JobRow) -> str:
    """Return the script's path or the job's command. A script that was submitted without a file has neither."""
    words = " ".join(line.asked.get("command", ()))
    return line.asked.get("file") or (words if words != line.job["name"] else "") or "(null)"


def _end(line: JobRow) -> str:
    if not line.end_unix_s and line.asked.get("time_limit_s") is None:
        return "NONE"
    return format_timestamp(expected_end(line))


def _min_memory(line: JobRow) -> str:
    """Format the requested memory. 0 means all of a node's memory."""
    if line.asked.get("whole_node") in ("memory", "all"):
        return "0"
    per_node_bytes = line.memory_bytes if "flexible" in line.asked else line.asked.get("memory_bytes", 0)
    return memory(line.memory_per_cpu_bytes or per_node_bytes)


def _max_nodes(line: JobRow) -> str:
    gang = line.asked.get("flexible")
    if gang and not line.nodes:
        return str(gang.get("nodes_max") or line.node_count)
    return str(line.node_count)


def _min_tmp_disk(line: JobRow) -> str:
    size = line.asked.get("tmp_bytes")
    return memory(size) if size else "0"


def component_ids(line: JobRow) -> str:
    """Return the IDs of all components of a heterogeneous job, or "" for another job."""
    return ",".join(str(component.id) for component in components_of(line.job))


def _batch_flag(line: JobRow) -> str:
    return "1" if line.asked.get("directory") and not line.asked.get("is_placeholder") else "0"


def _shared(line: JobRow) -> str:
    return "NO" if line.is_exclusive else "OK"


def allocated(line: JobRow) -> str:
    """Format the job's total allocation as Slurm's trackable resources (TRES)."""
    return _tres(line, line.cpus, line.total_memory_bytes(), line.total_extra())


def requested(line: JobRow) -> str:
    """Format the job's request as TRES. A request for all memory counts as the node's memory."""
    if "flexible" in line.asked and not line.asked.get("whole_node"):  # The layout can exceed the request.
        line = line.replace(nodes=())
    return _tres(line, line.requested_cpus, line.total_memory_bytes(requested=True), line.total_extra(requested=True))


def _tres(line: JobRow, cpus: int, memory_bytes: int, extra: dict[str, int]) -> str:
    counts = tuple(sorted(extra.items()))
    billing = cpus
    former_weights = line.job.get("former_billing_weights", {})
    current_weights = former_weights.get(line.asked.get("partition", ""), line.job.get("billing_weights"))
    if weights := line.result.get("billing_weights", current_weights):
        billing = int(round(Resources(1000 * cpus, memory_bytes, counts).weighted_sum(weights), 3))  # Slurm truncates
    shown = (*counts, *line.gpu_part(line.node_count).items())
    gres = "".join(f",gres/{name.replace('/', ':')}={count}" for name, count in shown)
    return f"cpu={cpus},mem={memory(memory_bytes)},node={line.node_count},billing={billing}{gres}"


def sort_tres(tres: str) -> str:
    """Sort a TRES list by name, as accounting records do."""
    return ",".join(sorted(tres.split(",")))


Value = Callable[[JobRow], str]

_TABLE: tuple[tuple[str, str, str, Value], ...] = (
    # letter, names, header, value
    ("a", "account", "ACCOUNT", lambda line: line.asked.get("account") or "(null)"),
    ("A", "jobid", "JOBID", lambda line: str(line.number)),
    ("B", "batchhost", "EXEC_HOST", lambda line: line.nodes[0] if line.nodes else "n/a"),
    ("b", "trespernode gres", "TRES_PER_NODE", lambda line: gres_per_node(line) or NO_TIME),
    ("c", "mincpus", "MIN_CPUS", lambda line: str(max(1, line.requested_cpus // line.tasks))),
    ("C", "numcpus", "CPUS", lambda line: str(line.cpus)),
    ("d", "mintmpdisk", "MIN_TMP_DISK", _min_tmp_disk),
    ("D", "numnodes", "NODES", lambda line: str(line.node_count)),
    ("e", "endtime", "END_TIME", _end),
    ("E", "dependency", "DEPENDENCY", dependencies),
    ("f", "feature", "FEATURES", lambda line: line.features or "(null)"),
    ("F", "arrayjobid", "ARRAY_JOB_ID", lambda line: str(line.job["id"])),
    ("g", "groupname", "GROUP", lambda line: group_name(line.asked.get("gid") or 0)),
    ("G", "groupid", "GROUP", lambda line: str(line.asked.get("gid", ""))),
    ("H", "sockets", "SOCKETS_PER_NODE", lambda _: "*"),
    ("I", "cores", "CORES_PER_SOCKET", lambda _: "*"),
    ("J", "threads", "THREADS_PER_CORE", lambda _: "*"),
    ("s", "selectjobinfo", "", lambda _: ""),
    ("h", "oversubscribe", "OVER_SUBSCRIBE", _shared),
    ("i", "jobarrayid", "JOBID", lambda line: line.id),
    ("", "hetjobid", "HET_JOB_ID", lambda line: component_ids(line).partition(",")[0] or "N/A"),
    ("", "hetjobidset", "HET_JOB_ID_SET", lambda line: component_ids(line) or "N/A"),
    ("", "hetjoboffset", "HET_JOB_OFFSET", lambda line: line.id.partition("+")[2] or "N/A"),
    ("", "deadline", "DEADLINE", lambda line: format_timestamp(line.asked.get("deadline_unix_s", 0.0), "N/A")),
    ("j", "name", "NAME", lambda line: line.name),
    ("k", "comment", "COMMENT", lambda line: line.asked.get("comment") or "(null)"),
    ("K", "arraytaskid", "ARRAY_TASK_ID", _index),
    ("l", "timelimit", "TIME_LIMIT", lambda line: format_time(line.asked.get("time_limit_s"))),
    ("L", "timeleft", "TIME_LEFT", _time_left),
    ("m", "minmemory", "MIN_MEMORY", _min_memory),
    ("M", "timeused", "TIME", lambda line: format_time(line.run_s()) if line.start_unix_s else "0:00"),
    ("n", "reqnodes", "REQ_NODES", lambda line: line.requested_nodes()),
    ("N", "nodelist nodes", "NODELIST", lambda line: line.node_list),
    ("o", "command", "COMMAND", command),
    ("O", "contiguous", "CONTIGUOUS", lambda _: "0"),
    ("p", "priority", "PRIORITY", lambda line: f"{line.priority / (1 << 32):.14f}"),
    ("P", "partition", "PARTITION", lambda line: line.partition),
    ("q", "qos", "QOS", lambda line: line.qos),
    ("Q", "prioritylong", "PRIORITY", lambda line: str(line.priority)),
    ("r", "reason", "REASON", lambda line: line.reason),
    ("R", "reasonlist", "NODELIST(REASON)", _nodes_or_reason),
    ("S", "starttime", "START_TIME", lambda line: format_timestamp(line.shown_start_unix_s)),
    ("t", "statecompact", "ST", lambda line: COMPACT[line.shown_state]),
    ("T", "state", "STATE", lambda line: line.shown_state),
    ("u", "username", "USER", lambda line: line.job["owner"]),
    ("U", "userid", "UID", lambda line: str(line.asked.get("uid", ""))),
    ("v", "reservation", "RESERVATION", lambda line: line.asked.get("reservation") or "(null)"),
    ("V", "submittime", "SUBMIT_TIME", lambda line: format_timestamp(line.job["submitted_unix_s"])),
    ("w", "wckey", "WCKEY", lambda _: "(null)"),
    ("W", "licenses", "LICENSES",
     lambda line: ",".join(f"{name}:{n}" for name, n in line.asked.get("licences", {}).items()) or "(null)"),
    ("x", "excnodes", "EXC_NODES", lambda line: line.requested_nodes(excluded=True)),
    ("X", "corespec", "CORE_SPEC", lambda _: "N/A"),
    ("y", "nice", "NICE", lambda line: str(line.nice)),
    ("Y", "schednodes", "SCHEDNODES", lambda _: "(null)"),
    ("z", "sct", "S:C:T", lambda _: "*:*:*"),
    ("Z", "workdir", "WORK_DIR", lambda line: line.asked.get("directory") or "/"),
    ("", "numtasks", "TASKS", lambda line: str(line.tasks)),
    ("", "cpuspertask", "CPUS_PER_TASK", lambda line: str(max(1, line.cpus // line.tasks))),
    ("", "exitcode", "EXIT_CODE", lambda line: str(line.result.get("exit_code") or 0)),
    ("", "restartcnt", "RESTART_COUNT", lambda line: str(line.restarts)),
    ("", "preempttime", "PREEMPT_TIME", lambda line: format_timestamp(line.task.get("preempted_unix_s", 0.0))),
    ("", "stdout", "STDOUT", lambda line: file_name(line, "stdout")),
    ("", "stderr", "STDERR", lambda line: file_name(line, "stderr")),
    ("", "stdin", "STDIN", lambda line: file_name(line, "stdin")),
    ("", "tresalloc", "TRES_ALLOC", allocated),
    ("", "cluster", "CLUSTER", lambda _: cluster_name()),
    ("", "eligibletime", "ELIGIBLE_TIME", lambda line: format_timestamp(line.eligible_unix_s)),
    ("", "pendingtime", "PENDING_TIME", lambda line: str(int(line.waited_s(line.job["submitted_unix_s"])))),
    ("", "ntpernode", "NTPERNODE", lambda line: str(line.asked.get("script_tasks_per_node", 0))),
    ("", "reqswitch", "REQSWITCH", lambda line: str(line.asked.get("switches_max", 0))),
    ("", "wait4switch", "WAIT4SWITCH", lambda line: format_time(line.asked.get("switches_wait_s", 0))),
    ("", "batchflag", "BATCH_FLAG", _batch_flag),
    ("", "maxcpus", "MAX_CPUS", lambda line: str(line.cpus)),
    ("", "maxnodes", "MAX_NODES", _max_nodes),
    ("", "profile", "PROFILE", lambda _: "NotSet"),
    ("", "requeue", "REQUEUE", lambda line: "0" if line.asked.get("on_lost") == "fail" else "1"),
    *(("", name, name.upper(), lambda _: "(null)") for name in ("mcslabel", "network")),
    *(("", name, name.upper(), lambda _: "0:00") for name in ("delayboot", "mintime")),
    *(("", name, name.upper(), lambda _: "0")
      for name in ("derivedec", "ntperboard", "reboot", "sperboard")),
)  # fmt: skip

_DURATIONS = ("l", "L", "M")
BY_LETTER = {
    letter: Column(header, value, is_whole=letter in _DURATIONS) for letter, _, header, value in _TABLE if letter
}
SORT_KEYS: dict[str, Callable[[JobRow], Any]] = {
    "i": lambda line: (line.job["id"], line.index or 0),
    "l": lambda line: line.asked.get("time_limit_s") or float("inf"),
    "L": lambda line: (line.asked.get("time_limit_s") or float("inf")) - line.run_s(),
    "m": lambda line: line.memory_bytes,
    "M": lambda line: line.run_s(),
    "p": lambda line: line.signed_priority,
    "S": lambda line: line.shown_start_unix_s or float("inf"),
    "t": lambda line: list(COMPACT).index(line.state),
}
SORT_KEYS["T"] = SORT_KEYS["t"]
"""The sort keys of `squeue -S` for columns that do not sort by their text."""
UNSUPPORTED_COLUMNS = (
    "accruetime admin_comment allocnodes allocsid associd boardspernode burstbuffer burstbufferstate "
    "clusterfeature container containerid cpufreq cpus-per-tres lastschedeval mem-per-tres ntpercore "
    "ntpersocket origin originraw prefer resizetime resvport "
    "siblingsactive siblingsactiveraw siblingsviable siblingsviableraw system_comment tres-bind tres-freq "
    "tres-per-job tres-per-socket tres-per-step tres-per-task "
)
"""Named columns for which Fofoca has no data."""
BY_NAME: dict[str, Column[JobRow]] = {
    normalize_name(name): Column(name.upper(), lambda _: NO_TIME) for name in UNSUPPORTED_COLUMNS.split()
}
BY_NAME |= {
    normalize_name(name): Column(header, value, is_whole=letter in _DURATIONS)
    for letter, names, header, value in _TABLE
    for name in names.split()
}
