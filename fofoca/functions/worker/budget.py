"""Limit the time of a job that several calls share. See `dispatcher.py`."""

from __future__ import annotations

import os
import pickle

TYPE_CHECKING = False
if TYPE_CHECKING:
    pass

BUDGET_S = 1.0
"""The time after which a job starts no further call of `submit`."""
REPORT = b"fofoca: A call is slow, so the client moves the remaining calls to other jobs. State: "
REPORT_BYTES_MAX = 256 << 10


class Budget:
    """Limits the time in which calls start, and reports the progress if a call is running when it expires."""

    def __init__(self, secret: bytes) -> None:
        import threading

        self._secret = secret
        self._started = 0
        self._is_spent = False
        self._records: list[bytes] = []
        self._size = 0
        self._lock = threading.Lock()
        self._stderr = os.dup(2)  # A call may redirect it.
        self.timer = threading.Timer(BUDGET_S, self._expire)
        self.timer.daemon = True

    def start_call(self) -> bool:
        with self._lock:
            if self._is_spent:
                return False
            self._started += 1
            return True

    def add(self, record: bytes) -> None:
        is_in_file = isinstance(pickle.loads(record)[0], str)  # noqa: S301
        # A report cannot carry a file, so such a record counts as too large. That also omits all later records.
        self._size += REPORT_BYTES_MAX + 1 if is_in_file else len(record)
        if self._size <= REPORT_BYTES_MAX:
            self._records.append(record)

    def _expire(self) -> None:
        with self._lock:
            self._is_spent = True
        line = format_report(self._secret, self._started, b"".join(self._records))
        while line:
            written_bytes = os.write(self._stderr, line)
            line = line[written_bytes:]


def sign(secret: bytes, text: bytes) -> bytes:
    import hmac

    return hmac.new(secret, text, "sha256").hexdigest().encode()


def format_report(secret: bytes, started: int, records: bytes) -> bytes:
    """Return the line that reports a slow call. Its two parts are signed separately, because it may be cut."""
    import binascii

    parts = b"%d" % started, binascii.b2a_base64(records, newline=False)
    signed_parts = [b"%b %b" % (sign(secret, part), part) for part in parts]
    return b"\n%b%b\n" % (REPORT, b" ".join(signed_parts))
