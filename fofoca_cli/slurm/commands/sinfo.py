"""sinfo: list partitions and nodes."""

import os
import sys
import time
from collections.abc import Iterable, Sequence

from fofoca.documents import NodeDocument, SettingDocument
from fofoca_cli.base.terminal.streams import verbatim
from fofoca_cli.slurm.agent_client import AgentClient
from fofoca_cli.slurm.commands.heading import print_date, print_options
from fofoca_cli.slurm.commands.own_cluster import require_own_cluster
from fofoca_cli.slurm.options.option_parser import OptionError, ParsedOptions, table_of
from fofoca_cli.slurm.output.columns import Field, by_letters, by_names, sort_items, table
from fofoca_cli.slurm.output.job_columns import format_timestamp
from fofoca_cli.slurm.output.nodes import (
    AGGREGATE_COLUMNS,
    BY_LETTER,
    BY_NAME,
    STATES,
    NodeGroup,
    Partition,
    in_state,
    partitions,
    sinfo_rank,
    state_of,
    with_reservations,
)
from fofoca_cli.support.repeated_commands import require_own_process
from node.base.notation.host_lists import compress_hosts, expand_hosts
from scheduler.model.formatting import format_elapsed
lazy from fofoca_cli.slurm.output.documents import document
lazy from fofoca_cli.slurm.output.node_documents import node_document, sinfo_document

DEFAULT = "%#P %.5a %.10l %.6D %.6t %N"
SUMMARY = "%#P %.5a %.10l %.16F %N"
BY_NODE = "%#N %.6D %.#P %6t"
BY_NODE_LONG = "%#N %.6D %.#P %.11T %.4c %.8z %.6m %.8d %.6w %.8f %20E"
LONG = "%#P %.5a %.10l %.10s %.4r %.8h %.10g %.6D %.11T %.11i %N"
REASONS = "%20E %9u %19H %N"
NODE_SELECTORS = ("list-reasons", "Node", "states", "nodes", "dead", "responding")
"""Options that select nodes. With any of them, partitions without matching nodes are omitted."""
OPTIONS = table_of(
    values="format/o Format/O clusters/M iterate/i nodes/n partition/p sort/S states/t",
    flags="all/a dead/d exact/e noheader/h hide long/l Node/N responding/r list-reasons/R summarize/s reservation/T "
    "verbose/v future/F federation local noconvert help usage",
    optional="json yaml",
)


def main(arguments: Sequence[str]) -> int:
    """Print each partition's nodes grouped by state, or one row per node."""
    parsed = OPTIONS.parse(arguments, anywhere=True)
    require_own_cluster(parsed.values)
    if "iterate" in parsed:
        require_own_process()
    if parsed.words:
        raise OptionError(f"error: Unrecognized option: {parsed.words[0]}")
    print_options(parsed, OPTIONS)
    while True:
        _show(parsed)
        if not parsed.get("iterate").isdecimal():
            return 0
        sys.stdout.flush()
        time.sleep(max(1, int(parsed.get("iterate"))))


def _show(parsed: ParsedOptions) -> None:
    agent = AgentClient()
    if "reservation" in parsed:
        _show_reservations(agent.list_settings(), header="noheader" not in parsed)
        return
    settings = agent.list_settings()
    nodes = [node for node in with_reservations(agent.list_nodes(), settings) if _passes_filters(parsed, node)]
    shown_partitions = partitions(nodes, settings)
    if "partition" in parsed:
        shown_partitions = [partition for partition in shown_partitions if partition.name in parsed.each("partition")]
    if "json" in parsed or "yaml" in parsed:
        rows = [sinfo_document(partition, node) for partition in shown_partitions for node in partition.nodes]
        print(document(sinfo=rows, nodes=[node_document(node, shown_partitions) for node in nodes]))
        return
    print_date(parsed)
    fields = _fields(parsed, _widths(shown_partitions))
    groups = _groups(parsed, fields, shown_partitions)
    if order := parsed.get("sort") or os.environ.get("SINFO_SORT", ""):
        groups = sort_items(groups, order, BY_LETTER, {})
    for text in table(fields, groups, header="noheader" not in parsed):
        print(verbatim(text))  # values are escaped, and the caller's format may contain control characters


