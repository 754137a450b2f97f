"""`fofoca sim run TRACE --policy fofoca`: replay a trace with the agents' queue and a cluster's nodes and settings."""

import sys
from collections.abc import Mapping, Sequence
from typing import Any

lazy from msgspec.structs import replace

from fofoca_cli.support.exit_codes import CommandError
from node.base.errors import InvalidValue
from scheduler.text_encoding import BadText, parse_json
lazy from node.api.schema.setting_fields import setting
lazy from node.config import host_settings
lazy from node.volumes import quota_setting
lazy from scheduler.model.errors import InvalidSpec
lazy from scheduler.model.setting_checks import check_setting
lazy from scheduler.model.settings import (
    DEFAULT_QOS,
    KINDS,
    AnySetting,
    Partition,
    Policy,
    Preemption,
    PreemptMode,
    Reservation,
)
lazy from sim.planning.cluster import NodeType
lazy from sim.planning.node_fit import oversized_jobs
lazy from sim.planning.scenario import Scenario, partition_members
lazy from sim.replay.agents_queue import AgentsQueue
lazy from sim.replay.engines import PLANNER
lazy from sim.replay.job_resolver import NOT_REQUEUED, TOO_LARGE, UNEQUAL_SHARES
lazy from sim.replay.jobs import AGENTS
lazy from sim.replay.workload import peak_processors
lazy from sim.results.validation import Validation, compare_waits, validate
lazy from sim.text_files import Findings, read_text
lazy from sim.traces.batch import MEMORY_IGNORED
lazy from sim.traces.batch_trace import BatchTrace

EXPECTED = "The file must contain a JSON list, as printed by `fofoca settings show --json`."
NO_MEMORY_DATA = "the trace has no memory data, so node memory is ignored"
Settings = Sequence[tuple[str, "AnySetting"]]


def read_settings(path: str | None) -> Settings:
    """Read a file with the output of `fofoca settings show --json`. Raises CommandError if the file is invalid."""
    if path is None:
        return ()
    try:
        return to_settings(parse_json(read_text(path)), path)
    except BadText as error:
        raise CommandError(f"{path}: The file {str(error).removesuffix('.')}. {EXPECTED}") from None
    except ValueError:
        raise CommandError(f"{path}: {EXPECTED}") from None


def to_settings(entries: object, path: str) -> Settings:
    """Convert entries in the format of `GET /v1/settings` to the scheduler's setting objects."""
    if not isinstance(entries, list):
        raise CommandError(f"{path}: {EXPECTED}")
    settings: list[tuple[str, AnySetting]] = []
    for number, entry in enumerate(entries, 1):
        fields: dict[str, Any] = dict(entry) if isinstance(entry, dict) else {}
        kind = str(fields.pop("kind", ""))
        name = str(fields.pop("name", ""))
        if kind == quota_setting.KIND or kind in host_settings.KINDS:  # Traces have no volumes and no sites.
            continue
        if kind not in KINDS:
            raise CommandError(f"{path}: entry {number}: kind: {kind!r} is not valid. Use one of {', '.join(KINDS)}.")
        if not name:
            raise CommandError(f"{path}: entry {number}: The {kind} setting has no name. Add a `name` field.")
        try:
            value = setting(kind, fields)
            assert not isinstance(value, quota_setting.VolumeQuota | host_settings.HostSetting)
            check_setting(f"{kind}/{name}", value)
        except (InvalidValue, InvalidSpec) as error:
            raise CommandError(f"{path}: {kind}/{name}: {error}") from None
        settings.append((f"{kind}/{name}", value))
    return settings


def print_validation(validation: Validation) -> None:
    for line in validation.lines():
        print(line, file=sys.stderr)


def validate_recorded_cluster(scenario: Scenario) -> Validation:
    """Print and return the validation for a command that varies the cluster's size.

    Without a cluster, the pool has the peak number of processors in use. It cannot reproduce the waits for GPUs.
    """
    work = scenario.source.workload
    if scenario.cluster is None and work.recorded_waits_s and any(job.gpus for job in work.details):
        print("validation: unknown. To validate a replay of GPU jobs, add the cluster that ran them.", file=sys.stderr)
        return compare_waits(work, ())
    if not work.recorded_waits_s:
        return compare_waits(work, ())
    if scenario.cluster is None or scenario.processors < max(work.needs):
        scenario = scenario.with_size(max(peak_processors(work.recorded_runs()), *work.needs))
    validation = validate(scenario.replay())
    print_validation(validation)
    return validation


def record_rejected_jobs(queue: AgentsQueue, source: BatchTrace, findings: Findings) -> None:
    record_dropped_jobs(queue.refusals(source.workload), findings)


def record_dropped_jobs(counts: Mapping[str, int], findings: Findings) -> None:
    """Record the number of jobs that do not run for each reason."""
    for reason, count in counts.items():
        if reason in (TOO_LARGE, UNEQUAL_SHARES, NOT_REQUEUED):
            findings.leave_out(reason, count)
        else:
            findings.leave_out(f"rejected by the settings: {reason}", count)


