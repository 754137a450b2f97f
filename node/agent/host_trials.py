"""The host checks that try an agent's components with its configuration. They can run next to an agent."""

import ctypes
import os
import tempfile
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import cast

from cluster.replication.model import VERSION_MIN, format_version
from fofoca.errors import ClientError
from fofoca.transport.agents import AgentAddress, Agents
from node.agent.data_directory import DataDirectory
from node.agent.isolation_gaps import check_gaps
from node.agent.network import settings_of
from node.api.schema.setting_fields import setting
from node.config.agent import AgentConfig
from node.config.host_settings import HostVolume, merged_volumes, volumes_for
from node.containers.runtime.lxc import apparmor
from node.host.mounts.idmap import MountError, idmap_error
from node.host.mounts.volumes import VolumeRoot, read_roots
from node.host.preflight import selinux
from node.host.preflight.checks import Finding, Severity, finding
from node.host.preflight.host_view import HostView
from node.ledger.managed_etcd import etcd_program
from node.network.bridges import NetworkError
from node.network.container_network import ContainerNetwork
from node.network.local_networks import NetworkSettings
from node.network.nftables import Nftables
from node.volumes import host_volumes

CLONE_NEWNET = 0x40000000


def run_trials(host: HostView, config: AgentConfig) -> Iterator[Finding]:
    if host.can_probe:
        yield try_network_rules(config)
        volume_roots = read_roots(merged_volumes(_cluster_volumes(config), config.files.volumes)).values()
        yield try_volume(host, volume_roots)
        yield from selinux.check_policy(host, volume_roots)
    if config.runtime.kind != "process":
        _, apparmor_error = apparmor.ensure() if host.can_probe else (None, "")
        yield from check_gaps(host, config, apparmor_error)
    if conflict := config.files.name_conflict():
        meaning = "tasks mount it instead of this node's user volumes, or stay pending"
        yield Finding("volume roots", Severity.WARNING, conflict, meaning, "rename it")
    if config.is_diskless():
        meaning = "a reboot erases this node's volumes and logs, and without high availability also its job records"
        fix = "enable high availability with three hosts that have disks, or put node.data_dir on a disk"
        yield Finding("permanent disk", Severity.NOTE, f"none for {config.data_dir}", meaning, fix)
    if config.ledger.kind != "etcd":
        yield try_etcd()


def _cluster_volumes(config: AgentConfig) -> dict[str, HostVolume]:
    """Return the cluster's host volumes that this host should provide, if its agent runs."""
    path = str(config.socket_path)
    try:
        documents = Agents([AgentAddress(label=path, socket_path=path)], None).list_settings().json()
    except ClientError:
        return {}
    volumes = {}
    for document in documents:
        if document["kind"] == "host-volume":
            fields = {field: value for field, value in document.items() if field not in ("kind", "name")}
            volumes[document["name"]] = cast("HostVolume", setting("host-volume", fields))
    return volumes_for(volumes, config.files.volumes, config.constraint_labels())


def try_etcd() -> Finding:
    reason = etcd_program.unusable_reason()
    if reason:
        state = f"this host {reason}"
    else:
        state = format_version(etcd_program.installed_version())
    severity = Severity.WARNING if etcd_program.find_program() else Severity.NOTE
    meaning = "it cannot be one of the three hosts that high availability needs"
    fix = f"install a build of etcd {format_version(VERSION_MIN)} or newer for this system"
    return finding("managed etcd", state, not reason, severity, meaning, fix)


def try_network_rules(config: AgentConfig) -> Finding:
    """Load the agent's firewall rules into an empty network namespace."""
    name = "network rules"
    severity = Severity.NOTE if config.runtime.kind == "process" else Severity.ERROR
    meaning = "an agent that runs containers cannot start"
    try:
        settings = settings_of(config)
    except NetworkError as error:
        return Finding(name, severity, str(error), meaning, "correct the network settings in agent.toml")
    try:
        with ThreadPoolExecutor(max_workers=1) as thread:  # Only this temporary thread leaves the host's namespace.
            thread.submit(_load_rules_in_new_namespace, settings).result()
    except NetworkError as error:
        return Finding(name, severity, str(error), meaning, "install nftables 1.0.2 or newer, and its kernel modules")
    except OSError as error:
        return Finding(name, Severity.WARNING, str(error), "the rules were not tried", "run this check on the host")
    return Finding(name, Severity.OK, "load")


def _load_rules_in_new_namespace(settings: NetworkSettings) -> None:
    """Move the calling thread into a new namespace permanently, and load the rules there."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET):
        raise OSError(f"cannot create a network namespace: {os.strerror(ctypes.get_errno())}")
    with tempfile.TemporaryDirectory() as directory:
        network = ContainerNetwork(settings, Path(directory), Nftables())
        network.recover(())
        if network.routed:
            network.open_packet_queue().close()


def try_volume(host: HostView, configured: Iterable[VolumeRoot] = ()) -> Finding:
    """Check that user volumes and the configured ones can be mounted in containers."""
    directory = DataDirectory(Path(host.data_directory))
    record = host_volumes.read_record(directory.host_volumes)
    reasons = {root.name: host_volumes.unavailable_reason(root, record) for root in configured}
    errors: list[str | None] = [f"{name}: {reason}" for name, reason in reasons.items() if reason]
    try:
        errors.append(idmap_error(host.nearest_existing(str(directory.user_volumes))))
    except (MountError, OSError) as error:
        errors.append(str(error))
    state = "; ".join(filter(None, errors))
    meaning = "this node does not offer the volumes there, so their jobs need another node"
    fix = "mount or correct the host volumes, and keep the data directory on ext4, xfs, btrfs or tmpfs (Linux 6.3)"
    return finding(
        name="test volume",
        state=state or "mounts",
        passed=not state,
        severity=Severity.WARNING,
        meaning=meaning,
        fix=fix,
    )
