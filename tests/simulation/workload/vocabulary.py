"""Meaningful values for fields and parameters. There are few of them, so that requests often affect each other.

A key is the end of a field's path, and the longest matching key applies. For a list or a mapping, the values are its
items or its keys. A field without an entry gets a value from its type and unit.
"""

import hashlib
import io
import tarfile

from tests.simulation.workload.plan import NOW

MIB = 1 << 20
GIB = 1 << 30
NODE = "<node>"
USER = "<user>"
JOB = "<job>"


def _archive() -> bytes:
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as archive:
        archive.addfile(tarfile.TarInfo("input.txt"))
    return content.getvalue()


ARCHIVE = _archive()
"""The body of every request that takes raw bytes."""
DIGEST = f"sha256:{hashlib.sha256(ARCHIVE).hexdigest()}"

ACCOUNTS = ("physics", "physics", "optics")
PARTITIONS = ("main", "urgent")
QOS = ("high", "high", "normal")
VOLUMES = ("data", "data", "cache")
HOST_NAMES = ("shop.example.test", "blog.example.test", "xn--bcher-kv.example.test")
SELECTORS = ("name:alpha", "name:web", "label:tier=db")

NAMES = {
    "containers": ("box", "box", "clone"),
    "files": (DIGEST,),
    "host-names": HOST_NAMES,
    "images": ("tools", "tools:2"),
    "nodes": (NODE,),
    "projects": ("shop",),
    "schedules": ("report", "sweep"),
    "secrets": ("password",),
    "services": ("web", "web", "api"),
    "sites": (f"b:u:{USER}:1", f"b:u:{USER}:2"),
    "tokens": ("0123456789abcdef",),
    "users": (USER,),
    "volumes": VOLUMES,
}
"""The names of objects, by the part of the path that precedes them."""

SETTING_NAMES = {
    "account": ACCOUNTS,
    "association": (f"physics:{USER}", f"optics:{USER}"),
    "licence": ("matlab",),
    "partition": PARTITIONS,
    "qos": QOS,
    "reservation": ("course",),
    "user": (USER, "*"),
}

BATCH_COMMANDS = (
    "exit 0", "exit 3", "sleep 0.05", "sleep 1", "sleep 1 3", "sleep 4", "sleep 12", "sleep 12", "sleep 25", "serve",
    "serve", "write hello", "oom", "missing", "stubborn", "hog", "hog", "idle",
)  # fmt: skip
SHORT_COMMANDS = ("exit 0", "sleep 0.05", "sleep 0.05", "sleep 0.3", "sleep 1", "sleep 0.05 3")
SERVICE_COMMANDS = (*["serve"] * 10, "hog", "exit 3", "sleep 15 1", "sleep 15", "unhealthy", "stubborn")

_GROUPS = {
    "node nodes including hosts lost_host home held": (NODE,),
    "owner user users service_users coordinators ingress.domains": (USER,),
    "job ids": (JOB,),
    "account accounts denied_accounts parent": ACCOUNTS,
    "partition partitions": PARTITIONS,
    "qos default_qos allowed_qos denied_qos preempts": QOS,
    "reservation": ("course",),
    "licences": ("matlab",),
    "extra": ("gpu",),
    "resources_max minutes_max run_minutes_max job_resources_min job_resources_max user_resources_max "
    "account_resources_max billing": ("cpu", "cpu", "gpu"),
    "name": ("alpha", "beta"),
    "image": ("busybox", "busybox", "busybox", "tools"),
    "array": ("0-2", "0-5%2", "1-9:2", "0-3,7", "0-11", "0-59", "0-59"),
    "tasks": ("0", "1-2", "0-30"),
    "task offset first stdout stderr": (0, 0, 0, 1),
    "constraints": ("rack=a", "rack!=a", "rack in (a,b)", "ssd", "!ssd", "ssd|rack=b", f"node={NODE}"),
    "near apart prefer_near prefer_apart": SELECTORS,
    "labels": ("tier=db",),
    "spread prefer_spread": ("node", "rack"),
    "within prefer_within": ("rack",),
    "network": ("none", "none", "shared", "auto"),
    "cpu_milli": (100, 500, 1000, 2000, 4000),
    "limit.cpu_milli": (4000,),
    "limit.memory_bytes size_bytes_max user_images_bytes_max": (4 * GIB,),
    "priority nice": (-5, 1, 5),
    "replicas": (0, 1, 2, 3, 3, 4),
    "version": (0, 0, 1, 2),
    "pids_max memory_mib cpu_percent idle_s": (64, 100),
    "cpu_period_us rate_in rate_out": (50_000,),
    "mtu": (1400,),
    "port tcp host_port": (8080, 8081),
    "status_min status_max": (200,),
    "cores memory_nodes": ("0",),
    "page": ("2MB",),
    "net_class": ("1:10",),
    "rlimits.name": ("nofile",),
    "mac": ("02:00:00:00:00:01",),
    "networking.hosts": ("db:192.0.2.1",),
    "sysctls": ("net.core.somaxconn=256",),
    "target path directory masked_paths volume_files deploy.volumes image_volumes": ("/data", "/var/state"),
    "inputs.directory": ("input",),
    "volumes to external_volumes": VOLUMES,
    "files.volumes": tuple({"name": "own", "folder": name, "target": f"/{name}"} for name in VOLUMES),
    "secrets": ({"name": "token", "content": "c2VjcmV0"}, {"name": "password", "stored": "password"}),
    "configs": ({"target": "/etc/app.conf", "content": "c2VjcmV0"},),
    "uploads digest digests": (DIGEST,),
    "capabilities_add capabilities_drop": ("chown",),
    "signal stop_signal warn_signal": ("TERM", "USR1", "KILL"),
    "script.text": ("#!/bin/sh\nserve\n",),
    "argv command": ("true",),
    "project": ("shop",),
    "services remove depends_on start.replicas": ("shop-front", "shop-db"),
    "service": ("web",),
    "like copy.to": ("clone", "box"),
    "snapshot": ("snap0",),
    "deploy.ingress": tuple(f"{name}:8080" for name in HOST_NAMES),
    "domains": HOST_NAMES,
    "every": ("10s", "30s", "* * * * *", "0 3 * * *", "1h"),
    "timezone": ("Europe/Lisbon",),
    "every_s auto_restore_s half_life_s": (60, 900),
    "keep": ("24h,7d",),
    "application": ("demo", "demo;port=8080"),
    "idle_minutes frozen_minutes": (0.1, 0.3),
    "start_unix_s usage_reset_unix_s": (f"{NOW}0", f"{NOW}10"),
    "end_unix_s": (f"{NOW}30", f"{NOW}3600"),
    "state": ("pending,running", "failed"),
    "events.kind": ("task", "node,job"),
    "since active_since": ("10m", "5s"),
    "attempt": ("1", "previous"),
    "wait_s": (0, 1, 3),
    "public_key": ("09" * 32,),
    "salt": ("01" * 16,),
}
VALUES = {key: values for keys, values in _GROUPS.items() for key in keys.split()}
