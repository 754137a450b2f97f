"""The payloads and errors of the `site.*` calls between nodes.

An error is sent with its kind, so that the caller raises the same exception as a local controller would.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

import msgspec

from node.base.errors import (
    Busy,
    CallerError,
    Conflict,
    InvalidValue,
    MissingImage,
    NodeError,
    UnknownImage,
    UnknownSite,
)
from scheduler.model.errors import OperationNotAllowed, Overloaded, SchedulerError
from scheduler.model.errors import UnknownSite as NotKept
from scheduler.model.site import ControlledSite, Site, SiteUse, SiteView
from scheduler.sites.claims import SiteClaim

WANT, WAKE, SHOW, SLEEP, DROP = "site.want", "site.wake", "site.show", "site.sleep", "site.drop"
FIND, WHO, LIST = "site.find", "site.who", "site.list"
USED, UNREADY, CHANGED = "site.used", "site.unready", "site.changed"
MOVE, COMPARE, FREEZE, COPY = "site.move", "site.compare", "site.freeze", "site.copy"
RESTART = "site.restart"

NO_CAPACITY = b"no room"
"""The response to a thaw request when the node lacks capacity. The container is stopped and restarted elsewhere."""

ENTRIES_MAX = 1_000
"""The maximum number of sites in one call."""


class EnsureRequest(msgspec.Struct, frozen=True, array_like=True):
    """A request to create or update a site, and to wake it unless `wake` is False.

    The response is sent when the site is awake or broken, or after `wait_s`.
    """

    site: Site
    wait_s: float
    wake: bool = True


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

encode = msgspec.msgpack.Encoder().encode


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
    error = _KINDS.get(response.refusal, CallerError)(response.reason)
    error.error_code = response.error_code or error.error_code
    return error


_T = TypeVar("_T")


def _reader(kind: type[_T]) -> Callable[[bytes], _T]:
    decode = msgspec.msgpack.Decoder(kind).decode

    def read(payload: bytes) -> _T:
        try:
            return decode(payload)
        except msgspec.MsgspecError as error:
            raise InvalidValue(
                "call", "(not shown)", f"The call is not in a format that this release supports ({error})."
            ) from None

    return read


read_wanted = _reader(EnsureRequest)
read_named = _reader(SiteKeyRequest)
read_uses = _reader(tuple[UseReport, ...])
read_changes = _reader(tuple[SiteUpdate, ...])
read_freeze = _reader(FreezeRequest)
read_use = _reader(SiteUse)
read_response = _reader(SiteResponse)
read_views = _reader(tuple[SiteView, ...])
read_site = _reader(Site)
read_claim = _reader(SiteClaim)
read_controlled_sites = _reader(tuple[ControlledSite, ...])
read_text = _reader(str)
