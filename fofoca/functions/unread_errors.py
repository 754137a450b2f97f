"""Report a call's error to a program that discards the results, and so relies on the effects of its calls."""

import gc
import weakref

from fofoca.errors import ClientError

REMOTE_CAUSES = (ClientError, OSError, ImportError)
"""The errors that a call can have only because it runs in a task. The standard executors ignore all unread errors."""
KEPT_MAX = 100


class UnreadErrors:
    """Keeps the first such errors of one executor, until the program has received any error of a call."""

    def __init__(self) -> None:
        self._errors: list[tuple[weakref.ref[object], BaseException]] = []
        self._is_reported = False

    def add(self, future: object, error: BaseException | None) -> None:
        if isinstance(error, REMOTE_CAUSES) and not self._is_reported and len(self._errors) < KEPT_MAX:
            self._errors.append((weakref.ref(future), error))

    def mark_reported(self) -> None:
        self._is_reported = True
        self._errors = []

    def raise_discarded(self) -> None:
        """Raise an error whose future is gone. A program that still has the future can read it after the shutdown."""
        if self._errors:
            gc.collect()  # A future and its call refer to each other.
        for future, error in self._errors:
            if future() is None:
                self.mark_reported()
                error.add_note("The executor raises this error of a call, because the program has not read its result.")
                raise error
