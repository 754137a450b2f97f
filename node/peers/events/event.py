"""The stored form of an event, and the filter by which users choose events."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from scheduler.model.notice import Notice

PAGE_MAX = 10_000


class Event(msgspec.Struct, frozen=True, array_like=True):
    """A notice, when it was told, and by which node.

    `position`: where it stands among that node's events: the time in microseconds, but always greater than the one
    before, whatever becomes of the clock.
    """

    position: int
    unix_s: float
    notice: Notice
    source: str = ""


class EventFilter(msgspec.Struct, frozen=True, array_like=True):
    """Which events a user wants. `kinds`: `task.ended`, or `task` for all of tasks; `service` is one of `owner`'s, if
    given.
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
    """A page of one node's events after a position: the first `limit`, or with `newest` the last.

    `wait_s`: where there are none, wait so long for the first.
    """

    event_filter: EventFilter = EventFilter()
    after: int = 0
    limit: int = PAGE_MAX
    newest: bool = False
    wait_s: float = 0.0


class EventPage(msgspec.Struct, frozen=True, array_like=True):
    """Events in order. There is nothing else that is wanted up to the position `until`."""

    events: Sequence[Event]
    until: int
