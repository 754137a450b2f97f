"""`fofoca job history`: export finished tasks as CSV or as a trace for the simulator."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import TYPE_CHECKING

import click

from fofoca.documents import NodeDocument
from fofoca.transport.agents import Agents
from node.base.errors import ApiProblem, ClientError
from node.cli.sim.progress import check_writable, open_result
from node.command_support import connect
from node.command_support.exit_codes import CommandError

if TYPE_CHECKING:
    from scheduler.home.history import EndedTask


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
    """Export one line for each finished task that its home node still stores.

    Each line has the task's resource request, its node, and its submit, start and finish times. Users get their own
    tasks, and operators get all tasks.

    Replay the file with `fofoca sim run` to see how another policy or fewer nodes would affect wait times.
    """
    check_writable("--output", output)
    days = _parse_day("--first", first, 0.0), _parse_day("--last", last, 1e12) + 86_400.0
    missing: list[str] = []
    agents = connect.agents()
    nodes = agents.list_nodes().json()
    names = [node["name"] for node in nodes]
    tasks = [
        each for each in fetch_finished_tasks(agents, names, owner, missing) if days[0] <= each.ended_unix_s < days[1]
    ]
    _write(tasks, output, _processors(nodes))
    if missing:
        print(
            f"fofoca: No response from {', '.join(missing)}. Tasks submitted there are not included.", file=sys.stderr
        )


def _parse_day(option: str, text: str | None, default: float) -> float:
    if text is None:
        return default
    try:
        return datetime.strptime(text, "%Y-%m-%d").replace(tzinfo=UTC).timestamp()
    except ValueError:
        raise CommandError(f"{option}: {text!r} is not valid. Use a date such as 2027-01-31.") from None


def _processors(nodes: list[NodeDocument]) -> int:
    """Return the total number of whole allocatable cores on live nodes."""
    return sum(node["allocatable"]["cpu_milli"] // 1000 for node in nodes if node["state"] == "alive")


def fetch_finished_tasks(
    agents: Agents, nodes: list[str], owner: str | None, missing: list[str]
) -> Iterator[EndedTask]:
    import msgspec

    from scheduler.home.history import EndedPage

    decode = msgspec.json.Decoder(EndedPage).decode
    homes = list(nodes)
    for node in homes:
        after: str | None = "0.0"
        try:
            while after is not None:
                page = decode(agents.get_node_history(node, after=after, owner=owner).body)
                homes += (name for name in page.removed_hosts if name not in homes)
                yield from page.tasks
                after = f"{page.next[0]}.{page.next[1]}" if page.next else None
        except ApiProblem as error:
            if error.status < 500 and error.status != 404:
                raise CommandError(str(error)) from None
            missing.append(node)
        except ClientError:
            missing.append(node)


def _write(tasks: list[EndedTask], output: str | None, processors: int) -> None:
    """Write the tasks as CSV or SWF.

    SWF also records the machine size, which is the larger of the cluster's core count and the peak number of cores in
    use.
    """
    from sim.replay.workload import peak_processors
    from sim.traces.history import to_workload, write_history
    from sim.traces.swf import write_swf

    if output is None:
        write_history(sys.stdout, tasks)
        return
    if not output.endswith(".swf"):
        with open_result(output) as out:
            write_history(out, tasks)
        return
    work, starts = to_workload(tasks, "fofoca")
    ran = (
        (start_s, start_s + run_s, need) for start_s, run_s, need in zip(starts, work.run_s, work.needs, strict=True)
    )
    with open_result(output) as out:
        write_swf(out, work, max(processors, peak_processors(ran)), starts)
