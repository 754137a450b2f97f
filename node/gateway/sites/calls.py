"""The `site.*` calls between nodes.

An error is sent with its kind, so that the caller raises the same exception as a local controller would.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import msgspec

from node.base.errors import (
    Busy,
    CallerError,
    Conflict,
    DiskFull,
    LedgerUnreachable,
    MissingImage,
    NodeError,
    OutcomeUnknown,
    UnknownImage,
    UnknownSite,
)
from node.peers.method import NOTHING, Codec, Method, msgpack, optional
from scheduler.model.errors import OperationNotAllowed, Overloaded, SchedulerError
from scheduler.model.errors import UnknownSite as NotKept
from scheduler.model.site import ControlledSite, HomeClaim, Site, SiteUse, SiteView
from scheduler.sites.claims import SiteClaim

ENTRIES_MAX = 1_000
"""The maximum number of sites in one call."""


class EnsureRequest(msgspec.Struct, frozen=True, array_like=True):
    """A request to create or update a site, and to wake it unless `wake` is False.

    The response is sent when the site is awake or broken, or after `wait_s`.
    """

    site: Site
    wait_s: float
    wake: bool = True
    requested_unix_s: float = 0.0


class SiteKeyRequest(msgspec.Struct, frozen=True, array_like=True):
    """A request about an existing site."""

    key: str
    wait_s: float = 0.0
    reason: str = ""


class UseReport(msgspec.Struct, frozen=True, array_like=True):
    """A site's activity at one gateway: its open connections, the time since its last use, and a busy period.

    `jobs` and `unseen` have the same meaning as in `SiteUsed`.
    """

    key: str
    open: int
    age_s: float = 0.0
    busy_s: float = 0.0
    jobs: tuple[int, ...] = ()
    unseen: bool = False


class SiteUpdate(msgspec.Struct, frozen=True, array_like=True):
    """The new state of a site. `view` is None if the sender no longer controls the site."""

    key: str
    view: SiteView | None = None


class FreezeRequest(msgspec.Struct, frozen=True, array_like=True):
    """A request to freeze or thaw a container."""

    container: str
    frozen: bool


class TakeRequest(msgspec.Struct, frozen=True, array_like=True):
    """The offer of a site's row. `holder` identifies the giver's agent in etcd, and is empty without HA."""

    key: str
    row: bytes
    holder: bytes


class SiteResponse(msgspec.Struct, frozen=True, array_like=True):
    """The response to a site call: the site's state, an error, or a redirect to another node."""

    view: SiteView | None = None
    refusal: str = ""
    reason: str = ""
    redirect: str = ""
    error_code: str = ""


UNKNOWN = "unknown"
_KINDS: dict[str, Callable[[str], NodeError]] = {
    UNKNOWN: UnknownSite,
    "not-now": Conflict,
    "no-image": MissingImage,
    "busy": Busy,
    "refused": CallerError,
}
NODE_FAILURES: dict[str, Callable[[str], NodeError]] = {
    error.error_code: error for error in (LedgerUnreachable, DiskFull, OutcomeUnknown)
}
"""The errors that are not the caller's fault and have no kind, by their codes."""


def error_response(error: SchedulerError | NodeError) -> SiteResponse:
    match error:
        case NotKept() | UnknownSite():
            kind = UNKNOWN
        case UnknownImage():
            reason = (
                f"The application needs the image {error.value}, which no node has. Add it with `fofoca image import`."
            )
            return SiteResponse(refusal="no-image", reason=reason)
        case OperationNotAllowed() | Conflict():
            kind = "not-now"
        case Overloaded() | Busy():
            kind = "busy"
        case _:
            kind = "refused"
    return SiteResponse(refusal=kind, reason=str(error), error_code=error.error_code)


def error_from_response(response: SiteResponse) -> NodeError:
    error_type = NODE_FAILURES.get(response.error_code) or _KINDS.get(response.refusal, CallerError)
    error = error_type(response.reason)
    error.error_code = response.error_code or error.error_code
    return error


@contextmanager
def as_node_errors() -> Iterator[None]:
    """Raise the scheduler's errors as a caller on another node would get them."""
    try:
        yield
    except SchedulerError as error:
        raise error_from_response(error_response(error)) from None


class FreezeResult(msgspec.Struct, frozen=True):
    """The response to a FreezeRequest."""

    use: SiteUse | None = None
    """The resource usage of a container that was frozen, if it could be measured."""
    lacks_capacity: bool = False
    """Whether the node cannot thaw the container, which is therefore stopped and restarted elsewhere."""


_NO_CAPACITY = b"no room"
_USE = optional(msgpack(SiteUse))


def _encode_freeze_result(result: FreezeResult) -> bytes:
    return _NO_CAPACITY if result.lacks_capacity else _USE.encode(result.use)


def _decode_freeze_result(data: bytes) -> FreezeResult:
    if data == _NO_CAPACITY:
        return FreezeResult(lacks_capacity=True)
    return FreezeResult(_USE.decode(data))


_KEY = msgpack(SiteKeyRequest)
_RESPONSE = msgpack(SiteResponse)

WANT = Method("site.want", msgpack(EnsureRequest), _RESPONSE, is_change=True)
WAKE = Method("site.wake", _KEY, _RESPONSE, is_change=True)
SHOW = Method("site.show", _KEY, _RESPONSE)
SLEEP = Method("site.sleep", _KEY, _RESPONSE, is_change=True)
RESTART = Method("site.restart", _KEY, _RESPONSE, is_change=True)
DROP = Method("site.drop", _KEY, _RESPONSE, is_change=True)
UNREADY = Method("site.unready", _KEY, _RESPONSE)
FIND = Method("site.find", msgpack(str), msgpack(list[SiteView]))
LIST = Method("site.list", msgpack(str), msgpack(list[SiteView]))
WHO = Method("site.who", msgpack(str), msgpack(SiteClaim))
RIVAL = Method("site.rival", msgpack(HomeClaim), msgpack(str))
MISPLACED: Method[None, list[str] | None] = Method("site.misplaced", NOTHING, msgpack(list[str] | None))
USED = Method("site.used", msgpack(list[UseReport]), NOTHING)
CHANGED = Method("site.changed", msgpack(list[SiteUpdate]), NOTHING)
TAKE = Method("site.take", msgpack(TakeRequest), NOTHING, is_change=True)
COPIES = Method("site.copies", msgpack(tuple[ControlledSite, ...]), msgpack(tuple[ControlledSite, ...]))
FREEZE = Method(
    "site.freeze", msgpack(FreezeRequest), Codec(_encode_freeze_result, _decode_freeze_result), is_change=True
)
