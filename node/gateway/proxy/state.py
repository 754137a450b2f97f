"""The state that all connections of a gateway share."""

import msgspec

from node.config.gateway import GatewaySection
from node.gateway.proxy.connection_pool import BackendPool
from node.gateway.proxy.limits import ConcurrencyLimits
from node.gateway.proxy.metrics import GatewayMetrics
from node.gateway.proxy.site_waker import SiteWaker
from node.gateway.proxy.trusted_proxies import TrustedProxies
from node.gateway.sites.directory import SiteDirectory


class GatewayState(msgspec.Struct, frozen=True):
    """The components of a gateway. `request_limits` limits the number of concurrent requests per site."""

    config: GatewaySection
    sites: SiteDirectory
    waker: SiteWaker
    trusted_proxies: TrustedProxies
    backends: BackendPool
    request_limits: ConcurrencyLimits
    metrics: GatewayMetrics = msgspec.field(default_factory=GatewayMetrics)
