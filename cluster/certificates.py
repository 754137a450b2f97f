"""Decide when to request certificates from an ACME server.

Let's Encrypt allows an account five failed validations per host name in an hour, and 300 orders in three hours. It also
suspends a name after about 1,000 consecutive failures.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import msgspec

HOUR_S = 3_600.0
DAY_S = 86_400.0
FIRST_RETRIES_S = (60.0, 540.0, 1_200.0, 2_100.0)
HOURLY_ATTEMPTS_MAX = 168
RETRY_SPACING_S = 120.0
"""The time between the retries of different names, so that many failing names leave orders for the others."""
BATCH_MAX = 10
EXPIRY_WARNING_S_MAX = 14 * DAY_S


class Validity(NamedTuple):
    """The period in which a certificate is valid."""

    start_unix_s: float
    end_unix_s: float

    def needs_renewal(self, unix_s: float) -> bool:
        return self.end_unix_s - unix_s < (self.end_unix_s - self.start_unix_s) / 3

    def expires_soon(self, unix_s: float) -> bool:
        """Return whether a renewal is long overdue."""
        return self.end_unix_s - unix_s < min(EXPIRY_WARNING_S_MAX, (self.end_unix_s - self.start_unix_s) / 6)


class Attempts(msgspec.Struct, frozen=True):
    """The requests for one host name since its last certificate. A request counts from its start."""

    settings_digest: str
    """Identifies the settings of these requests. A change of the settings may have removed the cause of the error."""
    count: int
    last_unix_s: float
    error: str = ""

    @property
    def retry_unix_s(self) -> float:
        if self.count <= len(FIRST_RETRIES_S):
            return self.last_unix_s + FIRST_RETRIES_S[self.count - 1]
        return self.last_unix_s + (HOUR_S if self.count < HOURLY_ATTEMPTS_MAX else DAY_S)


def next_batch(wanted: Sequence[str], attempts: Mapping[str, Attempts], unix_s: float) -> list[str]:
    """Return the names to request now, out of those that lack a certificate or need a renewal."""
    untried_hosts = [host for host in wanted if host not in attempts]
    if untried_hosts:
        return untried_hosts[:BATCH_MAX]
    if any(entry.count > 1 and abs(unix_s - entry.last_unix_s) < RETRY_SPACING_S for entry in attempts.values()):
        return []
    # An attempt far in the future means that a clock was set back.
    due = [host for host in wanted if not attempts[host].last_unix_s - HOUR_S < unix_s < attempts[host].retry_unix_s]
    due.sort(key=lambda host: attempts[host].retry_unix_s)
    return due[:1]
