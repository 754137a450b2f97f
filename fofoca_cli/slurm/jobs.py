"""One row of a job listing, with Slurm's names for states and reasons. `job_listing.py` builds the rows."""

import time
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import lru_cache
from operator import mul
from typing import Any, NamedTuple, NotRequired, cast

from fofoca.documents import (
    AskedDocument,
    GangComponentDocument,
    GrantDocument,
    JobSummaryDocument,
    NodeShareDocument,
    PartialResultDocument,
    PartialTaskDocument,
    TaskDocument,
)
from fofoca_cli.slurm.job_totals import Totals, allocated_totals, smallest_totals
from fofoca_cli.slurm.limit_reasons import limit_reason
from fofoca_cli.slurm.site_settings import DEFAULT_PARTITION
from node.base.notation.host_lists import compress_hosts
from node.base.notation.task_ranges import ELEMENTS_FROM, element_number, parse_ranges
from scheduler.model import reason_tags
from scheduler.model.job_id import element_id
from scheduler.model.ranges import Ranges, intersect_ranges, sequence_of
lazy from scheduler.model.task import count_restarts

QOS = "normal"
"""The default QOS."""

COMPACT = {
    "PENDING": "PD", "RUNNING": "R", "SUSPENDED": "S", "COMPLETED": "CD", "CANCELLED": "CA", "FAILED": "F",
    "TIMEOUT": "TO", "NODE_FAIL": "NF", "OUT_OF_MEMORY": "OOM", "COMPLETING": "CG", "CONFIGURING": "CF",
    "PREEMPTED": "PR", "BOOT_FAIL": "BF", "DEADLINE": "DL", "REQUEUED": "RQ", "RESIZING": "RS", "STOPPED": "ST",
    "RESV_DEL_HOLD": "RD", "REQUEUE_FED": "RF", "REQUEUE_HOLD": "RH", "REVOKED": "RV", "SIGNALING": "SI",
    "SPECIAL_EXIT": "SE", "STAGE_OUT": "SO",
}  # fmt: skip
"""Slurm's states and their abbreviations, in Slurm's sort order."""
UNFINISHED = ("PENDING", "RUNNING", "SUSPENDED", "COMPLETING", "CONFIGURING")

_REASONS = {
    "hold": "JobHeldUser", "begin": "BeginTime", "dependency": "Dependency", "partition": "PartitionDown",
    "reservation": "Reservation", "limit": "AssocGrpLimit", "priority": "Priority", "resources": "Resources",
    "throttle": "JobArrayTaskLimit", "pause": "BeginTime", "turn": "Resources",
}  # fmt: skip
_FAILURE_REASONS = {
    "FAILED": "NonZeroExitCode", "TIMEOUT": "TimeLimit", "NODE_FAIL": "NodeDown", "OUT_OF_MEMORY": "OutOfMemory",
    "DEADLINE": "DeadLine",
}  # fmt: skip

CRASHES = (4, 6, 7, 8, 11)
"""SIGILL, SIGABRT, SIGBUS, SIGFPE and SIGSEGV."""

_REQUESTED_BY_NAME = ("node=", "node in (")
_EXCLUDED_BY_NAME = ("node!=", "node not in (")
_BY_NAME = _REQUESTED_BY_NAME + _EXCLUDED_BY_NAME
"""The prefixes of constraints that select nodes by name."""


class ListedComponent(NamedTuple):
    """The identity of a component."""

    offset: int
    id: int
    members: Ranges
    """The indices of its tasks in the gang."""


class ListedJob(JobSummaryDocument):
    """A job's summary, with the fields that `AgentClient` adds from other responses."""

    node_sizes: NotRequired[dict[str, tuple[int, int]]]
    """The cores and bytes of memory of each node, if the job is exclusive. Attempts without grants need them."""
    node_gpus: NotRequired[dict[str, dict[str, int]]]
    expected_start_unix_s: NotRequired[float]
    component: NotRequired[ListedComponent | None]
    """The component of a heterogeneous job to which this summary is restricted."""


