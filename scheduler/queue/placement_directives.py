"""Send placement directives to homes, and claim their capacity until the nodes respond.

A directive is numbered, belongs to one job, and places tasks on one node (or on several for a gang). It is
retransmitted until the home's report shows that it arrived. A node's response follows a report that includes the
admitted tasks, so the response releases the claim. A directive without any response expires after a timeout.
The timeout grows while responses are slow, or an overloaded leader would give the same capacity away twice.
"""

from collections import OrderedDict
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import count

from scheduler.core.effects import Effects
from scheduler.core.response_times import ResponseTimes
from scheduler.model.config import QUICK_RETRY_S
from scheduler.model.messages import PlaceGang, PlaceTasks
from scheduler.model.resources import Resources
from scheduler.placement.cluster_view import claim_key
from scheduler.settings.shared import Component, Shared

UNANSWERED_MAX = 10_000


@dataclass(slots=True)
class Directive:
    """An outstanding placement directive."""

    job: int
    units: int
    """The number of tasks that it places, or 1 for a gang."""
    requests: Mapping[str, Resources]
    """The size of one task on each node."""
    placements: dict[str, int]
    """The number of tasks that each node has not responded for yet."""
    end_s: float
    home: str = ""
    message: PlaceTasks | PlaceGang | None = None


class PlacementDirectives(Component):
    """The outstanding directives by number. Numbers only increase within an epoch."""

    def __init__(self, shared: Shared) -> None:
        super().__init__(shared)
        self._directives: dict[int, Directive] = {}
        self._messages = self._retransmitter(
            "directives", self._send_pending, QUICK_RETRY_S, self._config.go_timeout_s / 5
        )
        self._unanswered: OrderedDict[int, float] = OrderedDict()
        """The issue time of each directive that no node has responded to, even if it has expired."""
        self._response_times = ResponseTimes()
        self.numbers = count(1)
        self.epoch = 0

    def issue(
        self,
        fx: Effects,
        job: int,
        units: int,
        requests: Mapping[str, Resources],
        placements: Mapping[str, int],
        estimate_s: float,
        tags: tuple[str, ...] = (),
    ) -> int:
        """Record a directive to place a job's tasks, count their resources as taken, and return the directive's number.

        `placements` maps each node to its number of tasks. `units` is the total number of tasks, or 1 for a gang.
        `tags` are the affinity tags of one task.
        """
        number = next(self.numbers)
        directive = self._directives[number] = Directive(job, units, requests, dict(placements), fx.now + estimate_s)
        for node, tasks in directive.placements.items():
            amount = self._view.occupied_by(node, requests[node] * tasks)
            self._view.claim(self._key(number, node), node, amount, directive.end_s, tags * tasks)
        timeout_s = max(self._config.go_timeout_s, self._response_times.longest_s(fx.now))
        self._timers.set(("directive_timeout", number), fx.now + timeout_s)
        self._unanswered[number] = fx.now
        if len(self._unanswered) > UNANSWERED_MAX:
            self._unanswered.popitem(last=False)
        return number

    def job_of(self, number: int) -> int:
        return self._directives[number].job

    def add_surplus(self, number: int, node: str, size_bytes: int) -> None:
        """Count the memory that a directive's tasks need beyond their requests against their node's headroom."""
        self._view.add_surplus(self._key(number, node), size_bytes)

    def record_response(self, now: float, number: int) -> None:
        """Measure the time until a node first responds to a directive."""
        issued_s = self._unanswered.pop(number, None)
        if issued_s is not None:
            self._response_times.add(now, now - issued_s)

    def on_processed(self, number: int, node: str, tasks: int) -> None:
        """Stop counting `tasks` tasks of a placement directive as in flight, because the node's report has them."""
        directive = self._directives.get(number)
        if directive is None or node not in directive.placements:
            return
        directive.placements[node] -= tasks
        if directive.placements[node] > 0:
            self._view.resize_claim(self._key(number, node), directive.requests[node] * directive.placements[node])
        else:
            del directive.placements[node]
            self._view.release(self._key(number, node))

    def declined(self, number: int, units: int) -> None:
        """Release the capacity for `units` tasks of a placement directive that the job's home declined.

        A gang counts as one unit, so declining it releases the whole directive.
        """
        directive = self._directives.get(number)
        if directive is None:
            return
        directive.units -= units
        for node in list(directive.placements):
            released = directive.placements[node] if directive.units <= 0 else units
            self.on_processed(number, node, released)

    def expire(self, number: int) -> Directive | None:
        """Remove and return a placement directive that timed out, or None. Its capacity is released."""
        directive = self._drop(number)
        if directive is not None:
            self._messages.acknowledge(directive.home, number)
        return directive

    def clear(self) -> None:
        for number in list(self._directives):
            self._drop(number)
        for node in self._view.nodes():
            self._messages.forget(node.name)

    # --- Sending

    def send(self, number: int, home: str, message: PlaceTasks | PlaceGang) -> None:
        """Send a placement directive to a job's home at the end of the event, after any pending capacity holds."""
        directive = self._directives[number]
        directive.home = home
        directive.message = message
        self._messages.send(home, number)

    def acknowledge(self, home: str, number: int) -> None:
        """Stop retransmitting a placement directive, because the home received it or the job is no longer waiting."""
        self._messages.acknowledge(home, number)

    def on_home_unreachable(self, home: str) -> None:
        """Stop sending directives to an unreachable home."""
        self._messages.forget(home)

    def flush(self, fx: Effects) -> None:
        self._messages.flush(fx)

    # --- Helpers

    def _drop(self, number: int) -> Directive | None:
        directive = self._directives.pop(number, None)
        if directive is not None:
            for node in directive.placements:
                self._view.release(self._key(number, node))
            self._timers.cancel(("directive_timeout", number))
        return directive

    def _send_pending(self, fx: Effects, home: str, numbers: list[int]) -> None:
        for number in numbers:
            directive = self._directives.get(number)
            if directive is not None and directive.message is not None:
                fx.send(home, directive.message)
            else:
                self._messages.acknowledge(home, number)

    def _key(self, number: int, node: str) -> tuple[str, int, int, str]:
        return claim_key(self.epoch, number, node)
