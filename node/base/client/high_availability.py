"""Has a cluster's jobs survive the loss of their home, or not, and waits until it is so."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from node.base.errors import ClientError

if TYPE_CHECKING:
    from node.base.client.api_client import Agents

MIGRATION_TIMEOUT_S = 120.0
POLL_INTERVAL_S = 0.5


class MigrationTimeout(ClientError):
    """It was ordered, and records are still on their way."""


def set_high_availability(
    agents: Agents, *, protected: bool, hosts: Sequence[str] = (), on_poll: Callable[[], None] = lambda: None
) -> Any:
    """Order it, and return what `GET /v1/cluster` says once all records are where they belong. ClientError.

    `meanwhile` is called again and again; what it raises ends the wait.
    """
    agents.post("/v1/cluster/protection", {"protected": protected, "hosts": list(hosts)})
    deadline_s = time.monotonic() + MIGRATION_TIMEOUT_S
    while True:
        status = agents.get("/v1/cluster").json()
        if status["protected"] == protected and not status["moving"]:
            return status
        if time.monotonic() > deadline_s:
            raise MigrationTimeout(
                f"The job records of {', '.join(status['moving'])} are still being migrated. "
                "Run `fofoca cluster` to check the progress."
            )
        on_poll()
        time.sleep(POLL_INTERVAL_S)