class JobRow:
    """One row of a job listing.

    The row covers a whole job, the array element `index`, or the elements that have never run (`waiting`, such as
    `3-9%2`).
    """

    def __init__(
        self,
        job: ListedJob,
        state: str,
        *,
        index: int | None = None,
        waiting: str = "",
        nodes: tuple[str, ...] = (),
        start_unix_s: float = 0.0,
        end_unix_s: float = 0.0,
        result: PartialResultDocument | None = None,
        attempt: int = 0,
        held: bool = False,
        element_id: int = 0,
        task: PartialTaskDocument | None = None,
        part: tuple[int, int, int] | None = None,
    ) -> None:
        self.part = part
        """The seconds of run time, CPU time and suspension of a truncated row."""
        self.job = job
        self.state = state
        self.index = index
        self.waiting = waiting
        self.nodes = nodes
        self.start_unix_s = start_unix_s
        self.end_unix_s = end_unix_s
        self.result: PartialResultDocument = result or {}
        self.attempt = attempt
        self.held = held
        self.element_id = element_id
        self.task: PartialTaskDocument = task or {}
        self.asked = self._changed_request() if task or result else job["asked"]
        """The job's specification, including the changes that applied to this row's attempt."""

    def replace(self, **changed: Any) -> JobRow:
        arguments = vars(self) | changed
        del arguments["asked"]
        return JobRow(**arguments)

    @property
    def id(self) -> str:
        """The ID in Slurm's notation: `1001`, `1001+1`, `1001_3` or `1001_[4-9%2]`."""
        if component := self.job.get("component"):
            return f"{self.job['id']}+{component.offset}"
        if self.waiting:
            return f"{self.job['id']}_[{self.waiting}]"
        if self.index is None:
            return str(self.job["id"])
        return f"{self.job['id']}_{self.index}"

    @property
    def number(self) -> int:
        """The numeric ID that selects the job or array element.

        As in Slurm, the elements that wait together for their first run have the array's ID.
        """
        if component := self.job.get("component"):
            return component.id
        return self.element_id or int(self.job["id"])

    @property
    def slurm_job_id(self) -> int:
        """The value of `SLURM_JOB_ID`, which also appears in file names."""
        inherited: int | None = self.task.get("original_job_id") or self.asked.get("original_job")
        if inherited:
            return inherited
        is_last = self.number >= ELEMENTS_FROM and self.asked.get("elements_have_ids")
        return int(self.job["id"]) if is_last or self.job.get("component") else self.number

    def only_element(self, index: int) -> JobRow:
        """Return a separate row, with its own ID, for one of the elements that have never run."""
        return self.replace(waiting="", index=index, element_id=untried_id(self.job, index))

    @property
    def elements(self) -> Ranges:
        """The array elements, or the members of a heterogeneous job, that this row covers."""
        if component := self.job.get("component"):
            return component.members
        if self.waiting:  # a very long list is truncated
            return parse_ranges(self.waiting.partition("%")[0].removesuffix(",..."))
        return () if self.index is None else ((self.index, self.index),)

    def _changed_request(self) -> AskedDocument:
        spec: AskedDocument = self.job["asked"]
        overrides = self.result.get("asked") or {**self.task.get("asked", {}), **self.task.get("resize", {})}
        if overrides:
            spec = cast("AskedDocument", {**spec, **overrides})
        if "time_limit_s" not in self.task:
            return spec
        return {**spec, "time_limit_s": self.task["time_limit_s"]}

    @property
    def name(self) -> str:
        name: str = self.asked.get("title") or self.job["name"]
        return name

    @property
    def partition(self) -> str:
        if self.state == "PENDING" and (partitions := self.asked.get("partitions")):
            return ",".join(partitions)
        return self.asked.get("partition") or DEFAULT_PARTITION

    @property
    def node_count(self) -> int:
        """The number of nodes that the job uses or requests."""
        return len(self.nodes) or self.asked.get("nodes") or 1

    @property
    def layout(self) -> list[NodeShareDocument]:
        """The share of each of the row's nodes, if the attempt has recorded them."""
        if "layout" not in self.task:
            return []
        nodes = set(self.nodes)
        return [share for share in self.task["layout"] if share["node"] in nodes]

    @property
    def grants(self) -> list[GrantDocument]:
        """What an exclusive job got on each of the row's nodes, if the attempt has recorded that for all of them."""
        if "grants" not in self.task:
            return []
        nodes = set(self.nodes)
        grants = [grant for grant in self.task["grants"] if grant["node"] in nodes]
        return grants if len(grants) >= len(nodes) else []

    def _flexible_totals(self) -> Totals | None:
        if "flexible" not in self.asked:
            return None
        shares = self.layout
        return allocated_totals(shares) if shares else smallest_totals(self.asked)

    @property
    def requested_cpus(self) -> int:
        """The number of cores requested across all nodes. Fractions of a core are rounded up."""
        if "nodes" not in self.asked and len(self.nodes) <= 1:
            return max(1, -(-self.asked.get("cpu_milli", 0) // 1000))
        if flexible := self._flexible_totals():
            return flexible.cpus
        if sizes := self._resized_members():
            return sum(max(1, -(-int(size.get("cpu_milli", 0)) // 1000)) for size in sizes)
        per_node = self.asked.get("tasks_per_node") or 1
        cores: int = sum(max(1, -(-request.get("cpu_milli", 0) // 1000)) * count for request, count in self._requests())
        return cores * int(per_node)

    def _resized_members(self) -> Sequence[AskedDocument | GangComponentDocument]:
        """Return the size of each member if the row is a whole gang of which one was resized or updated."""
        listed = self.job.get("listed") or ()
        is_gang = self.index is None and len(listed) > 1 and not self.asked.get("components")
        if not is_gang or len(self.nodes) < len({task["node"] for task in listed}):
            return []
        overrides = [(self._result_of(task) or {}).get("asked") or task.get("resize") for task in listed]
        if not any(overrides):
            return []
        return [cast("AskedDocument", terms) or self.job["asked"] for terms in overrides]

    def _requests(self) -> list[tuple[AskedDocument | GangComponentDocument, int]]:
        """Return each different request among the row's nodes, with the number of nodes that have it."""
        components = self.asked.get("components")
        if not components:
            return [(self.asked, self.node_count)]
        members = [component for component in components for _ in range(component.get("nodes", 1))]
        ranks = {task["node"]: task["index"] for task in self.job.get("listed") or ()}
        ranked = [members[ranks[node]] for node in self.nodes if node in ranks]
        return [(component, 1) for component in ranked or members]

    def total_memory_bytes(self, *, requested: bool = False) -> int:
        """Return the allocated or requested memory across all nodes. A request for all memory is the allocation."""
        whole_node = self.asked.get("whole_node")
        if whole_node in ("memory", "all") or (whole_node and not requested):
            return sum(grant["memory_bytes"] for grant in self.grants) or self._inferred_memory_bytes()
        return self._requested_memory_bytes()

    def _requested_memory_bytes(self) -> int:
        if flexible := self._flexible_totals():
            return flexible.memory_bytes
        if sizes := self._resized_members():
            return sum(int(size.get("memory_bytes", 0)) for size in sizes)
        on_nodes = sum(int(request.get("memory_bytes", 0)) * count for request, count in self._requests())
        return on_nodes * (self.asked.get("tasks_per_node") or 1)

    def _inferred_memory_bytes(self) -> int:
        """Return the memory of an exclusive attempt without grants, from the present sizes of its nodes."""
        requested_bytes = self._requested_memory_bytes()
        ceiling_bytes = self.asked.get("whole_node_memory_bytes_max")
        sizes = [(cores, min(size, ceiling_bytes or size)) for cores, size in self._sizes()]
        if not sizes or self.asked["whole_node"] == "cores-only":
            return requested_bytes
        if self.asked["whole_node"] != "cores":
            return min(size for _, size in sizes) * self.node_count
        cpus = self.requested_cpus
        return sum(min(requested_bytes * cores, size * cpus) for cores, size in sizes) // cpus

    def gpu_part(self, nodes: int = 1) -> dict[str, int | str]:
        """Return the parts of GPUs on some nodes as generic resources: `shard`, or else `gpumem`."""
        need = {} if "gpu_memory" in self.asked.get("row_resources", {}) else self.asked.get("gpu", {})
        parts = nodes * (1 if "flexible" in self.asked else self.asked.get("tasks_per_node") or 1)
        if shards := need.get("shards"):
            return dict.fromkeys(("shard", f"shard/{need.get('type', '')}".rstrip("/")), parts * shards)
        if "memory_bytes" in need and "gpu" not in self.asked.get("extra", {}):
            return {"gpumem": f"{parts * -(-need['memory_bytes'] // (1 << 20))}M"}
        return {}

    def total_extra(self, *, requested: bool = False) -> dict[str, int]:
        """Return the allocated or requested custom resources across all nodes. An exclusive script gets all GPUs."""
        totals = Counter[str]()
        gpus = Counter[str]()
        for request, count in self._requests():
            members = count * (self.asked.get("tasks_per_node") or 1)
            totals.update({name: amount * members for name, amount in request.get("extra", {}).items()})
        if flexible := self._flexible_totals():
            totals = Counter(flexible.extra)
        if not requested and (grants := self.grants):
            return dict(sum((Counter(grant["extra"]) for grant in grants), Counter[str]()))
        if not requested and self.is_exclusive and self.asked.get("directory"):
            for node in self.nodes:
                gpus.update(self.job.get("node_gpus", {}).get(node, {}))
        return {**totals, **gpus}

    @property
    def cpus(self) -> int:
        """The number of cores across all nodes. A job with exclusive nodes has all their cores."""
        if self.is_exclusive and (grants := self.grants):
            return sum(max(1, grant["cpu_milli"] // 1000) for grant in grants)
        if self.is_exclusive and (sizes := self._sizes()):
            return sum(cores for cores, _ in sizes)
        return self.requested_cpus

    @property
    def restarts(self) -> int:
        """The number of earlier runs. Attempts that a node refused do not count."""
        if not self.task.get("previous"):
            return 0
        return count_restarts([old["attempt"] for old in self.task["previous"] if not old.get("unconfirmed")])

    @property
    def nice(self) -> int:
        """The job's nice value, which is the amount by which its priority was lowered."""
        return max(0, -int(self.asked.get("priority", 0)))

    @property
    def priority(self) -> int:
        """The job's priority, including that of its QOS. As in Slurm, 0 means that the job is held."""
        if self.reason.startswith("JobHeld"):
            return 0
        return max(1, self.signed_priority)

    @property
    def signed_priority(self) -> int:
        """The sum of the priorities of the job and its QOS, which can be negative."""
        return int(self.asked.get("priority", 0) + self.job.get("qos_priority", 0))

    @property
    def is_exclusive(self) -> bool:
        """Whether the job requested whole nodes, and not just all of their memory."""
        return self.asked.get("whole_node", "") not in ("", "memory")

    def _sizes(self) -> list[tuple[int, int]]:
        """Return the cores and memory of each of the job's nodes for which they are reported."""
        node_sizes: Mapping[str, tuple[int, int]] = self.job.get("node_sizes", {})
        return [node_sizes[node] for node in self.nodes if node in node_sizes]

    @property
    def tasks(self) -> int:
        """The number of Slurm tasks (processes) that the job requested."""
        if flexible := self._flexible_totals():
            return flexible.tasks
        return self.asked.get("tasks") or self.node_count * (self.asked.get("tasks_per_node") or 1)

    @property
    def memory_bytes(self) -> int:
        """The job's memory per node, or the mean if its nodes differ."""
        if "flexible" in self.asked or self.asked.get("whole_node", "") not in ("", "cores-only"):
            return self.total_memory_bytes() // self.node_count
        return int(self.asked.get("memory_bytes", 0)) * (self.asked.get("tasks_per_node") or 1)

    @property
    def memory_per_cpu_bytes(self) -> int:
        """The requested memory per core, or 0 if the amount per node is to be shown."""
        size = self.asked.get("memory_per_cpu_bytes", 0)
        # An update, a resize or a partition's maximum can replace the submitted amount.
        is_current = size * self.requested_cpus == self.total_memory_bytes(requested=True)
        return size if is_current else 0

    @property
    def eligible_unix_s(self) -> float:
        """The time from which no hold, dependency, start time or throttle delays the job, or 0 if that is unknown."""
        if self.held and not self.attempt:
            return 0.0
        eligible_unix_s = self.job.get("eligible_unix_s", self.job["submitted_unix_s"])
        eligible_unix_s = max(eligible_unix_s, self.task.get("eligible_unix_s", 0.0))
        return min(eligible_unix_s, self.start_unix_s or eligible_unix_s)

    @property
    def shown_state(self) -> str:
        """The state that squeue and scontrol print. SPECIAL_EXIT is a kind of PENDING."""
        if self.state == "PENDING" and self.job.get("why_code") == "special-exit":
            return "SPECIAL_EXIT"
        return self.state

    def waited_s(self, since_unix_s: float) -> float:
        """Return how long the job was pending after a timestamp, or 0 if that timestamp is unknown."""
        if not since_unix_s:
            return 0.0
        until_unix_s = time.time() if self.state == "PENDING" else self.start_unix_s or self.end_unix_s
        return max(0.0, until_unix_s - since_unix_s)

    @property
    def reason(self) -> str:
        """Slurm's reason why the job is pending or has failed, or "None"."""
        if self.state == "FAILED" and self.result.get("signal") and not self.crash:
            return "JobLaunchFailure"
        if self.state != "PENDING":
            return _FAILURE_REASONS.get(self.state, "None")
        kind = self.job.get("waits_for", "")
        detail = self.job.get("why", "")
        code = self.job.get("why_code", "")
        if code == "operator-hold":
            return "JobHeldAdmin"
        if self.held:
            holds = parse_indices(self.job.get("operator_holds", ""))
            if holds and intersect_ranges(holds, self.elements):
                return "JobHeldAdmin"
            return _REASONS["hold"]
        if code == "failed-start":
            # The cause can quote a user's file name, which must not add lines or fields to a listing.
            return "".join(char if char.isprintable() and char != "|" else " " for char in detail)
        if code == "never-met":
            return "DependencyNeverSatisfied"
        if kind == "limit":
            limit = self.job.get("why_limit")
            if code == "licence":
                return "Licenses"
            return limit_reason(limit) or _REASONS[kind]
        return _REASONS.get(kind, "None")

    @property
    def qos(self) -> str:
        return str(self.asked.get("qos") or QOS)

    @property
    def node_list(self) -> str:
        return compress_hosts(self.nodes)

    @property
    def features(self) -> str:
        """The job's node constraints other than node names, such as `a&(b|c)`."""
        constraints = [
            constraint for constraint in dict.fromkeys(self._own_constraints()) if not constraint.startswith(_BY_NAME)
        ]
        if len(constraints) == 1:
            return constraints[0]
        return "&".join(f"({constraint})" if "|" in constraint else constraint for constraint in constraints)

    def _own_constraints(self) -> list[str]:
        """Return the job's constraints without those of its partition and reservation."""
        imposed = self.job.get("imposed_constraints", ())
        return [text for position, text in enumerate(self.asked.get("constraints", ())) if position not in imposed]

    def requested_nodes(self, *, excluded: bool = False) -> str:
        """Return the nodes that the job requests by name, or those that it excludes, as a host list."""
        prefixes = _EXCLUDED_BY_NAME if excluded else _REQUESTED_BY_NAME
        for constraint in self._own_constraints():
            if constraint.startswith(prefixes) and "|" not in constraint:
                separator = "(" if "(" in constraint else "="
                names = constraint.split(separator)[1].rstrip(")")
                return compress_hosts(names.split(", "))
        return ""

    @property
    def exit_code(self) -> str:
        """The exit code as `CODE:SIGNAL`, where at least one part is 0."""
        if self.state == "REQUEUED" and not self.result.get("signal"):  # The attempt exited, as before a retry.
            return self.step_exit_code
        if self.state in ("CANCELLED", "TIMEOUT", "PREEMPTED", "REQUEUED"):  # as in Slurm, only steps show the code
            return "0:0"
        if self._could_not_open_files:
            return "0:53"
        return f"{128 + self.crash}:0" if self.crash else self.step_exit_code

    @property
    def _could_not_open_files(self) -> bool:
        """Whether the launcher could not open the job's input or output file, in which case it exits with 1."""
        if "not_started" in self.result and "billing_weights" in self.result:
            return self.result["not_started"] and self.result["exit_code"] == 1
        return reason_tags.is_file_failure(self.result.get("last_lines", ""))

    @property
    def crash(self) -> int:
        """The signal with which the script's last program crashed, or 0.

        Releases before 0.6, whose results have no billing weights, recorded exit code 128 + n as signal n. Their
        crashes are attributed to the program, because shells rarely crash.
        """
        if "billing_weights" in self.result:
            return 0
        signal = self.result.get("signal") or 0
        if self.state == "FAILED" and signal in CRASHES and self.asked.get("directory"):
            return signal
        return 0

    @property
    def step_exit_code(self) -> str:
        """The exit code of the process itself, as `CODE:SIGNAL`."""
        if signal := self.result.get("signal"):
            return f"0:{signal}"
        return f"{self.result.get('exit_code') or 0}:0"

    @property
    def shown_start_unix_s(self) -> float:
        """The actual or expected start time, or 0 if it is unknown. An expected time is never in the past."""
        if self.state != "PENDING" or self.held or self.start_unix_s:
            return self.start_unix_s
        now_unix_s = time.time()
        begin_unix_s = float(self.asked.get("begin_unix_s", 0.0))
        if "expected_start_unix_s" in self.job:
            return max(now_unix_s, float(self.job["expected_start_unix_s"]))
        return begin_unix_s if begin_unix_s > now_unix_s else 0.0

    def run_s(self, now_unix_s: float | None = None) -> float:
        """Return the run time in seconds, so far or in total. As in Slurm, it excludes suspensions."""
        if self.part is not None:
            run_s, _, _ = self.part
            return run_s
        if not self.start_unix_s or (self.state == "NODE_FAIL" and not self.end_unix_s):
            return 0.0
        until_s = self.end_unix_s or (now_unix_s if now_unix_s is not None else time.time())
        if self.end_unix_s:  # As in Slurm, this is End minus Start, so the rounding errors of many jobs cancel.
            return max(0, int(until_s) - int(self.start_unix_s) - round(self.suspended_s(until_s)))
        return max(0.0, until_s - self.start_unix_s - self.suspended_s(until_s))

    def truncated(self, since_unix_s: float, until_unix_s: float) -> JobRow:
        """Return the row with only the part of its run that lies in an interval.

        The times of suspensions and resizes are not stored, so each part gets its share of them.
        """
        end_unix_s = self.end_unix_s or (0.0 if self.state == "NODE_FAIL" else time.time())
        if not self.start_unix_s or end_unix_s <= self.start_unix_s:
            return self
        start, end = (min(max(unix_s, since_unix_s), until_unix_s) for unix_s in (self.start_unix_s, end_unix_s))
        whole_s = max(1, int(end_unix_s) - int(self.start_unix_s))
        # Shares of the total are rounded at both ends, so that adjacent intervals add up to it.
        first, last = (min(1.0, max(0.0, (int(unix_s) - int(self.start_unix_s)) / whole_s)) for unix_s in (start, end))
        totals = int(self.run_s()), self.cpu_time_s, int(self.suspended_s())
        run_s, cpu_s, suspended_s = (round(total * last) - round(total * first) for total in totals)
        end = end if self.end_unix_s or end < end_unix_s else 0.0
        return self.replace(start_unix_s=start, end_unix_s=end, part=(run_s, cpu_s, suspended_s))

    def suspended_s(self, now_unix_s: float | None = None) -> float:
        """Return the time for which the job was suspended or frozen by preemption."""
        if self.part is not None:
            _, _, suspended_s = self.part
            return suspended_s
        if "started_unix_s" in self.result or self.end_unix_s:
            return float(self.result.get("frozen_s", 0.0))
        now_unix_s = now_unix_s or time.time()
        return float(self.task.get("frozen_s", 0.0) + now_unix_s - self.task.get("frozen_unix_s", now_unix_s))

    @property
    def cpu_time_s(self) -> int:
        """The cores that the job held, times its run time. A resized job counts with its mean size.

        The time in which a member of a gang had already finished does not count.
        """
        if self.part is not None:
            _, cpu_s, _ = self.part
            return cpu_s
        if not self.end_unix_s:
            tasks = [self.task] if self.index is not None else self.job.get("listed") or ()
            resizes = () if self.is_exclusive else (task["resize"] for task in tasks if "resize" in task)
            offset_s = sum(float(resize["offset_core_s"]) for resize in resizes)
            return max(0, round(int(self.run_s()) * self.cpus + offset_s))
        members = self.members
        run_s = int(self.run_s())
        if not self.is_exclusive and any("mean_request" in result for _, result in members):
            return round(self.core_s)
        weights = [cpu_milli or 1 for cpu_milli in self._member_cpus_milli()]
        exact_s = self.end_unix_s - self.start_unix_s - self.suspended_s()
        unused = (min(run_s, int(max(0.0, exact_s - held_s(result)))) for _, result in members)
        unused_s = sum(map(mul, weights, unused)) / sum(weights) if len(members) > 1 else 0
        return round((run_s - unused_s) * self.cpus)

    @property
    def members(self) -> list[tuple[int, PartialResultDocument]]:
        """The index and result of each of the row's tasks. A result that has not arrived is taken to be the row's."""
        listed = self.job.get("listed") or ()
        if self.index is not None or len(listed) < 2:
            return [(self.index or 0, self.result)]
        return [(task["index"], self._result_of(task) or self.result) for task in listed]

    def _result_of(self, task: TaskDocument) -> PartialResultDocument | None:
        """Return a member's result in this row's attempt."""
        attempts = (*task.get("previous", ()), task) if self.result else (task,)
        return next((attempt.get("result") for attempt in attempts if attempt.get("attempt") == self.attempt), None)

    def _member_cpus_milli(self) -> list[int]:
        """Return the millicores that each of `members` got. The components of a heterogeneous job differ."""
        shares: Sequence[GrantDocument | NodeShareDocument] = self.grants or self.layout
        if shares and self.index is not None:  # Only the first member of an array element is listed.
            return [sum(share["cpu_milli"] for share in shares)]
        if len(shares) == len(self.members) and ("flexible" in self.asked or self.grants):
            return [share["cpu_milli"] for share in shares]
        nodes = [
            component for component in self.asked.get("components") or () for _ in range(component.get("nodes", 1))
        ]
        sizes = self._resized_members() or [nodes[index] if nodes else self.asked for index, _ in self.members]
        return [int(size.get("cpu_milli", 0)) for size in sizes]

    @property
    def core_s(self) -> float:
        """The cores of each finished task, times the time for which it held them."""
        pairs = zip(self.members, self._member_cpus_milli(), strict=True)
        return float(
            sum(result.get("mean_request", [milli])[0] * held_s(result) for (_, result), milli in pairs) / 1000
        )


def held_s(result: PartialResultDocument) -> float:
    """Return the time for which an attempt is charged, or 0 if it never ran."""
    if not result.get("started_unix_s"):
        return 0.0
    return max(0.0, float(result["ended_unix_s"] - result["started_unix_s"] - result.get("frozen_s", 0)))


@lru_cache(maxsize=8)  # every held row of an array needs the same list
def parse_indices(text: str) -> Ranges:
    """Parse a list of indices from a job summary. The list may be empty or truncated."""
    return parse_ranges(text.removesuffix(",...")) if text else ()


def untried_id(job: ListedJob, index: int) -> int:
    """Return an ID that selects only one element. The last element will have the array's ID, which selects all."""
    indices = _array_indices(job["asked"]["array"])
    is_last = len(indices) > 1 and index == indices[-1]
    if is_last or not job["asked"].get("elements_have_ids"):
        return element_number(job["id"], index)
    return element_id(job["id"], indices.index(index), len(indices))


@lru_cache(maxsize=8)
def _array_indices(array: str) -> Sequence[int]:
    """Return the indices of an array such as `0-9:3%2` or `1,5-7`."""
    listed, _, step = array.partition("%")[0].partition(":")
    if not step:
        return sequence_of(parse_ranges(listed))
    first, _, last = listed.partition("-")
    return range(int(first), int(last or first) + 1, int(step))


def read_states(words: list[str]) -> frozenset[str]:
    """Parse long or short state names in any case. Raises ValueError with the first invalid name."""
    states = set()
    short = {compact: state for state, compact in COMPACT.items()}
    for word in words:
        upper = word.upper()
        if upper == "ALL":
            return frozenset(COMPACT)
        state = short.get(upper, upper)
        if state not in COMPACT:
            raise ValueError(word)
        states.add(state)
    return frozenset(states)
