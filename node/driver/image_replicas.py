"""Maintain a second copy of every imported image that an unfinished job, a service or a schedule needs.

Each node checks the images of its own jobs and of the definitions that it controls. `scheduler/needed_images.py` makes
the decisions. Short jobs cause no copies, because an image must be needed in two consecutive rounds. In an HA
cluster, the images of a deferred job are copied before its submission is acknowledged.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable
from dataclasses import dataclass

import trio

from node.base.aligned_sleep import aligned_sleep
from scheduler.model.job import JobSpec
from scheduler.needed_images import copy_target, images_of

INTERVAL_S = 5.0
RECHECK_S = 60.0
"""How often the copies of an image are counted while the hosts stay the same. A copy can be pruned or evicted."""
SUBMISSION_WAIT_S = 2.0
"""How long a submission waits for a copy. The copy of a larger image finishes in the background."""
POLL_S = 0.05
ATTEMPTS_PER_HOST = 5
"""A large image can take several rechecks to arrive, so the same host is chosen this many times."""


@dataclass(slots=True)
class _Progress:
    check_s: float = 0.0
    requests: int = 0


class ImageReplicas:
    """Counts the copies of needed images, and requests a second copy where there is only one.

    `needed` returns the digests that this node is responsible for.
    `hosts` returns the reachable nodes that have a disk of their own.
    `holders` returns the reachable nodes that store a digest.
    `request_copy` makes a node fetch a digest in the background.
    """

    def __init__(
        self,
        needed: Callable[[], Collection[str]],
        hosts: Callable[[], Collection[str]],
        holders: Callable[[str], Awaitable[Collection[str]]],
        request_copy: Callable[[str, str], Awaitable[None]],
    ) -> None:
        self._needed = needed
        self._hosts = hosts
        self._holders = holders
        self._request_copy = request_copy
        self._images: dict[str, _Progress] = {}
        self._last_hosts: set[str] = set()
        self._awaited: set[str] = set()
        """The images that a submission has waited for since the last round."""

    async def copy_for_deferred(self, specs: Iterable[JobSpec]) -> None:
        """Request second copies for the jobs that will not start at once, and wait briefly for them."""
        deferred = (each for each in specs if each.queueing.hold or each.queueing.begin_unix_s or each.queueing.after)
        digests = {digest for spec in deferred for digest in images_of(spec)} - self._awaited
        digests = {each for each in digests if each not in self._images or not self._images[each].check_s}
        if not digests:
            return
        self._awaited |= digests
        hosts = set(self._hosts())
        with trio.move_on_after(SUBMISSION_WAIT_S):
            for digest in sorted(digests):
                if target := copy_target(digest, hosts.intersection(await self._holders(digest)), hosts, 0):
                    await self._request_copy(digest, target)
                    while target not in await self._holders(digest):  # noqa: ASYNC110
                        await trio.sleep(POLL_S)

    async def run(self) -> None:
        """Check the needed images periodically, until cancelled."""
        while True:
            await aligned_sleep(INTERVAL_S)
            await self._check_all()

    async def _check_all(self) -> None:
        previous, self._awaited = self._images, set()
        self._images = {digest: previous.get(digest, _Progress()) for digest in self._needed()}
        if not self._images:
            return
        hosts = set(self._hosts())
        hosts_changed, self._last_hosts = hosts != self._last_hosts, hosts
        for digest, progress in self._images.items():
            if digest in previous and (hosts_changed or trio.current_time() >= progress.check_s):
                progress.check_s = trio.current_time() + RECHECK_S
                holders = hosts.intersection(await self._holders(digest))
                target = copy_target(digest, holders, hosts, progress.requests // ATTEMPTS_PER_HOST)
                progress.requests = progress.requests + 1 if target else 0
                if target:
                    await self._request_copy(digest, target)
