"""The gateway's metrics and access log."""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

import msgspec

from node.base import logs

TEXT_LENGTH_MAX = 200
GONE_STATUS = 499
"""The status that is logged when the client disconnects before a response starts, as in nginx."""

log = logs.get("door")


class AccessLogEntry(msgspec.Struct):
    """The access log record of one request, which is filled in while the request is served."""

    client: str
    method: str = ""
    host: str = ""
    target: str = ""
    site: str = ""
    owner: str = ""
    status: int = 0
    refused: str = ""
    why: str = ""
    cold_ms: float | None = None
    started_s: float = 0.0
    received_bytes: int = 0
    sent_bytes: int = 0


@dataclass(slots=True)
class GatewayMetrics:
    """The gateway's counters and gauges since it started. `refused` is keyed by problem kind, so it stays small."""

    connections: int = 0
    open_connections: int = 0
    waiting: int = 0
    requests: int = 0
    cold: int = 0
    answered: int = 0
    gone: int = 0
    retried: int = 0
    cut_short: int = 0
    tunnels: int = 0
    refused: Counter[str] = field(default_factory=Counter)
    on_site_request: Callable[[str, str, int, int], None] | None = None
    """Receives the owner and key of a request's site, and the received and sent bytes."""

    def as_dict(self) -> dict[str, int]:
        values = {name: getattr(self, name) for name in self.__slots__ if name not in ("refused", "on_site_request")}
        for kind, count in self.refused.items():
            values[f"refused_{kind.replace('-', '_')}"] = count
        return values

    def add(self, entry: AccessLogEntry) -> None:
        self.requests += 1
        if entry.site and self.on_site_request is not None:
            self.on_site_request(entry.owner, entry.site, entry.received_bytes, entry.sent_bytes)
        if entry.cold_ms is not None:
            self.cold += 1
        if entry.status == GONE_STATUS:
            self.gone += 1
        if entry.refused:
            self.refused[entry.refused] += 1


def write_access_log(entry: AccessLogEntry, now_s: float) -> None:
    details: dict[str, object] = {}
    if entry.cold_ms is not None:
        details["cold_ms"] = round(entry.cold_ms)
    if entry.refused:
        details["refused"] = entry.refused
        details["why"] = entry.why[:TEXT_LENGTH_MAX]
    log.info(
        "request",
        client=entry.client,
        method=entry.method,
        host=entry.host,
        target=entry.target[:TEXT_LENGTH_MAX],
        status=entry.status,
        ms=round((now_s - entry.started_s) * 1000, 1),
        received=entry.received_bytes,
        sent=entry.sent_bytes,
        site=entry.site,
        **details,
    )
