"""`fofoca node ls` and `fofoca node members`: show the cluster's nodes."""

import sys
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Any, cast

import click

from fofoca.documents import (
    AmountsDocument,
    AskedDocument,
    GpuDocument,
    GpuTaskDocument,
    MemberDocument,
    NodeDocument,
    NodeReservationDocument,
    PartialNodeDocument,
    TaskDocument,
)
from fofoca.ranks import member_index, task_label
from fofoca.transport.agents import Agents
from fofoca_cli import output
from fofoca_cli.base.terminal.streams import verbatim
from fofoca_cli.commands.protection import describe_fault_tolerance
from fofoca_cli.compact_table import OMIT, UNLIMITED, print_compact, table_width, wide_option
from fofoca_cli.job_list import REQUEST_COLUMNS, request_cells
from fofoca_cli.names import NODE
from fofoca_cli.summaries import ROWS_MAX, job_rows, node_summary, usage_cells
from fofoca_cli.support import connect
from node.base.errors import ApiProblem, ClientError
from node.base.plain_text import printable
from scheduler.core.clock import format_time
from scheduler.placement.requirements import FAILOVER_LABEL, PLAIN_PROCESSES, RUNTIME, VERSION, operator_labels

GPU = "gpu"
WATCH_INTERVAL_S = 1.0
CLEAR_SCREEN = "\x1b[H\x1b[2J"
BAR_WIDTH = 5  # lets a typical row fit in 80 columns
NODE_REDUCTIONS = (("NOTE", 18), ("", OMIT), ("NOTE", 10), ("USED", OMIT), ("NODE", 12))
TASK_REDUCTIONS = (("RUNS", 12), ("OWNER", 8), ("NAME", 16), ("RUNS", OMIT))


@click.command(short_help="List nodes and their usage, or show one node.")
@click.argument("name", required=False, type=NODE)
@click.option("--watch", is_flag=True, help="Refresh every second until interrupted.")
@click.option("--labels", is_flag=True, help="Show all labels instead, including each node's capabilities.")
@click.option("--overcommit", is_flag=True, help="Show committed, used and predicted resources, pressure and headroom.")
@wide_option
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
@connect.connection_options
def nodes(name: str | None, watch: bool, labels: bool, overcommit: bool, wide: bool, as_json: bool) -> None:
    """List the nodes with their committed, used and allocatable resources. With NAME, show that node and its tasks.

    On a terminal, that includes its overcommit ratios and the measured usage of each task. More than 20 tasks are
    summed by job, unless you add --wide. In a script, use --overcommit or --json for the ratios.
    """
    agents = connect.agents()
    if as_json:
        response = agents.get_node(name) if name else agents.list_nodes()
        output.print_json(response.json())
        return

    def show() -> None:
        listed = [agents.get_node(name).json()] if name else agents.list_nodes().json()
        width = table_width(wide)
        if labels:
            print_labels(listed)
            return
        if overcommit:
            print_overcommit(listed)
            return
        if name and width is not None and table_width(wide=False) is not None:
            print_node(agents, listed[0], width)
            return
        print_nodes(listed, width)
        if name:
            if listed[0]["state"] not in ("asleep", "starting"):
                print_tasks(agents, name, width)
            print_gpus(agents, listed[0])
        elif note := fault_tolerance_note(agents):
            click.echo(note, err=True)

    _print_or_watch(watch, show)


