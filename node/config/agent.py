"""Load and validate the agent's TOML configuration.

Each setting is declared once, with its meaning, trade-off, default and bounds. docs/reference/configuration.md is
generated from these declarations by tools/generate/. An invalid setting raises InvalidConfig, whose
one-line message names the setting, its value and the valid values.
"""

import os
import typing
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from node.base.errors import InvalidConfig
from node.base.notation.toml_files import read_toml
from node.config.addresses import host_name, split_address
from node.config.api import ApiSection
from node.config.gateway import GatewaySection
from node.config.hooks import HooksSection
from node.config.host import USERS_SOCKET, HostSection
from node.config.ledger import LedgerSection
from node.config.limits import LimitsSection
from node.config.log import EventsSection, LoggingSection
from node.config.notify import NotifySection
from node.config.power import PowerSection
from node.config.resources import ResourcesSection
from node.config.section import Section, known_entries
from node.config.sections import (
    ClusterSection,
    FilesSection,
    GossipSection,
    ImagesSection,
    NetworkSection,
    NodeSection,
    RuntimeSection,
    SchedulingSection,
    SecuritySection,
)
from node.config.topology_file import read_topology_labels
from node.host.mounts.memory_storage import is_in_memory
from node.security.keys import CONFIG_FIELD, ClusterKeys, generate_key, is_placeholder, read_keys
from scheduler.text_encoding import BadText


@dataclass(frozen=True, kw_only=True)
class AgentConfig:
    """The complete configuration. The constructor checks rules that span sections and raises InvalidConfig."""

    node: NodeSection = field(default_factory=NodeSection)
    cluster: ClusterSection = field(default_factory=ClusterSection)
    gossip: GossipSection = field(default_factory=GossipSection)
    api: ApiSection = field(default_factory=ApiSection)
    resources: ResourcesSection = field(default_factory=ResourcesSection)
    runtime: RuntimeSection = field(default_factory=RuntimeSection)
    network: NetworkSection = field(default_factory=NetworkSection)
    images: ImagesSection = field(default_factory=ImagesSection)
    ledger: LedgerSection = field(default_factory=LedgerSection)
    scheduler: SchedulingSection = field(default_factory=SchedulingSection)
    files: FilesSection = field(default_factory=FilesSection)
    host: HostSection = field(default_factory=HostSection)
    notify: NotifySection = field(default_factory=NotifySection)
    security: SecuritySection = field(default_factory=SecuritySection)
    limits: LimitsSection = field(default_factory=LimitsSection)
    hooks: HooksSection = field(default_factory=HooksSection)
    power: PowerSection = field(default_factory=PowerSection)
    gateway: GatewaySection = field(default_factory=GatewaySection)
    events: EventsSection = field(default_factory=EventsSection)
    log: LoggingSection = field(default_factory=LoggingSection)

    def __post_init__(self) -> None:
        if self.gateway.listen is not None:
            split_address("gateway.listen", self.gateway.listen)  # raises if it is malformed
        if len(str(self.socket_path)) > 101:
            raise InvalidConfig(
                "node.data_dir",
                self.node.data_dir,
                "The path is too long for the agent's socket. Use a shorter path, or set api.unix_socket.",
            )

    @property
    def node_name(self) -> str:
        return self.node.name or host_name()

    def node_labels(self) -> dict[str, str]:
        """Return the operator's labels for this node. Raises InvalidConfig if the topology file is invalid."""
        path = self.node.topology_file
        topology_labels = read_topology_labels(path, self.node_name) if path else {}
        return topology_labels | self.node.labels

    def constraint_labels(self) -> dict[str, str]:
        """Return the labels that the constraints of host settings can test. Operators cannot change them."""
        return {"node": self.node_name, **self.node_labels()}

    def with_node_name(self, name: str) -> AgentConfig:
        return replace(self, node=replace(self.node, name=name))

    @property
    def data_dir(self) -> Path:
        return Path(self.node.data_dir)

    def is_diskless(self) -> bool:
        """Return whether a reboot erases the data directory."""
        if self.node.diskless is None:
            return is_in_memory(self.data_dir)
        return self.node.diskless

    @property
    def socket_path(self) -> Path:
        if self.api.unix_socket:
            return Path(self.api.unix_socket)
        return self.data_dir / "run" / "api.sock"

    @property
    def users_socket(self) -> Path | None:
        if self.host.users == ():
            return None
        if self.host.socket:
            return Path(self.host.socket)
        if self.node.data_dir != NodeSection().data_dir:
            return None
        return Path(USERS_SOCKET)

    @property
    def key_file(self) -> Path:
        return Path(self.cluster.key_file or self.data_dir / "cluster.key")

    def lacks_key(self) -> bool:
        """Return whether `cluster_keys` would generate a key. Raises InvalidConfig if the seeds would reject it."""
        if self.cluster.key_file is not None or os.path.exists(self.key_file):
            return is_placeholder(self.key_file)
        if self.cluster.seeds:
            reason = "A node with seeds needs their key. Set it to a copy of that key, or run `fofoca cluster join`."
            raise InvalidConfig(CONFIG_FIELD, "", reason)
        return True

    def cluster_keys(self) -> ClusterKeys:
        """Return the cluster's keys, and first generate one if the node has none. Raises InvalidConfig."""
        if self.lacks_key():
            generate_key(self.key_file)
        return read_keys(self.key_file)


def load(path: Path) -> AgentConfig:
    try:
        tables = read_toml(path)
    except OSError as error:
        raise InvalidConfig("config", str(path), f"The file cannot be read: {error.strerror}.") from None
    except BadText as error:
        raise InvalidConfig("config", str(path), f"The file must be valid TOML: {error}.") from None
    return from_tables(tables)


def from_tables(tables: Mapping[str, Any]) -> AgentConfig:
    sections = {section.section: section for section in all_sections()}
    values: dict[str, Any] = {
        name: sections[name].read(table) for name, table in known_entries(tables, sections).items()
    }
    return AgentConfig(**values)


def all_sections() -> list[type[Section]]:
    return list(typing.get_type_hints(AgentConfig).values())
