"""Turn a cluster's high availability on or off, and wait until the change is complete.

In a highly available cluster, jobs survive the loss of their home node.
"""

import time
from collections.abc import Callable, Sequence

from fofoca.documents import ClusterDocument
from node.base.errors import ClientError
lazy from fofoca.transport.agents import Agents

MIGRATION_TIMEOUT_S = 120.0
POLL_INTERVAL_S = 0.5


class MigrationTimeout(ClientError):
    """The change was accepted, but job records were still being migrated when the wait timed out."""


def set_high_availability(
    agents: Agents, *, protected: bool, hosts: Sequence[str] = (), on_poll: Callable[[], None] = lambda: None
) -> ClusterDocument:
    """Request the change, wait until all job records are migrated, and return the result of `GET /v1/cluster`.

    `on_poll` is called between polls and can raise an exception to abort the wait. Raises ClientError if a request
    fails or the wait times out.
    """
    agents.post_cluster_protection({"protected": protected, "hosts": list(hosts)})
    deadline_s = time.monotonic() + MIGRATION_TIMEOUT_S
    while True:
        status = agents.get_cluster().json()
        if status["protected"] == protected and not status["moving"]:
            return status
        if time.monotonic() > deadline_s:
            raise MigrationTimeout(
                f"The job records of {', '.join(status['moving'])} are still being migrated. "
                "Run `fofoca cluster` to check the progress."
            )
        on_poll()
        time.sleep(POLL_INTERVAL_S)
