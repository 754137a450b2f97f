"""Configures this host when it makes or joins a cluster: address, configuration file, key and service.

The operator's other settings stay; the former configuration and key are kept beside the new ones.
"""

from __future__ import annotations

import json
import shutil
import socket
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

from node.base.config import agent, reference
from node.base.config.agent import AgentConfig
from node.base.errors import InvalidValue, NodeError
from node.base.host.durable_file import write_durably
from node.peers.joining.invitation import Welcome

CONFIG = Path("/etc/fofoca/agent.toml")
FIRST_USER_ID = 1_900_000_000
"""Debian gives local users sub-ids up to 600,100,000, systemd its containers ids up to 1,879,048,191."""
KEY_NAME = "cluster.key"
UNITS = ("fofoca.service", "fofoca-containers.service")
UNIT_FOLDER = Path("/etc/systemd/system")
EXECUTABLE = "/usr/local/bin/fofoca"
ANYWHERE = "192.0.2.1"
"""An address that only the host's default route leads to (RFC 5737)."""
HEADER = (
    "# Written by `fofoca cluster`. See config.md in the manual for all settings. "
    "Validate with `fofoca agent --check`.\n"
)


def address_towards(host: str) -> str:
    """Return this host's address on its way to another, without sending anything; InvalidValue."""
    try:
        family, kind, _, _, place = socket.getaddrinfo(host, 7946, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind) as probe:
            probe.connect(place)
            return str(probe.getsockname()[0])
    except OSError as error:
        raise InvalidValue(
            "address",
            host,
            f"This host has no route to that address ({error.strerror}). Pass this host's address with --address.",
        ) from None


def default_address() -> str:
    """Return this host's address on its default route; InvalidValue."""
    try:
        return address_towards(ANYWHERE)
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
        lines = subprocess.run(["ip", "-j", "-4", "route"], capture_output=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError) as error:
        raise NodeError(f"Cannot run `ip route`: {error}. Install iproute2.") from None
    return tuple(route["dst"] for route in json.loads(lines or b"[]") if route["dst"] != "default")


def former_config(path: Path) -> AgentConfig:
    """Return what this host's agent was told so far; InvalidValue if it belongs to a cluster already."""
    config = agent.load(path) if path.exists() else _first_config()
    if config.cluster.seeds:
        raise InvalidValue(
            "config",
            str(path),
            f"This host already belongs to cluster {config.cluster.name}. "
            "To move it to another cluster, remove this file first.",
        )
    return config


def _first_config() -> AgentConfig:
    """The defaults, but beside what hosts have of their own: sub-ids of local users."""
    config = AgentConfig()
    return replace(config, runtime=replace(config.runtime, first_user_id=FIRST_USER_ID))


def write(path: Path, former: AgentConfig, name: str | None, address: str, welcome: Welcome) -> None:
    """Write configuration and key. Raises OSError."""
    path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
    key_file = path.parent / KEY_NAME
    config = replace(
        former,
        node=replace(former.node, name=name or former.node.name, address=address),
        cluster=replace(former.cluster, name=welcome.cluster, key_file=str(key_file), seeds=welcome.seeds),
        gossip=replace(former.gossip, host=address, port=welcome.gossip_port),
        api=replace(former.api, host=address, port=welcome.api_port),
        runtime=replace(former.runtime, address_pool=welcome.address_pool),
        network=replace(former.network, mode="routed" if welcome.routed else "nat"),
    )
    for file in (key_file, path):
        if file.exists():
            file.replace(file.with_name(f"{file.name}.former"))
    write_durably(key_file, welcome.keys.encode(), mode=0o600)
    write_durably(path, (HEADER + reference.to_toml(config)).encode(), mode=0o644)


def has_service_manager() -> bool:
    """Whether systemd runs this host."""
    return Path("/run/systemd/system").is_dir()


def stop_service() -> None:
    """Stop the agent that systemd may run already; NodeError."""
    if subprocess.run(["systemctl", "is-active", "--quiet", UNITS[0]]).returncode == 0:
        _systemctl("stop", UNITS[0])


def start_service() -> None:
    """Have systemd run the agent, now and after every start of the host; wait until it is ready. NodeError."""
    if subprocess.run(["systemctl", "cat", UNITS[0]], capture_output=True).returncode:
        program = shutil.which("fofoca") or str(Path(sys.executable).with_name("fofoca"))
        for unit in UNITS:
            text = Path(__file__).with_name(unit).read_text().replace(EXECUTABLE, program)
            write_durably(UNIT_FOLDER / unit, text.encode(), mode=0o644)
        _systemctl("daemon-reload")
    _systemctl("enable", UNITS[0])
    _systemctl("restart", UNITS[0])


def _systemctl(*arguments: str) -> None:
    done = subprocess.run(["systemctl", "--quiet", *arguments], capture_output=True, text=True)
    if done.returncode:
        raise NodeError(
            f"`systemctl {' '.join(arguments)}` failed: {done.stderr.strip().removesuffix('.')}. "
            "Run `journalctl -u fofoca` for details."
        )
