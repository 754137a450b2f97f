"""Check the limits that count over all home nodes, with the usage that the queue leader reports."""

from collections.abc import Iterable, Sequence

import trio

from node.base.errors import Busy, PeerError
from node.peers.method import Method, msgpack
from node.peers.rpc import Peers
from scheduler import Scheduler
from scheduler.home.quota_reporter import describe_exhausted, submission_refusal, sum_draws
from scheduler.model.errors import LimitExceeded
from scheduler.model.events import (
    SubmitJob,
)
from scheduler.model.job import JobSpec
from scheduler.model.messages import Draws
from scheduler.model.resources import NOTHING
from scheduler.model.service import service_key
from scheduler.queries.forecast import QuotaHeadroom
from scheduler.settings.quotas import limits_submissions, submission_demands

HEADROOM_METHOD: Method[Draws, QuotaHeadroom] = Method("quotas.headroom", msgpack(Draws), msgpack(QuotaHeadroom))
LEADER_TIMEOUT_S = 5.0


class ClusterLimits:
    def __init__(self, machine: Scheduler, peers: Peers | None) -> None:
        self._machine = machine
        self._peers = peers
        if peers is not None:
            peers.register(HEADROOM_METHOD, self._on_query)

    async def headroom(self, owner: str, spec: JobSpec) -> QuotaHeadroom | None:
        """Request the unused part of a job's quotas from the queue leader. Return None if it cannot report that."""
        return await self._headroom_at_leader(self._machine.quota_draws(owner, spec, trio.current_time()))

    async def check_submissions(self, jobs: Sequence[SubmitJob]) -> None:
        settings = self._machine.cluster_settings
        if not limits_submissions(settings) or not jobs:
            return
        if len(jobs) > 1:
            checked = self._machine.check_submissions(jobs)
        else:
            checked = [self._machine.check_submission(jobs[0])]
        specs = (spec for spec in checked if isinstance(spec, JobSpec))
        await self.check_unfinished(submission_demands(settings, jobs[0].owner, spec) for spec in specs)

    async def check_services(self, *changes: tuple[str, JobSpec, int | None]) -> None:
        """Raise OwnerOverloaded unless all changes fit together. Each is a service's key, spec and replicas."""
        await self.check_unfinished(self._machine.service_growth(*change) for change in changes)

    async def check_site(self, owner: str, spec: JobSpec) -> None:
        """Raise OwnerOverloaded unless the container of a site fits within the limits on unfinished jobs."""
        if limits_submissions(self._machine.cluster_settings):
            await self.check_unfinished([self._machine.service_growth(service_key(owner, ""), spec, 1)])

    async def check_unfinished(self, demands: Iterable[Draws]) -> None:
        """Raise OwnerOverloaded if the demands exceed a limit on unfinished jobs, counted over all home nodes.

        Submissions must not depend on the queue leader. If it does not respond, only this home's jobs count.
        """
        headroom = await self._headroom_at_leader(sum_draws(demands))
        if headroom is not None and not headroom.units:
            raise submission_refusal(self._machine.cluster_settings, headroom.exhausted, headroom.dimension)

    async def _headroom_at_leader(self, draws: Draws) -> QuotaHeadroom | None:
        leader = self._machine.leader
        if not draws or self._peers is None or leader == self._machine.node:
            return self._machine.quota_headroom(draws)
        try:
            return await self._peers.call(leader, HEADROOM_METHOD, draws, LEADER_TIMEOUT_S)
        except PeerError:
            return None

    async def _on_query(self, _sender: str, draws: Draws) -> QuotaHeadroom:
        await trio.lowlevel.checkpoint()
        return self._machine.quota_headroom(draws)

    async def check_resize(self, job_id: int, spec: JobSpec) -> None:
        """Raise LimitExceeded if a job's new size exceeds a limit, counted over all home nodes.

        Raises Busy if the job grows within a limit and the queue leader does not respond.
        """
        if spec.request == self._machine.spec(job_id).request:
            return
        growth = tuple((quota, added) for quota, added in self._machine.resize_growth(job_id, spec) if added != NOTHING)
        if not growth:
            return
        headroom = await self._headroom_at_leader(growth)
        if headroom is None:
            raise Busy(f"Cannot update job {job_id}: the queue leader, which checks limits, is unreachable. Try again.")
        if not headroom.units:
            limit = describe_exhausted(self._machine.cluster_settings, headroom.exhausted, headroom.dimension)
            raise LimitExceeded(f"Cannot update job {job_id}: {limit}.")
