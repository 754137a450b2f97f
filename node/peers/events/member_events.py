"""Turn gossip's membership changes into events about nodes that go down, fail, leave or return.

Every node records these events, so they survive whichever nodes remain. A shared key identifies the duplicates.
A node that reaches only a minority may itself be isolated, so its events do not state that the others have failed.
"""

from collections.abc import Callable, Collection, Sequence

from cluster import Member, MemberChanged, StateChanged, Status
from scheduler.model.errors import BadMessage
from scheduler.model.gossip import REPORT_KEY, decode_gossip
from scheduler.model.notice import Notice, NoticeKind, format_notice_text
from scheduler.model.report import Report
from scheduler.placement.requirements import failover_host

ABSENT_MAX = 10_000

_ABSENCE_EVENTS = {
    Status.DOWN: (NoticeKind.NODE_DOWN, "agent is down but the host responds; its tasks continue"),
    Status.FAILED: (NoticeKind.NODE_LOST, "failed: the node is unreachable"),
    Status.LEFT: (NoticeKind.NODE_LEFT, "agent stopped; its tasks continue"),
}
_AFTER_FAILURE_EVENTS = {
    Status.DOWN: (NoticeKind.NODE_DOWN, "its failover agent stopped; waiting for the node's own agent"),
    Status.LEFT: (NoticeKind.NODE_LEFT, "removed from the cluster"),
}
"""The events for a member whose host had failed, and whose tasks therefore do not continue.

Such a member goes down when its failover agent stops, because the host of that agent still responds.
"""


class MemberEvents:
    """Emits events for the membership changes that the node `observer` sees. `emit` receives them.

    `asleep` is a live view of the hosts that are switched off on purpose. They cause no events, and do not count.
    """

    def __init__(self, observer: str, emit: Callable[[Sequence[Notice]], None], asleep: Collection[str] = ()) -> None:
        self._asleep = asleep
        self._observer = observer
        self._responding: set[str] = {observer}
        self._silent: set[str] = set()
        self._lost_in_minority: set[str] = set()
        self._emit = emit
        self._absent: dict[str, Member] = {}
        """The absent members, as they were when they became absent."""
        self._unconfirmed: dict[str, Member] = {}
        """Failed nodes whose name reappeared at another address.

        Their first report shows whether that is only a failover agent.
        """

    def on_member(self, change: MemberChanged) -> None:
        """Handle a membership change. A member that this agent sees for the first time produces no event."""
        member = change.member
        former = self._absent.get(change.member.name)
        self._track_reachability(change)
        if member.name in self._asleep:
            self._silent.discard(member.name)
        elif change.new is None:
            self._lost_in_minority.discard(member.name)
            self._unconfirmed.pop(member.name, None)
        elif member.state in _ABSENCE_EVENTS:
            self._unconfirmed.pop(member.name, None)
            self._absent[member.name] = member
            if len(self._absent) > ABSENT_MAX:
                del self._absent[next(iter(self._absent))]
            if change.old is not None and (former is None or former.state is not member.state):
                old_state = former.state if former is not None else change.old  # a departing failover agent was alive
                if old_state is Status.FAILED and member.state in _AFTER_FAILURE_EVENTS:
                    kind, text = _AFTER_FAILURE_EVENTS[member.state]
                else:
                    kind, text = _ABSENCE_EVENTS[member.state]
                if member.state is Status.FAILED:
                    self._emit_failure(member, text)
                else:
                    self._emit_event(member, kind, text)
        elif member.state is Status.ALIVE and former is not None:
            if former.state is Status.FAILED and former.address != member.address:
                self._unconfirmed[member.name] = member
            else:
                self._mark_back(member)

    def on_state(self, change: StateChanged) -> None:
        """Use a reappeared member's first report to tell whether it has returned or was taken over."""
        if change.key != REPORT_KEY or change.value is None or change.name not in self._unconfirmed:
            return
        member = self._unconfirmed.pop(change.name)
        if node := failover_node(change.value):
            self._emit_event(member, NoticeKind.NODE_LOST, f"still failed: {node} manages the records of its jobs")
        else:
            self._mark_back(member)

    def _track_reachability(self, change: MemberChanged) -> None:
        name = change.member.name
        self._responding.discard(name)
        self._silent.discard(name)
        if change.new in (Status.ALIVE, Status.DOWN):
            self._responding.add(name)
        elif change.new in (Status.SUSPECT, Status.FAILED):
            self._silent.add(name)

    def _emit_failure(self, member: Member, text: str) -> None:
        responding = len(self._responding)
        total = responding + len(self._silent)
        if 2 * responding >= total:
            self._emit_event(member, NoticeKind.NODE_LOST, f"{text} from {self._observer}")
            return
        self._lost_in_minority.add(member.name)
        claim = f"unreachable from {self._observer}, which may be isolated: it sees {responding} of {total} nodes"
        self._emit_event(member, NoticeKind.NODE_LOST, claim)

    def _mark_back(self, member: Member) -> None:
        self._absent.pop(member.name, None)
        self._unconfirmed.pop(member.name, None)
        text = f"back in contact with {self._observer}" if member.name in self._lost_in_minority else "back"
        self._lost_in_minority.discard(member.name)
        self._emit_event(member, NoticeKind.NODE_BACK, text)

    def _emit_event(self, member: Member, kind: NoticeKind, text: str) -> None:
        key = f"{member.name} {member.boot_epoch} {member.incarnation} {member.state}"
        self._emit([Notice(kind, format_notice_text(text), node=member.name, key=key)])


def failover_node(report: bytes) -> str:
    """Return the node that runs the failover agent which gossiped a report, or "" for any other report."""
    try:
        return failover_host(decode_gossip(report, Report))
    except BadMessage:  # the scheduler also receives it and logs the error
        return ""
