"""The state that all connections of a door share."""

from __future__ import annotations

import msgspec

from node.base.config.gateway import DoorSection
from node.gateway.proxy.connection_pool import BackendPool
from node.gateway.proxy.limits import ConcurrencyLimits
from node.gateway.proxy.metrics import DoorMetrics
from node.gateway.proxy.site_waker import Activator
from node.gateway.proxy.trusted_proxies import FrontEnds
from node.gateway.sites.directory import SiteDirectory


class DoorState(msgspec.Struct, frozen=True):
    """The parts of a door. `request_limits` bounds the requests of a site that are carried at once."""

    config: DoorSection
    sites: SiteDirectory
    activator: Activator
    front_ends: FrontEnds
    backends: BackendPool
    request_limits: ConcurrencyLimits
    metrics: DoorMetrics = msgspec.field(default_factory=DoorMetrics)
