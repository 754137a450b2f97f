"""Checks the nested keys of a Compose file, so that each one is honoured, reported as left out, or refused."""

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from fofoca_cli.compose.values import ComposeFieldError, ComposeFile


class Keys(NamedTuple):
    """The keys that a table may have, separated by spaces. Any other key is refused."""

    honoured: str
    left_out: str = ""
    """Keys that a service can run without. The deploy reports them."""


_FILE_MOUNT = Keys("source target uid gid mode")
"""`mounts.py` reports the owners and modes that it cannot apply."""
SERVICE_KEYS: Mapping[str, Keys] = {
    "configs": _FILE_MOUNT,
    "depends_on.*": Keys("condition required", "restart"),
    "deploy": Keys("mode replicas resources placement update_config restart_policy",
                   "endpoint_mode labels rollback_config"),
    "deploy.placement": Keys("constraints preferences max_replicas_per_node"),
    "deploy.placement.preferences": Keys("spread"),
    "deploy.resources": Keys("limits reservations"),
    "deploy.resources.limits": Keys("cpus memory pids"),
    "deploy.resources.reservations": Keys("cpus memory devices"),
    "deploy.resources.reservations.devices": Keys("capabilities count driver", "options"),
    "deploy.restart_policy": Keys("condition", "delay max_attempts window"),
    "deploy.update_config": Keys("parallelism order monitor failure_action", "delay max_failure_ratio"),
    "env_file": Keys("path required format"),
    "gpus": Keys("capabilities count driver", "options"),
    "healthcheck": Keys("test disable interval timeout start_period retries", "start_interval"),
    "networks.*": Keys("aliases", "driver_opts gw_priority interface_name ipv4_address ipv6_address link_local_ips "
                                  "mac_address priority"),
    "ports": Keys("target published host_ip protocol mode", "name app_protocol"),
    "secrets": _FILE_MOUNT,
    "ulimits.*": Keys("soft hard"),
    "volumes": Keys("type source target read_only bind tmpfs volume", "consistency"),
    "volumes.bind": Keys("create_host_path propagation", "selinux"),
    "volumes.tmpfs": Keys("size", "mode"),
    "volumes.volume": Keys("subpath", "nocopy labels"),
}  # fmt: skip
"""The tables inside a service, by path. A path also covers the items of a list, and `*` stands for any name."""
TOP_LEVEL_KEYS: Mapping[str, Keys] = {
    "configs": Keys("file content environment external name", "labels"),
    "networks": Keys("driver external internal name", "attachable driver_opts enable_ipv4 enable_ipv6 ipam labels"),
    "secrets": Keys("file environment external name", "labels"),
    "volumes": Keys("driver external name", "labels"),
}
_HINTS = {
    "driver_opts": "Fofoca does not mount NFS shares or host directories for a service. Ask an operator to mount it on "
    "the nodes and add it to files.volumes, then declare it with `external: true`.",
    "device_ids": "Request a number of GPUs instead, such as `count: 1`.",
}


def check_field(path: str, value: Any, file: ComposeFile, shown: str = "") -> None:
    """Check the tables in one field of a service. Raises ComposeFieldError. `shown` is the path with names in place
    of `*`."""
    shown = shown or path
    tables = value if isinstance(value, list) else [value]
    for table in tables:
        if not isinstance(table, dict):
            continue
        if path in SERVICE_KEYS:
            file.ignored += _left_out(shown, table, SERVICE_KEYS[path])
        for key, inner in table.items():
            for inner_path in {f"{path}.{key}", f"{path}.*"} & SERVICE_KEYS.keys():
                check_field(inner_path, inner, file, f"{shown}.{key}")


def check_declaration(section: str, name: str, table: Mapping[str, Any], file: ComposeFile) -> None:
    """Check an entry of the top-level volumes, networks, secrets or configs. Raises ComposeFieldError."""
    file.ignored += _left_out(f"{section}.{name}", table, TOP_LEVEL_KEYS[section])


def _left_out(path: str, table: Mapping[str, Any], keys: Keys) -> Iterator[str]:
    honoured = keys.honoured.split()
    for key, value in table.items():
        if key in honoured or str(key).startswith("x-") or value in (None, {}, []):
            continue
        if key not in keys.left_out.split():
            hint = _HINTS.get(key, f"The supported keys are {', '.join(honoured)}.")
            raise ComposeFieldError(f"{path}.{key} is not supported. {hint}")
        yield f"{path}.{key}"
