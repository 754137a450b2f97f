"""Read the outcome of certificate requests from Caddy's log, which is its only report of them."""

from collections.abc import AsyncIterable, Sequence

import msgspec
import trio

from node.base.plain_text import printable

REQUEST_S_MAX = 300.0
AFTER_FAILURE_S = 50.0
"""Caddy repeats a failed request after a minute, and must be stopped before that."""
LINE_BYTES_MAX = 64 << 10
ERROR_LENGTH_MAX = 400
SUCCESSES = ("certificate obtained successfully", "certificate renewed successfully")


class _Line(msgspec.Struct):
    msg: str = ""
    identifier: str = ""
    error: str = ""


async def read_errors(log: AsyncIterable[bytes | bytearray], hosts: Sequence[str]) -> dict[str, str]:
    """Wait for one request per host name to finish. Return each name's error, or "" for a success."""
    outcomes: dict[str, str] = {}
    last_text = ""
    partial_line = b""
    with trio.move_on_after(REQUEST_S_MAX) as scope:
        async for chunk in log:
            *lines, partial_line = (partial_line[-LINE_BYTES_MAX:] + chunk).split(b"\n")
            for line in map(_parse, lines):
                last_text = line.error or line.msg
                host, error = _outcome(line)
                if host in hosts:
                    outcomes.setdefault(host, error)
                    if error:
                        scope.deadline = min(scope.deadline, trio.current_time() + AFTER_FAILURE_S)
            if len(outcomes) == len(hosts):
                break
    if scope.cancelled_caught:
        default_error = "the ACME server did not finish in time"
    else:
        default_error = f"Caddy exited: {last_text}"
    return {host: printable(outcomes.get(host, default_error)[:ERROR_LENGTH_MAX]) for host in hosts}


def _parse(text: bytes) -> _Line:
    try:
        return msgspec.json.decode(text, type=_Line)
    except msgspec.DecodeError, UnicodeError:  # A fatal error is plain text.
        return _Line(text.decode(errors="replace"))


def _outcome(line: _Line) -> tuple[str, str]:
    """Return the host name whose request this line concludes, or "", and the error."""
    if line.msg in SUCCESSES or line.msg == "could not get certificate from issuer":
        return line.identifier, line.error
    if line.msg == "challenge failed" and line.error:  # The final error of Caddy 2.6 omits this cause.
        return line.identifier, line.error
    if line.msg == "will retry":  # This also covers failures before the order.
        host, _, error = line.error.removeprefix("[").partition("] ")
        return host, error
    return "", ""
