"""Set up this host to create or join a cluster: its address, configuration file, key and systemd service.

The operator's other settings are preserved. The previous configuration and key are saved with the suffix `.former`.
"""

import base64
import json
import shutil
import socket
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

from node.base.errors import InvalidValue, NodeError
from node.base.notation.toml_files import read_toml
from node.config import agent, writing
from node.config.addresses import split_address
from node.config.agent import AgentConfig
from node.config.host import LOGIN, SANDBOX
from node.config.new_host import new_host_config
from node.config.node_address import with_own_pool
from node.host.durable_file import write_durably
from node.peers.joining.invitation import Welcome
from node.security.keys import read_keys

CONFIG = Path("/etc/fofoca/agent.toml")
KEY_NAME = "cluster.key"
AGENT_UNIT = "fofoca.service"
UNITS = (AGENT_UNIT, "fofoca-containers.service")
UNIT_DIRECTORY = Path("/etc/systemd/system")
EXECUTABLE = "/usr/local/bin/fofoca"
DEFAULT_ROUTE_PROBE = "192.0.2.1"
"""A documentation address (RFC 5737), which only the host's default route matches."""
ALL_ADDRESSES = ("0.0.0.0", "::")  # noqa: S104
HEADER = (
    "# Written by `fofoca cluster`. See docs/reference/configuration.md in the manual for all settings. "
    "Validate with `fofoca agent --check`.\n"
)


def address_towards(host: str) -> str:
    """Return this host's source address for reaching `host`, without sending a packet.

    Raises InvalidValue if there is no route.
    """
    try:
        family, kind, _, _, sockaddr = socket.getaddrinfo(host, 7946, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind) as probe:
            probe.connect(sockaddr)
            return str(probe.getsockname()[0])
    except OSError as error:
        raise InvalidValue(
            "address",
            host,
            f"This host has no route to that address ({error.strerror}). Pass this host's address with --address.",
        ) from None


def default_address() -> str:
    """Return this host's address on its default route. Raises InvalidValue if there is no default route."""
    try:
        return address_towards(DEFAULT_ROUTE_PROBE)
    except InvalidValue:
        raise InvalidValue(
            "address",
            "",
            "This host has no default route, so its address cannot be detected. "
            "Pass --address with the address at which other nodes can reach it.",
        ) from None


def networks() -> tuple[str, ...]:
    """Return the IPv4 networks that this host has routes to."""
    try:
        routes_json = subprocess.run(["ip", "-j", "-4", "route"], capture_output=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError) as error:
        raise NodeError(f"Cannot run `ip route`: {error}. Install iproute2.") from None
    return tuple(route["dst"] for route in json.loads(routes_json or b"[]") if route["dst"] != "default")


def current_config(path: Path) -> AgentConfig:
    """Return this host's configuration. On a host that is still unused, it includes the defaults of new hosts."""
    if not path.exists():
        return new_host_config()
    config = agent.load(path)
    if _has_run(config) or is_member(config):
        return config
    tables = read_toml(path)
    for name, defaults in writing.to_tables(new_host_config()).items():
        tables[name] = defaults | tables.get(name, {})
    return agent.from_tables(tables)


def _has_run(config: AgentConfig) -> bool:
    return (config.data_dir / "host-id").exists()


def default_cluster_name(config: AgentConfig) -> str | None:
    """Return the cluster name that this host has chosen or used, if there is one."""
    return config.cluster.name if _has_run(config) or config.cluster.name != AgentConfig().cluster.name else None


def existing_config(path: Path) -> AgentConfig:
    """Return the configuration of a host that has joined no cluster. Raises InvalidValue for other hosts."""
    config = current_config(path)
    if config.cluster.seeds:
        raise already_member(path, config)
    return config


def already_member(path: Path, config: AgentConfig) -> InvalidValue:
    """Return the refusal to move a host to another cluster."""
    return InvalidValue(
        "config",
        str(path),
        f"This host already belongs to cluster {config.cluster.name}. "
        "To move it to another cluster, remove this file first.",
    )


def is_member(config: AgentConfig) -> bool:
    """Return whether this host has created or joined a cluster.

    The first host has no seeds. A newly installed package has a key too, but no address that others could join.
    """
    return bool(config.cluster.seeds) or (config.key_file.exists() and _has_address(config))


def _has_address(config: AgentConfig) -> bool:
    return config.gossip.host != AgentConfig().gossip.host or config.gossip.host == config.node.address


def refuse_lost_key(path: Path, config: AgentConfig) -> None:
    """Raise InvalidValue if a host of a cluster has lost its key. A new one could not decrypt the host's data."""
    if _has_run(config) and _has_address(config) and config.cluster.key_file and not config.key_file.exists():
        raise InvalidValue(
            "cluster.key_file",
            str(config.key_file),
            f"This host belongs to cluster {config.cluster.name}, but its key is missing. Copy the file from another "
            f"host. To create a new cluster instead, remove {path} first.",
        )


