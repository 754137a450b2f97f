"""A pool of idle keep-alive connections to containers.

A pooled connection is keyed by one run of one site. If another container later gets the same address, the connection is
never used for it.
"""

from typing import NamedTuple

import trio

from node.base.aligned_sleep import aligned_sleep
from node.base.http.connections import connect_to_ip
from node.base.http.streams import StreamPool
from node.gateway.proxy.stream import GatewayStream
from scheduler.model.site import SiteView

IDLE_S = 15.0
IDLE_PER_ADDRESS_MAX = 32
IDLE_MAX = 512
SWEEP_S = 5.0


class BackendAddress(NamedTuple):
    """The address at which one run of a site's container listens."""

    key: str
    job: int
    host: str
    port: int


class BackendPool(StreamPool[BackendAddress, GatewayStream]):
    def __init__(self) -> None:
        super().__init__(IDLE_PER_ADDRESS_MAX, IDLE_MAX)

    async def sweep(self) -> None:
        while True:
            await aligned_sleep(SWEEP_S)
            self.close(before_s=trio.current_time() - IDLE_S)


def address_of(view: SiteView) -> BackendAddress:
    return BackendAddress(view.key, view.job, view.address, view.port)


async def connect(address: BackendAddress, timeout_s: float) -> GatewayStream:
    """Open a connection to a backend. Raises OSError on failure or timeout."""
    try:
        with trio.fail_after(timeout_s):
            return GatewayStream(await connect_to_ip(address.host, address.port))
    except trio.TooSlowError:
        raise TimeoutError(f"connection timed out after {timeout_s:g} s") from None
