"""Stop all containers of an agent before the host shuts down.

Each container gets its own grace period and is recorded as lost. Otherwise it would be killed with the host, with no
time to save its work. The agent has already stopped at this point, and the tasks' home nodes decide what happens to
them.
"""

import signal
from collections.abc import Iterable
from pathlib import Path

import trio

from node.containers.runtime import supervisor
from node.containers.runtime.directory import ContainerDirectory, all_directories
from node.containers.runtime.index import WARM_PREFIX


def running_containers(containers: Path) -> list[ContainerDirectory]:
    if not containers.is_dir():
        return []
    return [directory for directory in all_directories(containers) if directory.is_locked()]


async def stop_all(containers: Iterable[ContainerDirectory]) -> None:
    """Stop the tasks, and then the warm containers, whose end would cut the grace period of their guests short."""
    directories = list(containers)
    for is_warm in (False, True):
        async with trio.open_nursery() as nursery:
            for container in directories:
                if container.name.startswith(WARM_PREFIX) == is_warm:
                    nursery.start_soon(_stop, container)


async def _stop(container: ContainerDirectory) -> None:
    """Stop one container. A supervisor that holds its lock but has not written its pid cannot be signalled yet."""
    while not supervisor.send_signal(container, signal.SIGTERM) and container.is_locked():  # noqa: ASYNC110
        await trio.sleep(supervisor.POLL_INTERVAL_S)
    await supervisor.wait_gone(container)


def invisible_containers(containers: Iterable[ContainerDirectory]) -> list[str]:
    """Return the names of the containers whose supervisor is not visible in this pid namespace."""
    supervisors = ((container, container.supervisor_pid()) for container in containers)
    return [
        directory.name
        for directory, pid in supervisors
        if pid and not supervisor.holds_lock(directory, pid) and directory.is_locked()
    ]
