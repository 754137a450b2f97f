"""The stored form of an event, and the types for filtering and paging events."""

from collections.abc import Sequence

import msgspec

from scheduler.model.notice import Notice

PAGE_MAX = 10_000


class Event(msgspec.Struct, frozen=True, array_like=True):
    """A notice with its time and the node that emitted it.

    `position` orders the events of that node. It is the time in microseconds, but always increases, even if the clock
    is set back.
    """

    position: int
    unix_s: float
    notice: Notice
    source: str = ""


class EventFilter(msgspec.Struct, frozen=True, array_like=True):
    """Selects events. Empty fields match everything.

    `kinds` contains full kinds such as `task.ended`, or prefixes such as `task`. If `owner` is set, `service` refers to
    that user's service.
    """

    owner: str = ""
    job: int = 0
    node: str = ""
    service: str = ""
    kinds: tuple[str, ...] = ()
    since_unix_s: float = 0.0

    def matches(self, event: Event) -> bool:
        notice = event.notice
        return (
            self.owner in ("", notice.owner)
            and self.job in (0, notice.job)
            and self.node in ("", notice.node)
            and self.service in ("", notice.service)
            and event.unix_s >= self.since_unix_s
            and (
                not self.kinds or any(notice.kind == kind or notice.kind.startswith(f"{kind}.") for kind in self.kinds)
            )
        )


class EventQuery(msgspec.Struct, frozen=True, array_like=True):
    """A request for the first `limit` of a node's events after a position, or the last if `newest` is true.

    If there are none, the node waits up to `wait_s` for the first.
    """

    event_filter: EventFilter = EventFilter()
    after: int = 0
    limit: int = PAGE_MAX
    newest: bool = False
    wait_s: float = 0.0


class EventPage(msgspec.Struct, frozen=True, array_like=True):
    """Events in order. There are no other matching events up to position `until`."""

    events: Sequence[Event]
    until: int