def configured_mode(path: Path) -> str | None:
    """Return the network mode that a valid configuration file states, even if it is the default."""
    mode: str | None = read_toml(path).get("network", {}).get("mode") if path.exists() else None
    return mode


def own_address(config: AgentConfig) -> str:
    return config.node.address or config.gossip.host


def is_known_host(config: AgentConfig, host: str) -> bool:
    """Return whether a name or address refers to this host or to one of its seeds."""
    known_hosts = {own_address(config), *_hosts_of(config.cluster.seeds)}
    if host in known_hosts:
        return True
    try:
        resolved = socket.getaddrinfo(host, None)
    except OSError:
        return False
    return any(sockaddr[0] in known_hosts for *_, sockaddr in resolved)


def is_own_cluster(config: AgentConfig, welcome: Welcome) -> bool:
    """Return whether a response to a join request comes from the cluster to which this host belongs."""
    if not config.key_file.exists():
        return False
    has_joined = bool(config.cluster.seeds) or own_address(config) in _hosts_of(welcome.seeds)
    primary_key = base64.b64encode(read_keys(config.key_file).primary).decode()
    return has_joined and primary_key in welcome.keys.split()


def _hosts_of(seeds: tuple[str, ...]) -> list[str]:
    return [split_address("cluster.seeds", seed)[0] for seed in seeds]


def write(path: Path, existing: AgentConfig, name: str | None, address: str, welcome: Welcome) -> None:
    """Write the configuration file and the key file. Raises OSError on failure.

    If `welcome` has no keys, the host keeps its own.
    """
    path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
    key_file = path.parent / KEY_NAME if welcome.keys else existing.key_file
    api_host = existing.api.host if existing.api.host in ALL_ADDRESSES else address
    pool_range = existing.runtime.address_pool_range or welcome.address_pool_range
    config = replace(
        existing,
        node=replace(existing.node, name=name or existing.node.name, address=address),
        cluster=replace(existing.cluster, name=welcome.cluster, key_file=str(key_file), seeds=welcome.seeds),
        gossip=replace(existing.gossip, host=address, port=welcome.gossip_port),
        api=replace(existing.api, host=api_host, port=welcome.api_port),
        runtime=replace(existing.runtime, address_pool=welcome.address_pool, address_pool_range=pool_range),
        network=replace(existing.network, mode="routed" if welcome.routed else "nat"),
    )
    # A new installation has the current defaults, but follows its cluster, which may be older.
    if existing.limits.dedicated_cores is not False:
        config = replace(config, limits=replace(existing.limits, dedicated_cores=welcome.dedicated_cores or None))
    if existing.host.isolation != SANDBOX:
        config = replace(config, host=replace(existing.host, isolation=LOGIN if welcome.login_profile else None))
    config = with_own_pool(config)
    if welcome.keys:
        write_key(key_file, welcome.keys)
    _save_former(path)
    write_durably(path, (HEADER + writing.to_toml(config)).encode(), mode=0o644)


def write_key(path: Path, keys: str) -> None:
    """Write the key file, and save the previous one. Raises OSError on failure."""
    _save_former(path)
    write_durably(path, keys.encode(), mode=0o600)


def _save_former(path: Path) -> None:
    if path.exists():
        path.replace(path.with_name(f"{path.name}.former"))


def has_service_manager() -> bool:
    """Return whether this host runs systemd."""
    return Path("/run/systemd/system").is_dir()


def is_service_active() -> bool:
    return subprocess.run(["systemctl", "is-active", "--quiet", AGENT_UNIT]).returncode == 0


def stop_service() -> None:
    """Stop the agent's systemd service if it is running. Raises NodeError on failure."""
    if is_service_active():
        _systemctl("stop", AGENT_UNIT)


def start_service() -> None:
    """Enable and start the agent's systemd service, and wait until it is ready. Raises NodeError on failure."""
    is_installed = subprocess.run(["systemctl", "cat", AGENT_UNIT], capture_output=True).returncode == 0
    if not is_installed:
        program = shutil.which("fofoca") or str(Path(sys.executable).with_name("fofoca"))
        for unit in UNITS:
            text = Path(__file__).with_name(unit).read_text().replace(EXECUTABLE, program)
            write_durably(UNIT_DIRECTORY / unit, text.encode(), mode=0o644)
        _systemctl("daemon-reload")
    _systemctl("enable", AGENT_UNIT)
    _systemctl("restart", AGENT_UNIT)


def _systemctl(*arguments: str) -> None:
    result = subprocess.run(["systemctl", *arguments], capture_output=True, text=True)
    if result.returncode:
        raise NodeError(
            f"`systemctl {' '.join(arguments)}` failed: {result.stderr.strip().removesuffix('.')}. "
            "Run `journalctl -u fofoca` for details."
        )
