"""Submit jobs for sbatch, srun and salloc, and report rejections in Slurm's wording."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, cast

from fofoca.documents import NodeDocument, PartitionDocument, SubmittedDocument
from fofoca.routes import DocumentApi
from node.base.errors import ApiProblem
from node.base.notation.host_lists import expand_hosts
from node.slurm.jobs import DEFAULT_PARTITION
from node.slurm.options.option_warnings import NEED_NODE_SUPPORT, node_warnings
from node.slurm.options.request import check_in_order, node_constraints
from node.slurm.options.sizes import TASK_LAYOUT, describe_node_need, larger_node_counts, nodes_for
from node.slurm.options.submission_messages import (
    IMPOSSIBLE,
    NEVER_MET,
    WOULD_WAIT,
    NoExpectedStart,
    NoSuitableNodes,
    SubmissionRejected,
    expected_start,
    lasting_cause,
    node_shortages,
    rejection_for,
    unschedulable_rejection,
)
from node.slurm.site_settings import COMPATIBLE_OPTION, Site
from node.slurm.syntax import parse_memory

BEYOND_LIMIT = "warning: {}. The job will stay pending until you reduce the request or an operator raises the limit."
PRINTED_WARNINGS = (
    "nobody-told", "image-ignored", "qos-ignored", "beyond-limit", "whole-budget", "operators-only",
    "private-directory", "partition-ignored", "beyond-memory",
)  # fmt: skip

SendRequest = Callable[[str, str, Any], Any]
"""Sends a request with a method, a path and a body. Returns the JSON response or raises ApiProblem."""


def submit_line() -> str:
    """Return this process's command line."""
    return " ".join((os.path.basename(sys.argv[0]), *sys.argv[1:]))


def print_warnings(program: str, warnings: Iterable[str], options: Mapping[str, str]) -> None:
    """Print each warning about ignored options once, unless the options include --quiet."""
    if "quiet" not in options:
        for warning in dict.fromkeys(warnings):
            print(f"{program}: {warning}", file=sys.stderr)


class _FunctionApi(DocumentApi):
    """Sends each request with a function."""

    def __init__(self, send_request: SendRequest) -> None:
        self._send_request = send_request

    def request(self, method: str, path: str, body: Any = None) -> object:
        return self._send_request(method, path, body)


def supported_by_nodes(send_request: SendRequest, options: Mapping[str, str]) -> dict[str, str]:
    """Warn about options that the nodes are not configured for. Return the options without a pointless --switches."""
    if options.keys().isdisjoint(NEED_NODE_SUPPORT):
        return dict(options)
    warnings = dict(node_warnings(options, _FunctionApi(send_request).list_nodes()))
    print_warnings(os.path.basename(sys.argv[0]), warnings.values(), options)
    return {name: value for name, value in options.items() if name != "switches" or name not in warnings}


def _partition_of(send_request: SendRequest, options: Mapping[str, str]) -> PartitionDocument | None:
    settings = _FunctionApi(send_request).list_settings_of_kind("partition")
    name = options.get("partition", "").partition(",")[0]
    # It stands for no choice.
    if name == DEFAULT_PARTITION:
        name = ""
    for partition in cast("list[PartitionDocument]", settings):
        if partition["name"] == name or (not name and partition.get("default")):
            return partition
    return None


def with_default_requeue(send_request: SendRequest, options: Mapping[str, str]) -> dict[str, str]:
    """Return the options with --no-requeue, if that is the default of the job's partition."""
    check_in_order(options)
    partition = None if "requeue" in options else _partition_of(send_request, options)
    if partition is None or partition.get("requeue", True):
        return dict(options)
    return {**options, "requeue": "no"}


def with_default_propagate(send_request: SendRequest, options: Mapping[str, str]) -> dict[str, str]:
    """Return the options with the default --propagate of the job's partition, if it has one."""
    partition = None if "propagate" in options else _partition_of(send_request, options)
    if partition is None or not partition.get("propagate"):
        return dict(options)
    return {**options, "propagate": partition["propagate"]}


def with_default_memory(send_request: SendRequest, options: Mapping[str, str]) -> dict[str, str]:
    """Return the options with the default memory of the job's partition, if they request none.

    As in Slurm, `--mem=0` selects the partition's maximum if it has one.
    """
    check_in_order(options)
    wants_all = "mem" in options and not parse_memory(options["mem"])
    if not (wants_all or options.keys().isdisjoint(("mem", "mem-per-cpu", "mem-per-gpu"))):
        return dict(options)
    if partition := _partition_of(send_request, options):
        if wants_all:
            per_cpu = partition.get("memory_per_cpu_bytes_max")
        else:
            per_cpu = partition.get("memory_per_cpu_bytes")
        if wants_all:
            per_node = partition.get("memory_per_node_bytes_max")
        else:
            per_node = partition.get("memory_per_node_bytes")
        for option, size in (("mem-per-cpu", per_cpu), ("mem", per_node)):
            if size:
                return {key: text for key, text in options.items() if key != "mem"} | {option: f"{max(1, size >> 20)}M"}
    return dict(options)


