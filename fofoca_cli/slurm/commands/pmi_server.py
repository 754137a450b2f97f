"""Prepare the PMI servers of a step, which each node's launcher starts. native/pmi/pmi.c describes them."""

import os
import subprocess
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
lazy from concurrent.futures import ThreadPoolExecutor

from fofoca_cli.slurm.commands.job_containers import JobContainers
from fofoca_cli.slurm.commands.step_claim import read_events, session_lines
from fofoca_cli.slurm.commands.step_parts import CONCURRENT_SESSIONS_MAX
from fofoca_cli.slurm.options.steps import PROGRAM
from node.base.errors import NodeError
from node.base.notation.task_ranges import format_ranges
from scheduler.model.ranges import union_ranges

SERVER = ("/usr/bin/env", "-i", os.path.join(os.path.dirname(PROGRAM), "fofoca-pmi"))
"""The environment is empty, so that a user's modules cannot replace the server's libraries."""
USAGE_ERROR = 2
DESCRIPTION_VARIABLE = "FOFOCA_PMI_STEP"
"""Passes the servers' input to the srun of each component of a heterogeneous step."""


def prepare_servers(containers: JobContainers, node_ranks: Mapping[int, Sequence[int]], stack: ExitStack) -> str:
    """Return the servers' input, or "" if a node cannot run one. The relay between them runs until `stack` closes.

    `node_ranks` has the ranks by index into the job's nodes.
    """
    relay_node = containers.local_index or 0
    with ThreadPoolExecutor(CONCURRENT_SESSIONS_MAX) as threads:
        codes = threads.map(lambda node: containers.exit_code(node, SERVER), {relay_node, *node_ranks})
    if set(codes) != {USAGE_ERROR}:
        return ""
    key, port = _start_relay(containers, stack) if len(node_ranks) > 1 else ("-", "-")
    words = [key, containers.node_names[relay_node], port]
    for node, ranks in node_ranks.items():
        words += [containers.node_names[node], format_ranges(union_ranges((rank, rank) for rank in ranks))]
    return " ".join(words)


def _start_relay(containers: JobContainers, stack: ExitStack) -> list[str]:
    """Start the relay inside the job, where all nodes can reach it, and return its key and port."""
    command = (*SERVER, "--relay")
    lines: Iterator[bytes]
    if containers.local_index is None:
        lines = session_lines(stack.enter_context(closing(containers.session(0, command))))
    else:
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True)
        stack.callback(process.kill)
        assert process.stdout is not None
        lines = iter(process.stdout)
    address = next(lines, b"").decode().split()
    if not address:
        raise NodeError("Cannot start the relay between the step's PMI servers. Check that the job is still running.")
    # The agent stops a session whose client is idle.
    threading.Thread(target=read_events, args=(lines, lambda _: None), daemon=True).start()
    return address
