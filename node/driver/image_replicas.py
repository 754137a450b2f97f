"""Maintain the copies of every imported image that a job, a service, a schedule or a site needs.

Each node checks the images of the workloads that it controls, and `cluster/copies.py` makes the decisions. Short jobs
cause no copies, because an image must be needed in two consecutive checks.
"""

import random
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field

import trio

from cluster.copies import CopyPlanner, Goal
from node.base import logs
from node.base.errors import Busy, NodeError
from node.images.errors import ImageError
from node.peers.method import TEXT, Method, msgpack
from node.peers.replicator import INTERVAL_S, Replicator
from node.peers.rpc import Peers
from scheduler.model.job import JobSpec
from scheduler.queries.needed_images import images_of

COPY = Method("site.copy", msgpack(list[str]), TEXT)
"""Makes a node fetch images. The response is `STORED` or `FETCHING`."""
STORED = "stored"
FETCHING = "fetching"
COPY_WAIT_S = 2.0
CALL_TIMEOUT_S = 5.0
RECHECK_S = 60.0
SAMPLE_HOSTS = 8
IMPORT_WAIT_S = 20.0
SUBMISSION_WAIT_S = 2.0
"""How long a submission waits for a copy. The copy of a larger image finishes in the background."""

log = logs.get("images")


@dataclass(slots=True)
class _Fetch:
    finished: trio.Event = field(default_factory=trio.Event)
    failure: str = ""


class ImageReplicas:
    """The images as the content of a `Replicator`. Keep `run` running.

    `needed` returns the digests that this node is responsible for.
    `holders` returns the nodes that store a digest. It queries this node and the given ones, or all if given None.
    `is_announced_by` returns whether a node gossips that it stores a digest.
    `fetch` downloads a digest unless it is already stored.
    """

    def __init__(
        self,
        peers: Peers,
        nursery: trio.Nursery,
        *,
        goal: Callable[[], Goal],
        needed: Callable[[], Collection[str]],
        holders: Callable[[str, Sequence[str] | None], Awaitable[Collection[str]]],
        is_announced_by: Callable[[str, str], bool],
        fetch: Callable[[str], Awaitable[object]],
    ) -> None:
        self.needed = needed
        self._peers = peers
        self._nursery = nursery
        self._holders = holders
        self._goal = goal
        self._is_announced_by = is_announced_by
        self._fetch = fetch
        # The replicator rounds both times up to its interval.
        self._planner = CopyPlanner(INTERVAL_S / 2, RECHECK_S - INTERVAL_S / 2)
        self._replicator = Replicator(self, self._planner, goal)
        self.hand_over = self._replicator.hand_over
        self._urgent: set[str] = set()
        self._fetches: dict[str, _Fetch] = {}
        self._one_fetch = trio.CapacityLimiter(1)
        peers.register(COPY, self._on_copy)

    async def run(self) -> None:
        await self._replicator.run()

    def copy_now(self, spec: JobSpec) -> list[trio.Event]:
        """Start to copy a workload's images that have not been counted yet. Return events that are set afterwards."""
        events = []
        for digest in images_of(spec):
            if digest not in self._urgent and not self._planner.holders(digest):
                events.append(self._start_copy(digest))
        return events

    async def copy_for_deferred(self, specs: Iterable[JobSpec]) -> None:
        """Copy the images of the jobs that will not start at once, and wait briefly for the copies."""
        events = []
        for spec in specs:
            if spec.queueing.hold or spec.queueing.begin_unix_s or spec.queueing.after:
                events += self.copy_now(spec)
        with trio.move_on_after(SUBMISSION_WAIT_S):
            for finished in events:
                await finished.wait()

    async def copy_imported(self, digest: str) -> None:
        """Copy a new image, and wait for that unless it takes long."""
        if digest in self._urgent:
            return
        finished = self._start_copy(digest)
        with trio.move_on_after(IMPORT_WAIT_S):
            await finished.wait()

    def _start_copy(self, digest: str) -> trio.Event:
        self._urgent.add(digest)
        finished = trio.Event()
        self._nursery.start_soon(self._ensure, digest, finished)
        return finished

    async def _ensure(self, digest: str, finished: trio.Event) -> None:
        await self._replicator.ensure(digest)
        self._urgent.remove(digest)
        finished.set()

    # --- The content

    async def holders(self, items: Sequence[str]) -> dict[str, Collection[str]]:
        return {digest: await self._enough_holders(digest) for digest in items}

    async def _enough_holders(self, digest: str) -> Collection[str]:
        """Return holders that meet the goal, or else all holders.

        Every node may need the same image, so a routine check must query only a constant number of nodes.
        """
        goal = self._goal()
        likely_hosts = self._likely_holders(digest, goal)
        holders: set[str] = set()
        for hosts in (likely_hosts[: goal.copies], likely_hosts[goal.copies : SAMPLE_HOSTS]):
            holders.update(await self._holders(digest, hosts))
            if holders and not goal.targets(holders):
                return holders
        return await self._holders(digest, None)

    def _likely_holders(self, digest: str, goal: Goal) -> list[str]:
        """Return the other hosts, beginning with those that probably store an image and are not drained."""
        confirmed = self._planner.holders(digest)

        def rank(host: str) -> tuple[bool, bool, float]:
            is_likely = host in confirmed or self._is_announced_by(host, digest)
            return not is_likely, host in goal.leaving, random.random()

        return sorted(goal.hosts - {self._peers.name}, key=rank)

    async def copy(self, item: str, host: str) -> None:
        state = FETCHING
        while state == FETCHING:
            state = await self._peers.call(host, COPY, [item], CALL_TIMEOUT_S)

    async def _on_copy(self, _sender: str, digests: list[str]) -> str:
        for digest in digests:
            if digest not in self._fetches:
                self._fetches[digest] = _Fetch()
                self._nursery.start_soon(self._run_fetch, digest)
        fetches = [self._fetches[digest] for digest in digests]
        with trio.move_on_after(COPY_WAIT_S):
            for fetch in fetches:
                await fetch.finished.wait()
                if fetch.failure:
                    raise Busy(fetch.failure)
            return STORED
        return FETCHING

    async def _run_fetch(self, digest: str) -> None:
        try:
            async with self._one_fetch:
                await self._fetch(digest)
        except (ImageError, NodeError, OSError) as error:
            log.warning("cannot fetch a second copy of an image", image=digest, why=str(error))
            self._fetches[digest].failure = f"cannot fetch the image: {error}"
        self._fetches.pop(digest).finished.set()