def _show_reservations(settings: Iterable[SettingDocument], *, header: bool) -> None:
    """Print the reservations with their nodes and times (`-T`)."""
    row_format = "{:<12}  {:>8}  {:>19}  {:>19}  {:>11}  {}"
    reservations = [reservation for reservation in settings if reservation["kind"] == "reservation"]
    if not reservations:
        print("No reservations in the system")
        return
    if header:
        print(row_format.format("RESV_NAME", "STATE", "START_TIME", "END_TIME", "DURATION", "NODELIST"))
    for reservation in reservations:
        start_s = reservation["start_unix_s"]
        end_s = reservation["end_unix_s"]
        state = "ACTIVE" if start_s <= time.time() < end_s else "INACTIVE"
        span = (format_timestamp(start_s), format_timestamp(end_s), format_elapsed(end_s - start_s))
        print(row_format.format(reservation["name"], state, *span, compress_hosts(reservation["nodes"])))


def _passes_filters(parsed: ParsedOptions, node: NodeDocument) -> bool:
    wanted = parsed.each("states")
    state = state_of(node)
    alive = node["state"] in ("alive", "suspect")
    try:
        in_states = not wanted or any(in_state(node, word) for word in wanted)
    except ValueError as error:
        message = f'error: Bad state string: "{error}"\nerror: valid states: {",".join(STATES)}'
        raise OptionError(message) from None
    return (
        ("nodes" not in parsed or node["name"] in expand_hosts(parsed.get("nodes")))
        and in_states
        and ("responding" not in parsed or alive)
        and ("dead" not in parsed or not alive)
        and ("list-reasons" not in parsed or state in ("down", "draining", "drained") or bool(node.get("withdrawn")))
    )


def _groups(
    parsed: ParsedOptions, fields: Sequence[Field[NodeGroup]], shown: Iterable[Partition]
) -> Iterable[NodeGroup]:
    """Yield the rows. Nodes that agree in all displayed columns share a row, even across partitions."""
    lines: dict[tuple[str, ...], NodeGroup] = {}
    grouping_columns = [field.column for field in fields if field.column.header not in AGGREGATE_COLUMNS]
    for partition in shown:
        if not partition.nodes and not any(option in parsed for option in NODE_SELECTORS):
            yield NodeGroup(partition, ())
        for node in sorted(partition.nodes, key=lambda node: 0 if "Node" in parsed else sinfo_rank(node)):
            single_node = NodeGroup(partition, (node,))
            key = tuple(column.value(single_node) for column in grouping_columns)
            if "Node" in parsed:
                key += (node["name"],)
            group = lines.setdefault(key, NodeGroup(partition, ()))
            if all(other["name"] != node["name"] for other in group.nodes):
                lines[key] = NodeGroup(group.partition, (*group.nodes, node))
    yield from lines.values()


def _widths(shown: Iterable[Partition]) -> tuple[int, int]:
    """Return the widths of the node and partition columns: the longest name, but at least 9."""
    node_widths = [len(node["name"]) for partition in shown for node in partition.nodes]
    # The default partition's name is followed by an asterisk.
    partition_widths = [len(partition.name) + (1 if partition.default else 0) for partition in shown]
    return max([9, *node_widths]), max([9, *partition_widths])


def _fields(parsed: ParsedOptions, widths: tuple[int, int]) -> Sequence[Field[NodeGroup]]:
    if "Format" in parsed:
        return by_names(parsed.get("Format"), BY_NAME)
    if "format" in parsed or "SINFO_FORMAT" in os.environ:
        return by_letters(parsed.get("format") or os.environ["SINFO_FORMAT"], BY_LETTER)
    long = "long" in parsed
    if "list-reasons" in parsed:
        default_format = REASONS
    elif "Node" in parsed:
        default_format = BY_NODE_LONG if long else BY_NODE
    elif "summarize" in parsed:
        default_format = SUMMARY
    else:
        default_format = LONG if long else DEFAULT
    node_width, partition_width = widths
    return by_letters(default_format.replace("#N", f"{node_width}N").replace("#P", f"{partition_width}P"), BY_LETTER)
