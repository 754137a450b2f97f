"""Describe the cluster's settings and fixed behaviour as the parameters of `scontrol show config`."""

import socket
from collections.abc import Sequence

from fofoca.documents import NodeDocument, PolicyDocument, PreemptionDocument, SettingDocument
from fofoca_cli.slurm.cluster_name import cluster_name
from fofoca_cli.slurm.options.request import KILL_WAIT_S
from fofoca_cli.slurm.options.sizes import MEMORY_PER_CORE_BYTES
from fofoca_cli.slurm.output.nodes import Partition, partitions
from fofoca_cli.slurm.output.show import DEFAULT_MEMORY, MEMORY_MAX, NONE, VERSION, memory_parameters
from scheduler.model.formatting import format_elapsed
from scheduler.model.settings import DEFAULT_RANKING

FIXED = {
    "AccountingStorageType": "accounting_storage/slurmdbd", "EnforcePartLimits": "ANY", "InactiveLimit": "0 sec",
    "JobAcctGatherType": "jobacct_gather/cgroup", "JobSubmitPlugins": NONE, "KillOnBadExit": "0",
    "MaxArraySize": "1000001", "MaxJobCount": "1000000", "MaxTasksPerNode": "4096", "MinJobAge": "300 sec",
    "OverTimeLimit": "0 min", "PriorityType": "priority/multifactor", "ProctrackType": "proctrack/cgroup",
    "PropagateResourceLimitsExcept": NONE, "ReturnToService": "2", "SLURM_VERSION": VERSION,
    "SchedulerType": "sched/backfill", "SelectType": "select/cons_tres", "SelectTypeParameters": "CR_CPU_MEMORY",
    "SlurmUser": "root(0)", "SlurmctldPort": "8642", "SlurmdUser": "root(0)", "SwitchType": "switch/none",
    "TaskPlugin": "task/cgroup", "WaitTime": "0 sec",
}  # fmt: skip
"""The parameters that no setting changes."""
AGE_WEIGHT = 7 * 86_400
"""Weights are in seconds of waiting time, and Slurm's age factor reaches 1 after a week by default."""


def configuration(settings: Sequence[SettingDocument], nodes: Sequence[NodeDocument]) -> dict[str, str]:
    """Return the parameters by name. The defaults of jobs are those of the default partition."""
    has_limits = any(setting["kind"] in ("account", "user", "qos") for setting in settings)
    default_partition = next(partition for partition in partitions([], settings) if partition.default)
    has_switches = any("switch" in node["labels"] for node in nodes)
    licences = [f"{setting['name']}:{setting['count']}" for setting in settings if setting["kind"] == "licence"]
    values = {
        **FIXED,
        **_job_defaults(default_partition),
        **_priorities(DEFAULT_RANKING.half_life_s, DEFAULT_RANKING.share_s),
        "AccountingStorageEnforce": "limits,qos" if has_limits else "none",
        "ClusterName": cluster_name(),
        "KillWait": f"{KILL_WAIT_S} sec",
        "Licenses": ",".join(licences) or NONE,
        "PreemptMode": "OFF",
        "PreemptType": "preempt/none",
        "SlurmctldHost[0]": socket.gethostname(),
        "TopologyPlugin": "topology/tree" if has_switches else "topology/none",
    }
    for setting in settings:
        if setting["kind"] == "policy":
            values |= _policy(setting)
        elif setting["kind"] == "preemption" and setting["mode"] != "off":
            values |= _preemption(setting)
        elif setting["kind"] == "ranking":
            values |= _priorities(setting["half_life_s"], setting["share_s"])
    return values


def _job_defaults(partition: Partition) -> dict[str, str]:
    memory = memory_parameters(partition, DEFAULT_MEMORY) or {"DefMemPerCPU": str(MEMORY_PER_CORE_BYTES >> 20)}
    return {
        **memory,
        **memory_parameters(partition, MEMORY_MAX),
        "JobRequeue": "1" if partition.setting.get("requeue", True) else "0",
        "MpiDefault": partition.setting.get("mpi") or "none",
        "PropagateResourceLimits": partition.setting.get("propagate") or "ALL",
    }


def _policy(policy: PolicyDocument) -> dict[str, str]:
    grace_s = policy.get("stop_grace_max_s")
    kill_wait_s = KILL_WAIT_S if grace_s is None else min(grace_s, KILL_WAIT_S)
    values = {"KillWait": f"{kill_wait_s:g} sec"}
    if policy["require_association"]:
        values["AccountingStorageEnforce"] = "associations,limits,qos"
    if timeout_s := policy.get("batch_lost_grace_s"):
        values["SlurmdTimeout"] = f"{timeout_s:g} sec"
    return values


def _preemption(preemption: PreemptionDocument) -> dict[str, str]:
    return {
        "PreemptExemptTime": format_elapsed(preemption["run_min_s"]),
        "PreemptMode": "SUSPEND" if preemption["mode"] == "freeze" else "REQUEUE",
        "PreemptParameters": "send_user_signal" if preemption.get("warn_signal") else NONE,
        "PreemptType": "preempt/qos" if preemption.get("by_qos") else "preempt/partition_prio",
    }


def _priorities(half_life_s: float, share_s: float) -> dict[str, str]:
    return {
        "PriorityDecayHalfLife": format_elapsed(half_life_s),
        "PriorityWeightAge": str(AGE_WEIGHT),
        "PriorityWeightFairShare": str(round(share_s)),
    }
