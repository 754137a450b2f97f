"""`fofoca job history`: export finished tasks as CSV or as a trace for the simulator."""

import heapq
import sys
import time
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from itertools import groupby
from operator import attrgetter
from typing import Any

import click
lazy import msgspec

from fofoca.documents import NodeDocument
from fofoca.transport.agents import HISTORY_HEADER, Agents
from fofoca_cli.sim.progress import check_writable, open_result
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import CommandError
from node.base.errors import ApiProblem, ClientError
lazy from scheduler.home.history import EndedPage, EndedTask
lazy from sim.replay.workload import peak_processors
lazy from sim.traces.history import to_workload, write_history
lazy from sim.traces.swf import write_swf

DAY_S = 86_400.0
FAR_FUTURE_UNIX_S = 1e12
CLOCK_SKEW_S = 3600.0
"""A task can seem to finish before its submission, because the times come from different hosts."""


@click.command(short_help="Export finished tasks as CSV or SWF.")
@click.option(
    "-o", "--output", metavar="FILE", help="Output file. A name that ends in .swf selects SWF. [default: CSV on stdout]"
)
@click.option("--owner", metavar="NAME", help="Export only this user's tasks.")
@click.option(
    "--first", metavar="DAY", help="Export tasks that finished on or after this day, such as 2027-01-31 (UTC)."
)
@click.option("--last", metavar="DAY", help="Export tasks that finished on or before this day.")
@connect.connection_options
def history(output: str | None, owner: str | None, first: str | None, last: str | None) -> None:
    """Export one line for each finished task that was placed on a node, including those of archived jobs.

    Each line has the task's resource request, its node, and its submit, start and finish times. Users get their own
    tasks, and operators get all tasks.

    Replay the file with `fofoca sim run` to see how another policy or fewer nodes would affect wait times.
    """
    check_writable("--output", output)
    start_s = _parse_day("--first", first, default=0.0)
    end_s = _parse_day("--last", last, default=FAR_FUTURE_UNIX_S) + DAY_S
    agents = connect.agents()
    nodes = agents.list_nodes().json()
    export = TaskExport(agents, owner=owner, active_since=_as_bound(start_s), until=_as_bound(end_s + CLOCK_SKEW_S))
    tasks = export.tasks([node["name"] for node in nodes])
    selected = (task for task in tasks if start_s <= task.ended_unix_s < end_s)
    # The first page of each home node has been read, and has reported any expiry.
    _write(selected, output, _processors(nodes), " ".join(export.notes))
    for note in export.notes:
        print(f"fofoca: {note}", file=sys.stderr)
    if export.never_placed:
        print(
            f"fofoca: Tasks that were cancelled before they got a node are omitted ({export.never_placed:,}). "
            "`fofoca job ls` and sacct list them.",
            file=sys.stderr,
        )
    if export.missing:
        missing = ", ".join(export.missing)
        print(f"fofoca: No response from {missing}. Tasks submitted there may be missing.", file=sys.stderr)


def _as_bound(unix_s: float) -> int | None:
    """Return a time for a query, or None if it is before 1970 or in the future."""
    return int(unix_s) if 0 < unix_s < time.time() else None


def _parse_day(option: str, text: str | None, default: float) -> float:
    if text is None:
        return default
    try:
        return datetime.strptime(text, "%Y-%m-%d").replace(tzinfo=UTC).timestamp()
    except ValueError:
        raise CommandError(f"{option}: {text!r} is not valid. Use a date such as 2027-01-31.") from None


def _processors(nodes: list[NodeDocument]) -> int:
    """Return the total number of whole allocatable cores on live and sleeping nodes."""
    usable = (node for node in nodes if node["state"] in ("alive", "asleep", "starting"))
    return sum(node["allocatable"]["cpu_milli"] // 1000 for node in usable)


class TaskExport:
    """Reads the finished tasks of a cluster. It holds one page of each home node in memory."""

    def __init__(self, agents: Agents, **query: Any) -> None:
        self._agents = agents
        self._query = query
        self.never_placed = 0
        self.missing: dict[str, None] = {}
        """The nodes that did not respond."""
        self.notes: dict[str, None] = {}
        """Sentences about expired and unreachable archived jobs."""

    def tasks(self, nodes: Iterable[str]) -> Iterator[EndedTask]:
        """Return each task once, in the order of job IDs. After a restore, two home nodes can list the same job."""
        homes = list(nodes)
        streams = []
        for home in homes:  # The list grows as pages name removed hosts.
            page = self._page(home, after=(0, 0))
            if page is not None:
                homes += (name for name in page.removed_hosts if name not in homes)
                streams.append(self._tasks_from(home, page))
        position = attrgetter("job", "index")
        merged = heapq.merge(*streams, key=position)
        return (next(duplicates) for _, duplicates in groupby(merged, position))

    def _tasks_from(self, home: str, page: EndedPage | None) -> Iterator[EndedTask]:
        while page is not None:
            self.never_placed += page.never_placed or 0
            yield from page.tasks
            page = self._page(home, page.next) if page.next else None

    def _page(self, home: str, after: tuple[int, int]) -> EndedPage | None:
        try:
            response = self._agents.get_node_history(home, after=f"{after[0]}.{after[1]}", **self._query)
        except ClientError as error:
            if isinstance(error, ApiProblem) and error.status < 500 and error.status != 404:
                raise CommandError(str(error)) from None
            self.missing[home] = None
            return None
        if response.missing:
            self.missing[home] = None
        if HISTORY_HEADER in response.headers:
            self.notes[response.headers[HISTORY_HEADER]] = None
        return msgspec.json.decode(response.body, type=EndedPage)


def _write(tasks: Iterable[EndedTask], output: str | None, processors: int, note: str) -> None:
    """Write the tasks as CSV or SWF.

    SWF also records the machine size, which is the larger of the cluster's core count and the peak number of cores in
    use.
    """
    if output is None:
        write_history(sys.stdout, tasks, note)
        return
    if not output.endswith(".swf"):
        with open_result(output) as out:
            write_history(out, tasks, note)
        return
    work, starts = to_workload(tasks, "fofoca")
    ran = (
        (start_s, start_s + run_s, need) for start_s, run_s, need in zip(starts, work.run_s, work.needs, strict=True)
    )
    with open_result(output) as out:
        write_swf(out, work, max(processors, peak_processors(ran)), starts, note)
