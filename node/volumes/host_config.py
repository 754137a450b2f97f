"""The host volumes and the gateway settings that apply to this host now: the cluster's, overridden by its file."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from node.config.gateway import GatewaySection
from node.config.host_settings import merged_gateway, merged_volumes, volumes_for
from node.host.mounts.volumes import VolumeRoot, read_roots
from node.store.host_settings import HostSettings
from scheduler.model.spec.files import HOMES
from scheduler.placement.fit import first_unmet


@dataclass(frozen=True)
class HostConfig:
    settings: HostSettings
    own_volumes: Mapping[str, str] = field(default_factory=dict)
    """The host's `files.volumes`."""
    own_gateway: GatewaySection = field(default_factory=GatewaySection)
    labels: Mapping[str, str] = field(default_factory=dict)
    """The result of `AgentConfig.constraint_labels`."""
    address: str | None = None
    """The node's address, or None for a failover agent, which runs no gateway."""
    agent_ports: Collection[int] = ()
    """The ports that the agent uses for other purposes than the gateway."""

    def roots(self) -> dict[str, VolumeRoot]:
        cluster = volumes_for(self.settings.volumes(), self.own_volumes, self.labels)
        return read_roots(merged_volumes(cluster, self.own_volumes))

    def homes(self) -> VolumeRoot | None:
        """Return the definition of `homes`, even if only other hosts provide it."""
        return read_roots(merged_volumes(self.settings.volumes(), self.own_volumes)).get(HOMES)

    def gateway(self) -> GatewaySection:
        gateway = self.settings.gateway()
        address = None if first_unmet(gateway.constraints, self.labels) else self.address
        return merged_gateway(gateway, self.own_gateway, address)
