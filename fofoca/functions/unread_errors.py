"""Report a call's error to a program that reads no results, and so relies on the effects of its calls."""

from __future__ import annotations

from fofoca.errors import ClientError

REMOTE_CAUSES = (ClientError, OSError, ImportError)
"""The errors that a call can have only because it runs in a task. The standard executors ignore all unread errors."""


class UnreadErrors:
    """Keeps the first such error of one executor, until the program has received any error of a call."""

    def __init__(self) -> None:
        self._first: BaseException | None = None
        self._is_reported = False

    def add(self, error: BaseException | None) -> None:
        if isinstance(error, REMOTE_CAUSES) and self._first is None and not self._is_reported:
            self._first = error

    def mark_reported(self) -> None:
        self._first = None
        self._is_reported = True

    def raise_first(self) -> None:
        if (error := self._first) is not None and not self._is_reported:
            self.mark_reported()
            error.add_note("The executor raises this error of a call, because the program has not read its result.")
            raise error