def on_enough_nodes(
    send_request: SendRequest, options: Mapping[str, str], send: Callable[[Mapping[str, str], bool], int]
) -> int:
    """Submit a job, retrying with more nodes if it does not fit on its minimum node count.

    The second argument of `send` is `may_wait_for_nodes` of `submit`. Raises SubmissionRejected.
    """
    options = with_default_memory(send_request, supported_by_nodes(send_request, options))
    options = with_default_propagate(send_request, options)
    if Site(send_request).slurm_compatible:
        options[COMPATIBLE_OPTION] = ""
    try:
        return send(options, False)
    except SubmissionRejected as rejected:
        cluster_nodes = _FunctionApi(send_request).list_nodes()
        can_wait = isinstance(rejected, NoSuitableNodes)
        if can_wait or rejected.sentence == IMPOSSIBLE or isinstance(rejected, NoExpectedStart):
            # The job's partition or constraints may exclude the largest nodes.
            for count in larger_node_counts(options, cluster_nodes):
                with suppress(SubmissionRejected):  # the last attempt below reports the cause
                    return send({**options, "nodes": str(count)}, False)
            for layout in _fitting_layouts(send_request, options, cluster_nodes):
                with suppress(SubmissionRejected):
                    return send({**options, **layout}, True)
        nodes = nodes_for(options, cluster_nodes)
        if not nodes and can_wait:
            return send(options, True)
        if not nodes:
            raise
    try:
        return send({**options, "nodes": str(nodes)}, True)
    except SubmissionRejected as refused:
        if nodes <= len(cluster_nodes) or "ntasks" not in options:
            raise
        detail = f"{describe_node_need(options, nodes)}, but the cluster has {len(cluster_nodes)}"
        raise refused.with_detail(detail) from None


def _fitting_layouts(
    send_request: SendRequest, options: Mapping[str, str], nodes: Sequence[NodeDocument]
) -> Iterator[dict[str, str]]:
    """Yield the further options that fit the job's tasks on the nodes of each of its partitions."""
    from node.slurm.options.node_layout import fitting_layout  # imported lazily: most submissions fit at once
    from node.slurm.output.nodes import meets_all

    if options.get("nodelist"):
        listed = set(expand_hosts(options["nodelist"]))
        nodes = [node for node in nodes if node["name"] in listed]
    for name in options.get("partition", "").split(","):
        partition = _partition_of(send_request, {"partition": name})
        constraints = [*node_constraints(options), *(partition["constraints"] if partition else ())]
        layout = fitting_layout(options, [node for node in nodes if meets_all(node, constraints)])
        if TASK_LAYOUT in layout and _FunctionApi(send_request).get_cluster_version()["active"] < 7:
            continue  # Earlier releases would start the same number of tasks on each node.
        if layout:
            yield layout


def submit(send_request: SendRequest, body: Mapping[str, Any], failed: str, may_wait_for_nodes: bool = True) -> int:
    """Submit a job and return its ID.

    Raises SubmissionRejected if the job is rejected or no node could ever run it. `failed` is the prefix of Slurm's
    message. Without `may_wait_for_nodes`, raises NoSuitableNodes if only unavailable nodes might run the job.
    """
    try:
        for can_retry in (True, False):
            try:
                return _id_of(_FunctionApi(send_request).submit_job(body, strict=1))
            except ApiProblem as problem:
                if problem.type != WOULD_WAIT:
                    raise
                warnings = problem.document["warnings"]
                codes = problem.document["warning_codes"]
                nodes = _FunctionApi(send_request).list_nodes()
                subjects = problem.document.get("warning_subjects", ())
                rejection = unschedulable_rejection(warnings, nodes, failed, codes, body, subjects)
            if rejection is None and not may_wait_for_nodes and (causes := node_shortages(warnings, codes)):
                raise NoSuitableNodes(IMPOSSIBLE, failed, causes[0])
            if rejection is None:
                break
            if not can_retry:  # retry once: a node may have returned between the two requests
                if rejection.sentence == NEVER_MET:
                    raise rejection
                forecast = _FunctionApi(send_request).submit_job(body, test_only=1)
                raise rejection.with_detail(lasting_cause(body, nodes, forecast))
        return _id_of(_FunctionApi(send_request).submit_job(body))
    except ApiProblem as problem:
        raise rejection_for(problem, failed) from None


def dry_run(send_request: SendRequest, body: Mapping[str, Any]) -> str:
    """Return the `--test-only` message. Raises SubmissionRejected if the job is rejected or would never start."""
    try:
        return expected_start(body, _FunctionApi(send_request).submit_job(body, test_only=1))
    except ApiProblem as problem:
        raise rejection_for(problem, "allocation failure") from None


def _id_of(response: SubmittedDocument) -> int:
    """Return the job's ID, and print warnings about ignored settings and exceeded quotas."""
    for warning, code in zip(response.get("warnings", ()), response.get("warning_codes", ()), strict=False):
        if code in PRINTED_WARNINGS:
            text = BEYOND_LIMIT.format(warning) if code == "beyond-limit" else warning
            print(f"{os.path.basename(sys.argv[0])}: {text}", file=sys.stderr)
    return int(response["id"])
