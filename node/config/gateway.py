"""The `[gateway]` configuration section: the gateway's address, trusted reverse proxies, limits and timeouts."""

import ipaddress
from dataclasses import dataclass

from node.base.errors import InvalidConfig
from node.config.section import PATH, Section, setting


@dataclass(frozen=True, kw_only=True)
class GatewaySection(
    Section,
    name="gateway",
    about="The HTTP gateway, which starts or wakes a site's container when a request arrives and forwards the request "
    "to it. These settings override the [cluster's](settings.md#hosts) on one host.",
):
    listen: str | None = setting(
        None,
        "Address (`host:port`) that the gateway listens on.",
        trade_off="Its clients can reach all sites. Behind a reverse proxy, use an address that only the proxy can "
        "connect to.",
        unset="the node's address with the `port` of `gateway/default`. Without that, the node has no gateway",
    )
    catalogue: str | None = setting(
        None,
        "File with applications that replace or add to those of `fofoca app load`. docs/guides/sites.md describes it.",
        unset="the cluster's applications",
        **PATH,
    )
    front_ends: tuple[str, ...] = setting(
        (),
        'Networks of trusted reverse proxies, such as ["10.0.0.0/24"]. Their request headers (such as X-Backend) can '
        "create and change the sites of any user. A client with a token of role `gateway` is also a trusted proxy.",
        trade_off="Anyone in these networks can start containers as any user.",
        unset="only clients with a token of role `gateway`",
    )
    mode: str = setting(
        "forward",
        "How the gateway handles a request once its site is running. `forward` proxies the request. "
        "`answer` returns the site's address to a reverse proxy, which then proxies the request itself.",
        choices=("forward", "answer"),
    )
    hold_s: float = setting(
        30.0,
        "How long a request waits for its site to start. After that, the gateway responds with 503 and Retry-After.",
        trade_off="A longer wait fails fewer requests but keeps more connections open.",
        low=0,
        high=60,
    )
    browser_hold_s: float = setting(
        5.0,
        "How long a browser request (GET with Accept: text/html) waits for its site to start. "
        "After that, the browser gets a waiting page that reloads itself.",
        trade_off="A longer wait leaves the browser blank for longer. "
        "A shorter one shows the waiting page even for sites "
        "that start quickly.",
        low=0,
        high=60,
    )
    sites_max: int = setting(
        10_000,
        "Maximum number of sites that this node manages, including sleeping sites. Each uses about 5 KB.",
        low=1,
        high=1_000_000,
    )
    sites_per_user_max: int = setting(
        100,
        "Maximum number of sites per user, including sleeping sites. One node manages and counts all sites of a user.",
        low=1,
        high=1_000_000,
    )
    sites_up_per_user_max: int = setting(
        100,
        "Maximum number of running sites per user. Frozen sites count, because they use memory.",
        low=1,
        high=1_000_000,
    )

    connections_max: int = setting(
        2_000,
        "Maximum number of client connections. At the limit, the longest-idle connection is closed and new ones wait "
        "in the kernel's queue.",
        trade_off="Each connection uses about 50 KB and one file descriptor, or two while a request is being "
        "forwarded.",
        low=8,
        high=100_000,
    )
    client_connections_max: int = setting(
        256,
        "Maximum number of connections from one address (for IPv6, one /64). Trusted reverse proxies are exempt.",
        low=1,
        high=100_000,
    )
    waiting_max: int = setting(
        1_000,
        "Maximum number of requests that wait for their sites to start. Further clients get a response to retry later.",
        low=0,
    )
    site_waiting_max: int = setting(250, "Maximum number of waiting requests per site.", low=0)
    site_requests_max: int = setting(
        500,
        "Maximum number of concurrently forwarded requests per site.",
        trade_off="A busy or stuck site can use this many of the connections in gateway.connections_max.",
        low=1,
    )
    head_bytes_max: int = setting(16 << 10, "Maximum size of a request's headers.", low=1 << 10, high=256 << 10)
    fields_max: int = setting(100, "Maximum number of header fields in a request.", low=10, high=1_000)
    body_bytes_max: int = setting(4 << 30, "Maximum body size of a forwarded request.", low=0, high=1 << 50)
    head_timeout_s: float = setting(
        10.0, "How long a client may take to send a request's headers, measured from the first byte.", low=0.1, high=600
    )
    stall_timeout_s: float = setting(
        30.0, "How long the transfer of a request or response body may stall.", low=0.1, high=3_600
    )
    keep_alive_s: float = setting(60.0, "How long a client connection may be idle.", low=0.1, high=3_600)
    connect_timeout_s: float = setting(
        5.0,
        "How long a running site may fail to accept connections before the gateway notifies the site's controller.",
        low=0.1,
        high=60,
    )
    answer_timeout_s: float = setting(
        60.0, "How long an application may take to start or continue its response.", low=0.1, high=3_600
    )
    tunnel_idle_s: float = setting(3_600.0, "How long a WebSocket may be idle.", low=0.1, high=7 * 86_400)
    drain_timeout_s: float = setting(
        600.0,
        "How long a site's replaced container may keep running to finish its open requests.",
        trade_off="A longer timeout interrupts fewer downloads and WebSockets, but keeps old versions and drained "
        "nodes in "
        "use.",
        low=5,
        high=86_400,
    )
    stop_grace_s: float = setting(10.0, "How long open requests may continue when the agent stops.", low=0, high=600)
    access_log: bool = setting(False, "Whether to write every request to the agent's log.")

    inside_port: int = setting(
        8651,
        "Port on the address of each container bridge at which a container can report that its site is busy.",
        low=1,
        high=65_535,
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        for text in self.front_ends:
            try:
                ipaddress.ip_network(text)
            except ValueError:
                raise InvalidConfig("gateway.front_ends", text, "Use a network such as 10.0.0.0/24.") from None