def note_ignored_requests(scenario: Scenario, nodes_option: str, findings: Findings) -> None:
    """Record which requests a pool of processors ignores. `nodes_option` is the option that describes nodes."""
    source = scenario.source
    recorded = {"memory": source.knows_memory, "GPUs": any(job.gpus for job in source.workload.details)}
    ignored = " and ".join(name for name, is_recorded in recorded.items() if is_recorded)
    if ignored and (scenario.cluster is None or scenario.engine is PLANNER):
        findings.assume(
            f"--policy {scenario.policy} counts only processors here and ignores the jobs' {ignored}, so the cluster "
            f"may be too small; use --policy {AGENTS} with {nodes_option} to include all resources"
        )


def note_unused_nodes(scenario: Scenario, findings: Findings) -> None:
    """Record the nodes that belong to no partition, such as a node type that was added only to the cluster file."""
    if scenario.cluster is None:
        return
    members = partition_members(scenario)
    if not members:
        return
    used = {name for names in members.values() for name in names}
    if unused := [host.name for host in scenario.hosts if host.name not in used]:
        findings.assume(
            f"no partition contains {len(unused)} of the nodes, so the partitions' jobs cannot run on them; to use "
            "these nodes, add their names to a partition's constraints in the settings",
            ", ".join(unused[:3]),
        )


def note_split_jobs(source: BatchTrace, types: Sequence[NodeType]) -> None:
    """Record how many jobs without a node count fit on no single node."""
    work = source.workload
    if split := sum(not work.details[job].nodes for job in oversized_jobs(source, types) if work.details):
        source.bad.assume(
            f"{split} jobs fit on no single node and have no node count, so they are split over several nodes; if "
            "they cannot be split, use larger nodes (node counts come from NNodes in sacct, from the parallel "
            'environment in Grid Engine, and from nodes = {column = "NAME"} in a mapping)'
        )


def _refers_to_nodes(value: AnySetting) -> bool:
    return isinstance(value, Reservation) or (isinstance(value, Partition) and bool(value.constraints))


def without_nodes(settings: Settings, findings: Findings) -> Settings:
    """Adapt settings to hypothetical nodes: every partition contains all nodes, and reservations are removed."""
    if node_settings := [name for name, value in settings if _refers_to_nodes(value)]:
        findings.assume(
            "settings that name nodes do not apply, so partitions contain all nodes and reservations are ignored",
            node_settings[0],
        )
    remaining = ((name, value) for name, value in settings if not isinstance(value, Reservation))
    return [
        (name, replace(value, constraints=()) if isinstance(value, Partition) else value) for name, value in remaining
    ]


def applicable_settings(source: BatchTrace, settings: Settings, findings: Findings, *, on_nodes: bool) -> Settings:
    """Return the settings that apply to a trace, and record assumptions in `findings`.

    Raises CommandError if a setting refers to nodes and `on_nodes` is false.
    """
    for _, value in settings:
        if isinstance(value, Preemption) and value.mode is PreemptMode.FREEZE and not value.freeze_timed:
            findings.assume(
                "no job is preempted, because all jobs in a trace have a time limit and freeze_timed is off"
            )
    if not on_nodes and (node_settings := [name for name, value in settings if _refers_to_nodes(value)]):
        raise CommandError(f"--settings: {node_settings[0]} refers to nodes. Add --cluster CLUSTER.toml.")
    if not source.begin_unix_s and any(isinstance(value, Reservation) for _, value in settings):
        findings.assume("reservations are ignored, because the trace has no absolute start time")
        settings = [(name, value) for name, value in settings if not isinstance(value, Reservation)]
    if settings and not source.workload.details:
        findings.assume("the trace has no user names, so users are named u1, u2, ... by their numbers")
    if on_nodes and not source.knows_memory and MEMORY_IGNORED not in source.bad.assumed:
        findings.assume(NO_MEMORY_DATA)
    undefined = undefined_names(source, settings)
    if undefined:
        findings.assume(
            "jobs run as if they had not requested an account, QOS or licence that the settings lack",
            ", ".join(undefined[:3]),
        )
    return settings


def undefined_names(source: BatchTrace, settings: Settings) -> list[str]:
    """Return the accounts, QOS and licences of jobs that the settings lack, although they have others of that kind."""
    defined = {name.lower() for name, _ in settings}
    kinds = {name.partition("/")[0] for name in defined}
    if any(isinstance(value, Policy) and value.require_association for _, value in settings):
        kinds.discard("account")  # These jobs are rejected.
    used: set[tuple[str, str]] = set()
    for job in set(source.workload.details):
        used.update([("account", job.account), ("qos", job.qos), *(("licence", name) for name, _ in job.licences)])
    names = {f"{kind}/{name.lower()}" for kind, name in used if name and kind in kinds}
    return sorted(names - defined - {f"qos/{DEFAULT_QOS}"})
