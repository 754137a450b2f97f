"""Move an instance of a service to a chosen node.

The replacement is a job of its own, because a new attempt of the same job would fence the old one, which must continue
if the replacement fails. The rollout does not see the replacement until it is ready.

Moves are not stored. A controller that restarts or takes over finds one instance too many, and stops an unready one
first. The operation then requests the move again.
"""

import dataclasses
from collections.abc import Callable
from dataclasses import dataclass

from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.core.rollout import STUCK_S, RolloutInstance
from scheduler.model.errors import SchedulerError
from scheduler.model.events import SubmitJob
from scheduler.model.job import Constraint, JobSpec, Operator
from scheduler.model.notice import Notice, NoticeKind, format_notice_text
from scheduler.model.rebalance import MoveInstance, MoveStatus
from scheduler.model.service import Service
from scheduler.placement.fit import fits
from scheduler.services.definitions import Definitions
from scheduler.services.instance_spec import NODE, instance_spec, spread_over
from scheduler.settings.gpu_sharing import with_gpu_request
from scheduler.settings.job_policy import OWNER_SUSPENDED, PRIORITY_MAX
from scheduler.settings.shared import Component, Shared
from scheduler.sites.site_state import HomeJobs

CHECK_S = 0.5
PATIENCE_S = 30.0
"""How long a move waits for capacity or for its service. Reports show the effect of the previous move sooner."""
UNSETTLED = "its service is being updated or is not healthy"


def move_obstacle(spec: JobSpec) -> str:
    """Return the reason why the instances of a service with this spec never move, or ""."""
    if spec.deploy.is_global:
        return "a global service runs on every node"
    if spec.files.has_writable_volume or spec.files.personal_volumes or spec.deploy.private_paths:
        return "it has data in a volume"
    if spec.is_sole_writer:
        return "it can write to the host's files"
    if spec.deploy.stop_first:
        return "its update order is stop-first"
    if spec.deploy.no_restart:
        return "it must not be restarted"
    if spec.queueing.licences:
        return "its replacement would need a second licence"
    if spec.queueing.exclusive:
        return "it has a node to itself"
    if any(port.local for port in spec.networking.publish):
        return "it publishes a port only on its own node"
    return ""


@dataclass(slots=True)
class _Move:
    request: MoveInstance
    version: int
    replicas: int
    since_s: float
    replacement: int = 0
    is_stopping: bool = False
    is_finished: bool = False
    failure: str = ""


