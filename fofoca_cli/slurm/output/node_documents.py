"""Format nodes, partitions, reservations and licences as the JSON that Slurm's commands print."""

import os
import time
from collections.abc import Iterable
from typing import Any

from fofoca.documents import NodeDocument, ReservationDocument
from fofoca_cli.slurm.cluster_name import cluster_name
from fofoca_cli.slurm.output.documents import number
from fofoca_cli.slurm.output.nodes import (
    Partition,
    cores,
    extras,
    features,
    megabytes,
    power_flags,
    reason,
    reservation_flags,
    state_of,
    tmp_disk,
    totals,
)
from fofoca_cli.slurm.output.show import VERSION, UsedLicence
from node.base.notation.host_lists import compress_hosts

_STATES = {"draining": ["MIXED", "DRAIN"], "drained": ["IDLE", "DRAIN"]}


def node_document(node: NodeDocument, partitions: Iterable[Partition]) -> dict[str, Any]:
    busy_cores = min(cores(node), -(-node["committed"]["cpu_milli"] // 1000))
    address, _, port = node["address"].rpartition(":")
    node_features = [feature for feature in features(node).split(",") if feature]
    allocatable_mib = int(megabytes(node, "allocatable"))
    committed_mib = int(megabytes(node, "committed"))
    return {
        "name": node["name"],
        "hostname": node["name"],
        "address": address,
        "port": int(port or 0),
        "architecture": node["labels"].get("arch", ""),
        "operating_system": os.uname().sysname,
        "version": VERSION,
        "state": _states(node),
        "partitions": [
            partition.name
            for partition in partitions
            if any(other["name"] == node["name"] for other in partition.nodes)
        ],
        "boards": 1,
        "sockets": 1,
        "cores": cores(node),
        "threads": 1,
        "cpus": cores(node),
        "effective_cpus": cores(node),
        "alloc_cpus": busy_cores,
        "alloc_idle_cpus": cores(node) - busy_cores,
        "cpu_load": node["used"]["cpu_milli"] // 10,
        "real_memory": allocatable_mib,
        "alloc_memory": committed_mib,
        "free_mem": number(max(0, allocatable_mib - int(megabytes(node, "used")))),
        "features": node_features,
        "active_features": node_features,
        "gres": extras(node, "allocatable"),
        "gres_used": extras(node, "committed"),
        "tres": totals([node]),
        "tres_used": totals([node], "committed") if busy_cores else "",
        "temporary_disk": int(tmp_disk(node)),
        "weight": 1,
        "reason": reason(node),
        "comment": "",
        "owner": "",
    }


def _states(node: NodeDocument) -> list[str]:
    """Return a node's base state followed by its state flags."""
    state = state_of(node)
    states = [*_STATES.get(state, [state.upper()]), *reservation_flags(node), *power_flags(node)]
    if node["state"] in ("failed", "suspect"):
        states.append("NOT_RESPONDING")
    return states


def sinfo_document(partition: Partition, node: NodeDocument) -> dict[str, Any]:
    """Return one sinfo entry, for a node in one of its partitions."""
    details = node_document(node, [partition])
    total = details["cpus"]
    busy = details["alloc_cpus"]
    state = state_of(node)
    is_allocated = state in ("allocated", "mixed", "draining")
    unavailable = total - busy if state in ("down", "drained", "draining") else 0
    counts = {"allocated": int(is_allocated), "idle": int(state == "idle"), "total": 1}
    return {
        "node": {"state": details["state"]},
        "nodes": {
            **counts,
            "other": 1 - counts["allocated"] - counts["idle"],
            "hostnames": [node["name"]],
            "addresses": [details["address"]],
            "nodes": [node["name"]],
        },
        "cpus": {
            "allocated": busy,
            "idle": total - busy - unavailable,
            "other": unavailable,
            "total": total,
            "minimum": total,
            "maximum": total,
        },
        "memory": {
            "minimum": details["real_memory"],
            "maximum": details["real_memory"],
            "allocated": details["alloc_memory"],
        },
        "features": {"total": ",".join(details["features"]), "active": ",".join(details["features"])},
        "gres": {"total": details["gres"], "used": details["gres_used"]},
        "reason": {"description": details["reason"]},
        "partition": partition_document(partition),
        "cluster": cluster_name(),
    }


def partition_document(partition: Partition) -> dict[str, Any]:
    def minutes(limit_s: float | None) -> dict[str, Any]:
        if limit_s:
            return number(limit_s / 60)
        return {"set": False, "infinite": True, "number": 0}

    return {
        "name": partition.name,
        "cluster": cluster_name(),
        "accounts": {"allowed": ",".join(partition.accounts), "deny": partition.names("denied_accounts")},
        "groups": {"allowed": partition.names("groups")},
        "qos": {
            "allowed": partition.names("allowed_qos"),
            "deny": partition.names("denied_qos"),
            "assigned": partition.setting.get("qos", ""),
        },
        "cpus": {"total": sum(map(cores, partition.nodes))},
        "defaults": {"time": minutes(partition.default_time_s)},
        "maximums": {"time": minutes(partition.time_limit_s), "nodes": number(partition.nodes_max)},
        "minimums": {"nodes": partition.nodes_min},
        "nodes": {
            "configured": compress_hosts(node["name"] for node in partition.nodes),
            "total": len(partition.nodes),
        },
        "partition": {"state": ["UP" if partition.up else "DOWN"]},
        "tres": {"configured": totals(partition.nodes)},
    }


def reservation_document(reservation: ReservationDocument) -> dict[str, Any]:
    return {
        "name": reservation["name"],
        "node_list": compress_hosts(reservation["nodes"]),
        "node_count": len(reservation["nodes"]),
        "start_time": number(reservation["start_unix_s"]),
        "end_time": number(reservation["end_unix_s"]),
        "users": ",".join(reservation["users"]),
        "accounts": ",".join(reservation["accounts"]),
        "flags": [] if reservation["start_unix_s"] <= time.time() else ["INACTIVE"],
    }


def licence_document(licence: UsedLicence) -> dict[str, Any]:
    if "used" in licence:
        usage = {"Used": licence["used"], "Free": max(0, licence["count"] - licence["used"])}
    else:
        usage = {}
    return {"LicenseName": licence["name"], "Total": licence["count"], **usage, "Remote": False}
