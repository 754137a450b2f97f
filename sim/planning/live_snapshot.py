"""The file format of `fofoca sim snapshot`: the nodes of a live cluster and the unfinished jobs of every home.

This module decodes and validates the responses of `GET /v1/nodes` and `GET /v1/nodes/NAME/snapshot`, but makes no
requests. Jobs, reports and settings use the scheduler's own structs.
"""

from collections.abc import Iterator, Mapping
from pathlib import Path

import msgspec

from scheduler.migrations.settings import upgrade_snapshot_pages
from scheduler.migrations.specs import upgrade
from scheduler.model.job import JobKind, State
from scheduler.model.ranges import ranges_contain, size
from scheduler.model.reduction import Reducer, Unreadable
from scheduler.model.task import AllocationId, TaskRecord
from scheduler.snapshot import JobCopy, NodeSnapshot
from scheduler.text_encoding import BadText, check_json_depth
from sim.errors import BadTrace, BadValue
from sim.text_files import read_text

FORMAT = 1
SNAPSHOT_BYTES_MAX = 1 << 30
"""The maximum size of a snapshot file."""


class Live(msgspec.Struct, frozen=True, kw_only=True):
    """A snapshot of a live cluster.

    `states` has the membership state of every known node. `missing` lists the nodes from which no snapshot was
    obtained.
    """

    fofoca_snapshot: int = FORMAT
    taken_unix_s: float
    states: dict[str, str]
    missing: tuple[str, ...] = ()
    nodes: tuple[NodeSnapshot, ...] = ()

    def jobs(self) -> Iterator[tuple[str, JobCopy]]:
        """Yield (home node, job) for every unfinished job."""
        allocations: dict[int, dict[int, TaskRecord]] = {}
        for node in self.nodes:
            for held in node.held:
                try:
                    id_ = AllocationId.parse(held.id)
                except ValueError:
                    raise BadValue("allocation ID", held.id, "Take the snapshot again.") from None
                task = TaskRecord(State.RUNNING, attempt=id_.attempt, node=node.node, admitted=True)
                allocations.setdefault(id_.job, {})[id_.index] = task
        for node in self.nodes:
            for job in node.jobs:
                yield node.node, _with_range_tasks(job, allocations.get(job.record.id, {}))

    @property
    def counts(self) -> Mapping[str, int]:
        """The numbers of nodes, jobs, tasks and services, for display."""
        tasks = [task for _, job in self.jobs() for _, task in job.tasks]
        running = sum(task.state is State.RUNNING for task in tasks)
        return {
            "nodes": len(self.nodes),
            "jobs": sum(1 for _ in self.jobs()),
            "running_tasks": running,
            "pending_tasks": sum(pending_tasks(job) for _, job in self.jobs()),
            "services": sum(job.record.spec.kind is JobKind.SERVICE for _, job in self.jobs()),
        }


def _with_range_tasks(job: JobCopy, allocations: Mapping[int, TaskRecord]) -> JobCopy:
    """Add the tasks that run in ranges. Only their nodes list them, because the home has no record of them yet."""
    if job.record.spec.array is None or job.record.cancelled or job.tasks_left_out:
        return job
    indices = job.record.spec.indices()
    tasks = dict(job.tasks)
    for index, task in allocations.items():
        if index in tasks or index not in indices:
            continue
        has_finished = any(first <= index <= last for _, first, last in job.ended)
        if not has_finished and not ranges_contain(job.record.cancelled_tasks, indices.index(index)):
            tasks[index] = task
    return msgspec.structs.replace(job, tasks=tuple(sorted(tasks.items())))


def pending_tasks(job: JobCopy) -> int:
    finished_count = sum(last - first + 1 for _, first, last in job.ended) + size(job.record.cancelled_tasks)
    indices = job.record.spec.indices()
    assigned_count = sum(bool(task.node) for index, task in job.tasks if index in indices)
    return len(indices) - finished_count - assigned_count - job.tasks_left_out


_decode_page = msgspec.json.Decoder(NodeSnapshot).decode


def _decode_live(text: str) -> Live:
    try:
        return msgspec.json.decode(text, type=Live)
    except msgspec.ValidationError:  # Only the files of earlier releases need the memory for a second copy.
        document = msgspec.json.decode(text, type=dict)
        upgrade_snapshot_pages(document.get("nodes"))
        return msgspec.json.decode(msgspec.json.encode(document), type=Live)


def decode_page(body: bytes, ignored: set[str] | None = None) -> NodeSnapshot:
    """Decode one page of a node's snapshot. Raises BadValue if it comes from an incompatible version.

    The options and settings of later releases are omitted, and their names are added to `ignored`.
    """
    try:
        page = msgspec.json.decode(body)
        upgrade_snapshot_pages([page])
        omitted = Reducer().reduce(page, NodeSnapshot)
        if ignored is not None:
            ignored.update(omitted)
        return upgrade(_decode_page(msgspec.json.encode(page)))  # Agents of release 0.10 send the forms of 0.4.
    except (msgspec.DecodeError, Unreadable) as error:
        raise BadValue("snapshot", error, "The node must run the same version of Fofoca as this command.") from None


def merge_pages(pages: list[NodeSnapshot]) -> NodeSnapshot:
    jobs = tuple(job for page in pages for job in page.jobs)
    return msgspec.structs.replace(pages[0], jobs=jobs, next=None)


def write_live(path: str | Path, live: Live) -> None:
    """Write a snapshot as JSON. Raises OSError if the file cannot be written."""
    Path(path).write_bytes(encode_live(live))


def encode_live(live: Live) -> bytes:
    return msgspec.json.format(msgspec.json.encode(live), indent=1) + b"\n"


def read_live(path: str | Path) -> Live:
    """Read a snapshot that `write_live` wrote. Raises BadTrace if the file is unreadable or invalid."""
    return parse_live(read_text(path, SNAPSHOT_BYTES_MAX), path)


def parse_live(text: str, path: str | Path) -> Live:
    """Parse and validate the text of a snapshot file. `path` is used only in error messages."""
    try:
        check_json_depth(text)
        live = upgrade(_decode_live(text))
    except (msgspec.DecodeError, BadText) as error:
        raise BadTrace(str(path), f"the file was not written by `fofoca sim snapshot`: {error}") from None
    if live.fofoca_snapshot != FORMAT:
        raise BadTrace(
            str(path), f"the snapshot has format {live.fofoca_snapshot}, but this version reads only format {FORMAT}"
        )
    names = [node.node for node in live.nodes]
    if len(set(names)) < len(names):
        raise BadTrace(str(path), "the snapshot contains a duplicate node")
    for node in live.nodes:
        if node.report is None or node.rules is None:
            raise BadTrace(str(path), f"node {node.node} has no report")
    return live