class InstanceMoves(Component):
    """The latest move of each service that this node controls.

    `adopt` registers a job as an instance of a service, and `stop` stops instances with a reason.
    """

    def __init__(
        self,
        shared: Shared,
        jobs: HomeJobs,
        definitions: Definitions[Service],
        adopt: Callable[[str, int], None],
        stop: Callable[[Effects, Service, list[RolloutInstance], str], None],
    ) -> None:
        super().__init__(shared)
        self._jobs = jobs
        self._definitions = definitions
        self._adopt = adopt
        self._stop = stop
        self._moves: dict[str, _Move] = {}

    def on_move(self, fx: Effects, event: MoveInstance) -> MoveStatus:
        """Begin a move once the service's previous one has finished. Raises UnknownService."""
        service = self._definitions.require(event.service)
        spec = service.spec_of(service.version)
        obstacle = move_obstacle(spec) if spec is not None else UNSETTLED
        if obstacle or service.owner in self._job_policy.suspended:
            return MoveStatus(is_finished=True, failure=obstacle or OWNER_SUSPENDED)
        move = self._moves.get(service.key)
        if move is not None and move.request == event:
            return MoveStatus(move.is_finished, move.replacement, move.failure)
        if move is None or move.is_finished:
            self._moves[service.key] = _Move(event, service.version, service.replicas, fx.now)
            self._timers.set(("service", service.key), fx.now)
        return MoveStatus()

    def forget(self, key: str) -> None:
        self._moves.pop(key, None)

    def advance(self, fx: Effects, service: Service, instances: list[RolloutInstance]) -> list[RolloutInstance]:
        """Take the next step of a service's move, and return the instances as the rollout must see them."""
        move = self._moves.get(service.key)
        if move is None or move.is_finished:
            return instances
        self._timers.set(("service", service.key), fx.now + CHECK_S)
        by_job = {instance.job: instance for instance in instances}
        old = by_job.get(move.request.instance)
        if old is None or old.node == move.request.target:
            _finish_without_source(move, instances)
            return instances
        if old.leaving:
            move.is_stopping = True
        elif not move.replacement:
            self._start(fx, service, move, instances)
        elif not move.is_stopping:
            self._watch(fx, service, move, old=old, new=by_job.get(move.replacement))
        if not move.is_stopping:
            return [instance for instance in instances if instance.job != move.replacement]
        if not old.leaving:
            self._stop(fx, service, [old], f"it was moved to {move.request.target}")
        if not self._view.alive(old.node):
            move.is_finished = True
            move.failure = f"{old.node} is unreachable, so the old instance may still run"
        return [dataclasses.replace(old, leaving=True) if instance is old else instance for instance in instances]

    def _start(self, fx: Effects, service: Service, move: _Move, instances: list[RolloutInstance]) -> None:
        active = [instance for instance in instances if not instance.leaving]
        if reason := self._lasting_problem(service, move):
            self._fail(fx, move, reason)
        elif reason := self._reason_to_wait(service, move, active):
            if fx.now - move.since_s > PATIENCE_S:
                self._fail(fx, move, reason)
        else:
            spec = self._replacement_spec(service, move, active)
            submission = SubmitJob(service.owner, spec, self._wall.unix_s(fx.now), is_replacement=True)
            try:
                move.replacement = self._jobs.submit(fx, submission)
            except SchedulerError as error:
                self._fail(fx, move, f"its replacement was refused: {error}")
            else:
                self._adopt(service.key, move.replacement)
                text = f"moving {service.name} to {move.request.target} to replace job {move.request.instance}"
                _notify(fx, service, move, text, job=move.replacement, node=move.request.target)

    def _lasting_problem(self, service: Service, move: _Move) -> str:
        if (service.version, service.replicas) != (move.version, move.replicas):
            return "its service was changed"
        target = self._view.get(move.request.target)
        if target is not None and target.usable:
            return ""
        return f"{move.request.target} is unavailable"

    def _reason_to_wait(self, service: Service, move: _Move, active: list[RolloutInstance]) -> str:
        spec = service.spec_of(service.version)
        is_settled = all(instance.ready and instance.version == service.version for instance in active)
        if spec is None or not is_settled or len(active) != service.replicas:
            return UNSETTLED
        target = self._view.get(move.request.target)
        if target is None or not fits(with_gpu_request(self._settings, service.owner, spec).request, target.free):
            return f"{move.request.target} no longer has the capacity"
        return ""

    def _replacement_spec(self, service: Service, move: _Move, active: list[RolloutInstance]) -> JobSpec:
        """Return a spec that only prefers the target, so that the instance can restart elsewhere if that host fails."""
        spec = service.spec_of(service.version)
        assert spec is not None
        in_partition = replace(spec, constraints=(*spec.constraints, *self._job_policy.partition_constraints(spec)))
        nodes = [instance.node for instance in active if instance.job != move.request.instance]
        spec = instance_spec(service, service.version, spread_over(in_partition, self._view, nodes))
        on_target = Constraint(NODE, Operator.IN, (move.request.target,), soft=True)
        return replace(spec, constraints=(on_target, *spec.constraints), priority=PRIORITY_MAX)

    def _watch(
        self, fx: Effects, service: Service, move: _Move, old: RolloutInstance, new: RolloutInstance | None
    ) -> None:
        reason = self._lasting_problem(service, move) or _replacement_problem(move, new, fx.now)
        if reason:
            self._fail(fx, move, reason)
        elif new is not None and new.ready:
            move.is_stopping = True
            text = f"moved {service.name} from {old.node} to {move.request.target} as job {move.replacement}"
            _notify(fx, service, move, text, job=old.job, node=old.node)

    def _fail(self, fx: Effects, move: _Move, reason: str) -> None:
        move.is_finished = True
        move.failure = reason
        if move.replacement:
            self._jobs.cancel_unfinished(fx, move.replacement)


def _notify(fx: Effects, service: Service, move: _Move, event: str, *, job: int, node: str) -> None:
    text = format_notice_text(event, move.request.reason)
    fx.notify(Notice(NoticeKind.SERVICE_STEP, text, node=node, job=job, owner=service.owner, service=service.name))


def _finish_without_source(move: _Move, instances: list[RolloutInstance]) -> None:
    """Finish a move whose instance has left its node. An earlier controller may have started the replacement."""
    on_target = (instance.job for instance in instances if instance.node == move.request.target)
    move.replacement = move.replacement or max(on_target, default=0)
    move.is_finished = True
    if not move.replacement:
        move.failure = "the instance no longer exists"


def _replacement_problem(move: _Move, new: RolloutInstance | None, now: float) -> str:
    if new is None or new.leaving:
        return "its replacement was stopped"
    if new.failures:
        return f"its replacement failed: {new.why}"
    if new.node not in ("", move.request.target):
        return f"{move.request.target} did not accept its replacement"
    if (new.waits_s or 0.0) > PATIENCE_S:
        return f"its replacement cannot start: {new.why}"
    if not new.ready and now - move.since_s > STUCK_S:
        return f"its replacement was not ready after {STUCK_S / 60:g} minutes: {new.why}"
    return ""