@click.command(short_help="Show one node's view of gossip membership.")
@click.option("--watch", is_flag=True, help="Refresh every second until interrupted.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
@connect.connection_options
def members(watch: bool, as_json: bool) -> None:
    """Show gossip membership from the view of the node that you connect to."""
    agents = connect.agents()
    if as_json:
        output.print_json(agents.list_members().json())
        return
    _print_or_watch(
        watch, lambda: print_members(sorted(agents.list_members().json(), key=lambda member: member["name"]))
    )


def fault_tolerance_note(agents: Agents) -> str:
    """Describe how many more host failures a highly available cluster tolerates.

    Returns "" if the cluster is not highly available or its status is unavailable.
    """
    with suppress(ClientError):
        status = agents.get_cluster().json()
        if status["protected"]:
            return describe_fault_tolerance(status)
    return ""


def print_nodes(nodes: list[NodeDocument], width: int | None = None) -> None:
    """Print one row per node. See `table_width` for `width`."""
    head = ["NODE", "STATE", "CPU", "", "USED", "MEMORY", "", "USED", "TASKS", "NOTE"]
    if width is None:
        output.print_table(head, map(_node_row, nodes))
        return
    rows = [_current_node_row(node) for node in nodes]
    if any(GPU in _extra_counts(node) for node in nodes):
        column = head.index("TASKS")
        head.insert(column, "GPU")
        for node, row in zip(nodes, rows, strict=True):
            row.insert(column, _extra_counts(node).get(GPU, "-"))
    loads = [_gpu_load(node) for node in nodes]
    if any(loads):
        column = head.index("TASKS")
        head.insert(column, "USED")
        for load, row in zip(loads, rows, strict=True):
            row.insert(column, load)
    print_compact(head, rows, width, NODE_REDUCTIONS)


def _gpu_load(node: NodeDocument) -> str:
    """Return the mean utilization and the used memory of a reachable node's GPUs, as far as they are known."""
    load = node.get("gpu_load")
    if not load or node["state"] not in ("alive", "suspect"):
        return ""
    busy, used_bytes = load["utilization"], load["used_memory_bytes"]
    size = "" if used_bytes is None else _rough_size({"cpu_milli": 0, "memory_bytes": used_bytes})
    return size if busy is None else f"{busy:.0%} {size}".rstrip()


def _extra_counts(node: NodeDocument) -> dict[str, str]:
    """Return COMMITTED/ALLOCATABLE for a reachable node's GPUs and custom resources, without their types."""
    if node["state"] not in ("alive", "suspect"):
        return {}
    committed = node["committed"].get("extra", {})
    allocatable = node["allocatable"].get("extra", {})
    return {name: f"{committed.get(name, 0)}/{count}" for name, count in allocatable.items() if "/" not in name}


def _current_node_row(node: NodeDocument) -> list[Any]:
    """Return a node's row without the amounts of an unreachable node, which are out of date."""
    row = _node_row(node, omitted=(GPU,))
    if node["state"] in ("alive", "suspect"):
        return row
    name, state, *_, notes = row
    return [name, state, "-", "", "-", "-", "", "-", "-", notes]


def print_node(agents: Agents, node: NodeDocument, width: int) -> None:
    """Print a node's state, its overcommit ratios, and the cgroup usage of the node and its tasks."""
    name = node["name"]
    capacity = node["capacity"]
    print(printable(f"{name}: {node['state']}, at {node['address'] or 'an unknown address'}"))
    amounts = [f"{output.cores(capacity['cpu_milli'])} CPU", f"{output.size(capacity['memory_bytes'])} memory"]
    in_use = node["committed"].get("extra", {})
    for resource, count in node["allocatable"].get("extra", {}).items():
        amounts.append(f"{count} {resource} ({in_use.get(resource, 0)} allocated)")
    print(printable(f"capacity: {', '.join(amounts)}"))
    if partitions := node.get("partitions"):
        print(f"partitions: {', '.join(partitions)}")
    if node["state"] == "alive":
        print(node_summary(node))
    *_, notes = _node_row(node, omitted=_extra_counts(node))
    if notes:
        print(printable(f"notes: {notes}"))
    if node["state"] in ("asleep", "starting"):
        return
    if node["state"] != "alive":
        print_tasks(agents, name, width)
        return
    ratios = node["overcommit"]
    print(f"committed: x{ratios['cpu']:.3g} of the allocatable CPU, x{ratios['memory']:.3g} of the memory\n")
    print_overcommit([node])
    print_gpus(agents, node)
    try:
        tasks = [task for task in agents.list_node_tasks(name).json() if not task["ended"]]
    except ApiProblem:  # The node has just failed. `print_tasks` reports that, and lists the recorded tasks.
        print_tasks(agents, name, width)
        return
    head = ["NAME", "OWNER", "CPU", "USED", "MEMORY", "USED", "NOTE"]
    if len(tasks) > ROWS_MAX and width != UNLIMITED:
        _print_first_rows(["JOB", "TASKS", *head], job_rows(tasks), width)
    elif tasks:
        rows = [[f"{task['job']}.{task_label(task['index'])}", *usage_cells([task])] for task in tasks]
        _print_first_rows(["TASK", *head], rows, width)


def print_gpus(agents: Agents, node: NodeDocument) -> None:
    if node["state"] != "alive" or GPU not in {*_extra_counts(node), *node.get("withdrawn", ())}:
        return
    with suppress(ApiProblem):  # The node has just failed, or runs release 0.10.
        if gpus := agents.list_node_gpus(node["name"]).json():
            print()
            head = ["GPU", "TYPE", "STATE", "BUSY", "MEMORY", "USED", "POWER", "PROCESSES", "TASKS", "NOTE"]
            output.print_table(head, map(_gpu_row, gpus))


def _gpu_row(gpu: GpuDocument) -> list[Any]:
    measurements: list[tuple[float | None, Callable[[Any], str]]] = [
        (gpu["utilization"], "{:.0%}".format),
        (gpu["memory_bytes"], output.size),
        (gpu["used_memory_bytes"], output.size),
        (gpu["power_watts"], "{:.0f} W".format),
        (gpu["processes"], str),
    ]
    cells = ("" if value is None else format_value(value) for value, format_value in measurements)
    return [gpu["index"], gpu["type"], gpu["state"], *cells, ", ".join(map(_gpu_task, gpu["tasks"])), gpu["reason"]]


def _gpu_task(task: GpuTaskDocument) -> str:
    name = "other" if task["index"] is None else f"{task['job']}.{task_label(task['index'])}"
    return f"{name} ({output.size(task['part_bytes'])})" if task["part_bytes"] else name


def _print_first_rows(head: list[str], rows: list[list[Any]], width: int) -> None:
    shown = rows if width == UNLIMITED else rows[:ROWS_MAX]
    print()
    print_compact(head, shown, width, (("NOTE", 18), *TASK_REDUCTIONS))
    if len(shown) < len(rows):
        print(f"... and {len(rows) - len(shown):,} more (--wide shows all tasks)")


def _containers_on(node: str, request: AskedDocument, task: TaskDocument) -> list[tuple[int, AskedDocument]]:
    """Return the index and the size of each container that a listed task stands for on a node."""
    shares = [share for share in task.get("layout", ()) if share["node"] == node]
    if request and "per_task" in (request.get("flexible") or {}):
        return [(share["index"], cast("AskedDocument", {**request, **share})) for share in shares]
    if shares and request and request.get("array"):
        return [(member_index(shares[0]["index"], rank), request) for rank in range(shares[0]["tasks"])]
    return [(task["index"], request)] if task["node"] == node else []


def print_tasks(agents: Agents, node: str, width: int | None) -> None:
    """Print the tasks on a node that the caller is allowed to see."""
    response = agents.list_jobs(state="running", tasks="live")
    if missing := response.missing:
        print(f"fofoca: No response from {missing}. Tasks submitted there may be missing.", file=sys.stderr)
    rows = []
    for job in response.json():
        for task in job["listed"]:
            if task["state"] == "running":
                for index, request in _containers_on(node, job["asked"], task):
                    rows.append(
                        [f"{job['id']}.{task_label(index)}", job["name"], job["owner"], *request_cells(request)]
                    )
    listed = {row[0] for row in rows}
    rows += [row for row in _unreachable_home_rows(agents, node) if row[0] not in listed]
    if rows:
        head = ["TASK", "NAME", "OWNER", *REQUEST_COLUMNS]
        if width is None:
            print()
            output.print_table(head, rows)
        else:
            _print_first_rows(head, rows, width)


def _unreachable_home_rows(agents: Agents, node: str) -> list[list[Any]]:
    """Return rows for tasks whose home node is unreachable. Only the executing node can report these tasks."""
    try:
        tasks = agents.list_node_tasks(node).json()
    except ApiProblem as problem:  # the node is unreachable
        print(f"fofoca: Tasks on {node} whose home node is unreachable are not listed: {problem}", file=sys.stderr)
        return []
    return [
        [
            f"{task['job']}.{task_label(task['index'])}",
            task["name"],
            task["owner"],
            output.cores(task["cpu_milli"]),
            output.size(task["memory_bytes"]),
            task["home_away"],
        ]
        for task in tasks
        if task["home_away"] and not task["ended"]
    ]


def print_overcommit(nodes: list[NodeDocument]) -> None:
    """Print the table for `fofoca node ls --overcommit`, with one row per resource for each node and for all live nodes
    combined.
    """
    head = [
        "NODE",
        "RESOURCE",
        "CAPACITY",
        "LIMIT",
        "COMMITTED",
        "USED",
        "PEAK",
        "CONFIDENCE",
        "WAITING",
    ]
    shows_headroom = sys.stdout.isatty()  # Scripts parse the columns of redirected output.
    if shows_headroom:
        head.append("HEADROOM")
    alive = [node for node in nodes if node["state"] == "alive"]
    totals = [_aggregate_nodes(alive)] if len(alive) > 1 else []
    rows = []
    for node in [*nodes, *totals]:
        for name in ("cpu", "memory"):
            format_amount = _rough_cores if name == "cpu" else _rough_size
            allocatable = node["allocatable"]
            ratio = node["permitted"][name]
            is_learned = name in (node.get("learns") or ())
            basis = "learned" if is_learned else f"x{ratio:.3g}"
            cpu_milli = round(allocatable["cpu_milli"] * ratio)
            memory_bytes = round(allocatable["memory_bytes"] * ratio)
            limit = format_amount({"cpu_milli": cpu_milli, "memory_bytes": memory_bytes})
            row = [node["name"], name, format_amount(allocatable), f"{limit} {basis}"]
            row += [format_amount(node["committed"]), format_amount(node["used"])]
            if peak := node.get("peak"):
                row += [format_amount(peak), f"{node.get('sure', 0):.0%}"]
            else:
                row += ["", ""]
            pressure = (node.get("pressure") or {}).get(name)
            row.append("-" if pressure is None else f"{pressure:.0%}")
            if shows_headroom:
                headroom = node.get("headroom")
                row.append(format_amount(_at_least_zero(headroom)) if headroom else "-")
            rows.append(row)
    output.print_table(head, rows)


def _aggregate_nodes(nodes: list[NodeDocument]) -> PartialNodeDocument:
    """Aggregate nodes into one record, with summed amounts, the lowest confidence and the highest pressure."""
    allocatable = _total([node["allocatable"] for node in nodes])
    permitted_cpu = sum(node["allocatable"]["cpu_milli"] * node["permitted"]["cpu"] for node in nodes)
    permitted_memory = sum(node["allocatable"]["memory_bytes"] * node["permitted"]["memory"] for node in nodes)
    peaks = [node.get("peak") for node in nodes]
    headrooms = [_at_least_zero(headroom) for node in nodes if (headroom := node.get("headroom"))]
    pressure: dict[str, float] = {}
    for node in nodes:
        for name, fraction in node.get("pressure", {}).items():
            pressure[name] = max(fraction, pressure.get(name, 0.0))
    return {
        "name": "(all)",
        "allocatable": allocatable,
        "committed": _total([node["committed"] for node in nodes]),
        "used": _total([node["used"] for node in nodes]),
        "headroom": _total(headrooms) if headrooms else None,
        "peak": _total([peak for peak in peaks if peak]) if all(peaks) else None,
        "permitted": {
            "cpu": permitted_cpu / (allocatable["cpu_milli"] or 1),
            "memory": permitted_memory / (allocatable["memory_bytes"] or 1),
        },
        "learns": [name for node in nodes for name in node.get("learns") or ()],
        "pressure": pressure,
        "sure": min(node.get("sure", 0) for node in nodes),
    }


def _at_least_zero(amounts: AmountsDocument) -> AmountsDocument:
    return {"cpu_milli": max(0, amounts["cpu_milli"]), "memory_bytes": max(0, amounts["memory_bytes"])}


def _total(parts: list[AmountsDocument]) -> AmountsDocument:
    return {
        "cpu_milli": sum(part["cpu_milli"] for part in parts),
        "memory_bytes": sum(part["memory_bytes"] for part in parts),
    }


def print_labels(nodes: list[NodeDocument]) -> None:
    """Print the table for `fofoca node ls --labels`. Nodes with the same label value share a row."""
    nodes_by_label: dict[tuple[str, str], list[str]] = {}
    for node in nodes:
        for label, value in (node.get("labels") or {}).items():
            nodes_by_label.setdefault((label, value), []).append(node["name"])
    rows = [(label, value, ",".join(names)) for (label, value), names in sorted(nodes_by_label.items())]
    output.print_table(["LABEL", "VALUE", "NODES"], rows)


print_members = output.Table[MemberDocument](
    NODE=lambda member: member["name"],
    ADDRESS=lambda member: f"{member['host']}:{member['port']}",
    STATE=lambda member: member["state"],
    FOR=lambda member: output.duration(member["since_s"]),
    INCARNATION=lambda member: member["incarnation"],
    BOOT=lambda member: member["boot_epoch"],
)


def _label_notes(labels: dict[str, str]) -> list[str]:
    return [
        f"{name}={value}" if value else name
        for name, value in operator_labels(labels).items()
        if name != FAILOVER_LABEL
    ]


def describe_drain_deadline(node: NodeDocument) -> str:
    deadline_unix_s = node.get("drain_deadline_unix_s")
    if deadline_unix_s is None:
        return "no deadline"
    remaining_s = deadline_unix_s - time.time()
    return f"deadline in {output.duration(remaining_s)}" if remaining_s > 0 else "deadline passed"


def _lost_host_row(node: NodeDocument) -> list[Any]:
    """Return the row for a failed host.

    Its amounts, work state and version are omitted, because they are those of its failover node.
    """
    failover_node = node["labels"][FAILOVER_LABEL]
    notes = [f"{failover_node} manages the records of its jobs"] if node.get("stand_in") else []
    notes += filter(None, [node.get("condition")])
    if node.get("leader"):
        notes.insert(0, f"queue leader (running on {failover_node})")
    notes += _label_notes(node["labels"])
    return [node["name"], node["state"], "-", "", "-", "-", "", "-", "-", ", ".join(notes)]


def _node_row(node: NodeDocument, omitted: Collection[str] = ()) -> list[Any]:
    """Return the columns that scripts expect. The notes have the GPUs and custom resources that are not `omitted`."""
    labels = node.get("labels") or {}
    if FAILOVER_LABEL in labels:
        return _lost_host_row(node)
    committed = node["committed"]
    allocatable = node["allocatable"]
    used = node["used"]
    notes = []
    if node.get("leader"):
        notes.append("queue leader")
    is_open = node.get("accepting", True) or node["state"] in ("failed", "left")
    condition = node.get("condition", "" if is_open or node.get("trouble") else "cordoned")  # Release 0.10 has none.
    power = node.get("power")
    notes += filter(None, [": ".join(filter(None, [condition, node.get("trouble")])), power and power["error"]])
    if condition == "draining" and node.get("drain_deadline_unix_s") is not None:
        notes.append(describe_drain_deadline(node))
    if node.get("closed_for"):
        notes.append(f"reason: {node['closed_for']}")
    notes += [f"{name} {counts}" for name, counts in _extra_counts(node).items() if name not in omitted]
    notes += [f"gpu use {load}" for load in (_gpu_load(node),) if load and GPU not in omitted]
    notes += [f"{count} {name} withdrawn" for name, count in node.get("withdrawn", {}).items() if "/" not in name]
    notes += [withdrawal["reason"] for withdrawal in node.get("withdrawals", ())]
    if node.get("suspect"):
        notes.append(f"suspect: {node['suspect']} (`fofoca events` has the error)")
    notes += [_format_reservation(reservation) for reservation in node.get("reservations") or ()]
    notes += [f"orphans of {home}: {count}" for home, count in (node.get("orphans") or {}).items()]
    if labels.get(RUNTIME) == PLAIN_PROCESSES:
        notes.append("no containers")
    notes += _label_notes(labels)
    if VERSION in labels:  # omit the commit hash, which --labels shows
        notes.append(labels[VERSION].partition(".g")[0])
    return [
        node["name"],
        node["state"],
        f"{output.cores(committed.get('cpu_milli', 0))}/{output.cores(allocatable.get('cpu_milli', 0))}",
        output.bar(output.fraction(committed, allocatable, "cpu_milli"), BAR_WIDTH),
        _rough_cores(used),
        f"{_rough_size(committed)}/{_rough_size(allocatable)}",
        output.bar(output.fraction(committed, allocatable, "memory_bytes"), BAR_WIDTH),
        _rough_size(used),
        node.get("containers", 0),
        ", ".join(notes),
    ]


def _format_reservation(window: NodeReservationDocument) -> str:
    begins = format_time(window["start_unix_s"])
    ends = format_time(window["end_unix_s"])
    if window["start_unix_s"] <= time.time():
        return f"reserved as {window['name']} until {ends}"
    return f"reserved as {window['name']} from {begins} to {ends}"


def _rough_cores(amounts: AmountsDocument) -> str:
    """Format measured CPU usage, rounded so that the digits do not change constantly."""
    milli = amounts.get("cpu_milli", 0)
    return output.cores(round(milli, -2) if milli > 1000 else milli)


def _rough_size(amounts: AmountsDocument) -> str:
    """Format memory in at most four characters."""
    text = output.size(amounts.get("memory_bytes", 0))
    unit = text[-1] if text[-1:].isalpha() else ""
    number = float(text.removesuffix(unit))
    decimals = 0 if number >= 10 else 1
    return f"{number:.{decimals}f}".removesuffix(".0") + unit


def _print_or_watch(watch: bool, print_table: Callable[[], None]) -> None:
    if not watch:
        print_table()
        return
    while True:
        if sys.stdout.isatty():
            sys.stdout.write(verbatim(CLEAR_SCREEN))
        print_table()
        sys.stdout.flush()
        time.sleep(WATCH_INTERVAL_S)
