"""Ends all containers of an agent before their host is shut down, each with its own grace, and each counts as lost.

Without this the containers would be killed with the host, with no time to save their work. May not know the agent,
which has been stopped by then, nor what becomes of the tasks, which is up to their homes.
"""

from __future__ import annotations

import signal
from collections.abc import Iterable
from pathlib import Path

import trio

from node.containers.runtime import supervisor
from node.containers.runtime.directory import ContainerDirectory, all_directories


def running_containers(containers: Path) -> list[ContainerDirectory]:
    return [each for each in all_directories(containers) if each.is_locked()] if containers.is_dir() else []


async def stop_all(containers: Iterable[ContainerDirectory]) -> None:
    async with trio.open_nursery() as nursery:
        for each in containers:
            nursery.start_soon(_stop, each)


async def _stop(container: ContainerDirectory) -> None:
    """End one container. A supervisor that has its lock but not yet its pid needs a moment before it listens."""
    while not supervisor.send_signal(container, signal.SIGTERM) and container.is_locked():  # noqa: ASYNC110
        await trio.sleep(supervisor.POLL_INTERVAL_S)
    await supervisor.wait_gone(container)


def invisible_containers(containers: Iterable[ContainerDirectory]) -> list[str]:
    """Return the names of those whose supervisor can't be reached from this process namespace."""
    supervisors = ((each, each.supervisor_pid()) for each in containers)
    return [each.name for each, pid in supervisors if pid and not supervisor.holds_lock(each, pid) and each.is_locked()]
