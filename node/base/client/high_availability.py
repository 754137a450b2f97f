"""Has a cluster's jobs survive the loss of their home, or not, and waits until it is so."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from node.base.errors import ClientError

if TYPE_CHECKING:
    from node.base.client.api_client import Agents

MOVES_S_MAX = 120.0
LOOK_S = 0.5


class StillMoving(ClientError):
    """It was ordered, and records are still on their way."""


def order(
    agents: Agents, *, protected: bool, hosts: Sequence[str] = (), meanwhile: Callable[[], None] = lambda: None
) -> Any:
    """Order it, and return what `GET /v1/cluster` says once all records are where they belong. ClientError.

    `meanwhile` is called again and again; what it raises ends the wait.
    """
    agents.post("/v1/cluster/protection", {"protected": protected, "hosts": list(hosts)})
    deadline_s = time.monotonic() + MOVES_S_MAX
    while True:
        told = agents.get("/v1/cluster").json()
        if told["protected"] == protected and not told["moving"]:
            return told
        if time.monotonic() > deadline_s:
            raise StillMoving(
                f"The job records of {', '.join(told['moving'])} are still being migrated. "
                "Run `fofoca cluster` to check the progress."
            )
        meanwhile()
        time.sleep(LOOK_S)
