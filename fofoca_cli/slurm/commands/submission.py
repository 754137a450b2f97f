"""Submit jobs for sbatch, srun and salloc, and report rejections in Slurm's wording."""

import os
import sys
from collections.abc import Iterable, Mapping
from typing import Any

from fofoca.documents import PartitionDocument, SubmittedDocument
from fofoca.warning_kinds import WarningText, as_advice
from fofoca_cli.slurm.options.option_warnings import NEED_NODE_SUPPORT, node_warnings
from fofoca_cli.slurm.options.request import check_in_order
from fofoca_cli.slurm.options.submission_messages import (
    NEVER_MET,
    WOULD_WAIT,
    expected_start,
    lasting_cause,
    print_response_warnings,
    rejection_for,
    unschedulable_rejection,
)
from fofoca_cli.slurm.site_settings import DEFAULT_MPI_OPTION, DEFAULT_PARTITION, Site
from fofoca_cli.slurm.syntax import parse_memory
from node.base.errors import ApiProblem

PRINTED_WARNINGS = (
    "nobody-told", "qos-ignored", "beyond-limit", "whole-budget", "operators-only",
    "partition-ignored", "beyond-memory", "lab-script", "changed-by-rule", "rule-notice",
)  # fmt: skip


def submit_line() -> str:
    """Return this process's command line."""
    return " ".join((os.path.basename(sys.argv[0]), *sys.argv[1:]))


def print_warnings(program: str, warnings: Iterable[WarningText], options: Mapping[str, str]) -> None:
    """Print each warning about ignored options once, unless the options include --quiet."""
    if "quiet" not in options:
        for warning in dict.fromkeys(warnings):
            print(f"{program}: {warning}", file=sys.stderr)


def supported_by_nodes(site: Site, options: Mapping[str, str]) -> dict[str, str]:
    """Warn about options that the nodes are not configured for. Return the options without a pointless --switches."""
    if options.keys().isdisjoint(NEED_NODE_SUPPORT):
        return dict(options)
    warnings = dict(node_warnings(options, site.list_nodes()))
    print_warnings(os.path.basename(sys.argv[0]), map(as_advice, warnings.values()), options)
    return {name: value for name, value in options.items() if name != "switches" or name not in warnings}


def _partition_of(site: Site, options: Mapping[str, str]) -> PartitionDocument | None:
    name = options.get("partition", "").partition(",")[0]
    # It stands for no choice.
    if name == DEFAULT_PARTITION:
        name = ""
    for partition in site.partitions:
        if partition["name"] == name or (not name and partition.get("default")):
            return partition
    return None


def with_default_requeue(site: Site, options: Mapping[str, str]) -> dict[str, str]:
    """Return the options with --no-requeue, if that is the default of the job's partition."""
    check_in_order(options)
    partition = None if "requeue" in options else _partition_of(site, options)
    if partition is None or partition.get("requeue", True):
        return dict(options)
    return {**options, "requeue": "no"}


def with_default_propagate(site: Site, options: Mapping[str, str]) -> dict[str, str]:
    """Return the options with the default --propagate of the job's partition, if it has one."""
    partition = None if "propagate" in options else _partition_of(site, options)
    if partition is None or not partition.get("propagate"):
        return dict(options)
    return {**options, "propagate": partition["propagate"]}


def with_default_memory(site: Site, options: Mapping[str, str]) -> dict[str, str]:
    """Return the options with the default memory of the job's partition, if they request none.

    As in Slurm, `--mem=0` selects the partition's maximum if it has one.
    """
    check_in_order(options)
    wants_all = "mem" in options and not parse_memory(options["mem"])
    if not (wants_all or options.keys().isdisjoint(("mem", "mem-per-cpu", "mem-per-gpu"))):
        return dict(options)
    if partition := _partition_of(site, options):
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


def with_site_defaults(site: Site, options: Mapping[str, str], *, sets_memory: bool = True) -> dict[str, str]:
    """Return the options of sbatch, srun or salloc with everything that the cluster's settings add."""
    check_in_order(options)
    options = with_default_propagate(site, supported_by_nodes(site, options))
    if "," in options.get("partition", ""):
        known = {"", DEFAULT_PARTITION, *(partition["name"] for partition in site.partitions)}
        if unknown := [name for name in options["partition"].split(",") if name not in known]:
            options["partition"] = unknown[0]  # Slurm rejects the job, but the agent would skip this name in a list.
    partition = None if "image" in options else _partition_of(site, options)  # An image has no PMI server.
    if partition and partition.get("mpi"):
        options[DEFAULT_MPI_OPTION] = partition["mpi"]
    return with_default_memory(site, options) if sets_memory else options


def submit(site: Site, body: Mapping[str, Any], failed: str) -> int:
    """Submit a job and return its ID.

    Raises SubmissionRejected if the job is rejected or no node could ever run it. `failed` is the prefix of Slurm's
    message.
    """
    try:
        for can_retry in (True, False):
            try:
                return _id_of(site.submit_job(body, strict=1))
            except ApiProblem as problem:
                if problem.type != WOULD_WAIT:
                    raise
                warnings = problem.document["warnings"]
                codes = problem.document["warning_codes"]
                nodes = site.list_nodes()
                subjects = problem.document.get("warning_subjects", ())
                rejection = unschedulable_rejection(warnings, nodes, failed, codes, body, subjects)
            if rejection is None:
                break
            if not can_retry:  # retry once: a node may have returned between the two requests
                if rejection.sentence == NEVER_MET:
                    raise rejection
                forecast = site.submit_job(body, test_only=1)
                raise rejection.with_detail(lasting_cause(body, nodes, forecast))
        return _id_of(site.submit_job(body))
    except ApiProblem as problem:
        raise rejection_for(problem, failed) from None


def dry_run(site: Site, body: Mapping[str, Any]) -> str:
    """Return the `--test-only` message. Raises SubmissionRejected if the job is rejected or would never start."""
    try:
        return expected_start(body, site.submit_job(body, test_only=1))
    except ApiProblem as problem:
        raise rejection_for(problem, "allocation failure") from None


def _id_of(response: SubmittedDocument) -> int:
    """Return the job's ID, and print warnings about ignored settings and exceeded quotas."""
    print_response_warnings(os.path.basename(sys.argv[0]), response, PRINTED_WARNINGS)
    return int(response["id"])
