"""Parse and validate a site request, from HTTP headers or from the JSON body of POST /v1/sites.

Each header may occur once. The headers are ignored unless the sender is a trusted reverse proxy.

    X-Backend         b:u:USER:INSTANCE      the site's key, which identifies its container
    X-User            shimoo                 the owner
    X-User-Domains    a.br,b.br              host names of the site, in addition to the request's host
    X-Homedir         POOL/SHELF/USER/home   a directory in the volume `homes`, mounted at /home/USER
    X-Application     tomcat8;jdk=8          an application from the catalogue, with options
    X-Instance        1                      the instance number, which must match X-Backend
    X-Memory-Limit    256                    the memory limit in MiB
    X-CPU-Limit       25                     the CPU limit in percent of one core
    X-Idle-Timeout    5                      idle minutes before the site is frozen (or X-Idle-Timout)
    X-Realhost        shimoo.com.br          the host name that is passed to the application
    X-Weight          1                      the load-balancing weight among instances with the same hosts
    X-Min-Instances   0                      the number of instances, from the first, that never sleep

The JSON form has two more fields. `frozen_minutes` is the time from freezing to stopping. `always_on` keeps this
instance awake regardless of its number.
"""

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress

import msgspec
from msgspec.structs import force_setattr

from node.base.errors import InvalidValue
from scheduler.model.site import WILDCARD
from scheduler.model.user_names import USER_NAME

HEADERS = {
    "x-backend": "backend",
    "x-user": "user",
    "x-user-domains": "domains",
    "x-homedir": "home",
    "x-application": "application",
    "x-instance": "instance",
    "x-memory-limit": "memory_mib",
    "x-cpu-limit": "cpu_percent",
    "x-idle-timeout": "idle_minutes",
    "x-idle-timout": "idle_minutes",
    "x-realhost": "realhost",
    "x-weight": "weight",
    "x-min-instances": "min_instances",
}
"""Maps lowercase header names to `SiteRequest` fields. The misspelling `x-idle-timout` is accepted on purpose."""

DOMAINS_MAX = 100
INSTANCE_MAX = 9999
MEMORY_MIB_MIN = 4
MEMORY_MIB_MAX = 1 << 20
CPU_PERCENT_MAX = 25_600
IDLE_MINUTES_MAX = 7 * 24 * 60
WEIGHT_MAX = 1000
REQUIRED = ("x-backend", "x-user", "x-application")
EXPECTED = {
    "user": "a user name of 1 to 128 letters, digits, '.', '_', '-' or '@'",
    "domains": "comma-separated host names (letters, digits, hyphens and dots), each optionally starting with '*.'",
    "instance": f"a whole number from 1 to {INSTANCE_MAX}",
    "memory_mib": f"a whole number of MiB from {MEMORY_MIB_MIN} to {MEMORY_MIB_MAX}",
    "cpu_percent": f"a whole percentage of one core from 1 to {CPU_PERCENT_MAX}",
    "idle_minutes": f"a number of minutes above 0 and at most {IDLE_MINUTES_MAX}",
    "weight": f"a whole number from 1 to {WEIGHT_MAX}",
    "min_instances": f"a whole number from 0 to {INSTANCE_MAX}",
    "home": "a relative path in the volume `homes`, such as pool/shimoo/home, with at most 16 components of letters, "
    "digits, '.', '_', '@', '+' or '-', and no '.' or '..' component",
}
"""A description of the valid values of each field, for error messages."""

BUSY_S_MAX = 7 * 86_400.0

_BACKEND = re.compile(rf"b:u:({USER_NAME.pattern}):([1-9][0-9]{{0,3}})", re.ASCII)
_LABEL = r"[a-z0-9_]([a-z0-9_-]{0,61}[a-z0-9_])?"
_HOST = re.compile(rf"(?=.{{1,253}}$){_LABEL}(\.{_LABEL})*", re.ASCII)
"""Host names as browsers send them, which may include `_`."""
_DIRECTORY = re.compile(r"(?!\.{1,2}(/|$))[A-Za-z0-9_.@+-]+(/(?!\.{1,2}(/|$))[A-Za-z0-9_.@+-]+){0,15}", re.ASCII)
"""A relative path of at most 16 components, none of which is `.` or `..`."""


class SiteRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A request for one site, and the body of POST /v1/sites. Omitted fields get their defaults from the catalogue."""

    backend: str
    user: str
    application: str
    domains: tuple[str, ...] = ()
    home: str = ""
    instance: int | None = None
    memory_mib: int | None = None
    cpu_percent: int | None = None
    idle_minutes: float | None = None
    frozen_minutes: float | None = None
    realhost: str = ""
    weight: int = 1
    always_on: bool = False
    min_instances: int | None = None

    def __post_init__(self) -> None:
        force_setattr(self, "domains", tuple(map(_normalize_host, self.domains)))
        force_setattr(self, "realhost", _normalize_host(self.realhost))

    @property
    def number(self) -> int:
        return int(self.backend.rpartition(":")[2])


class Busy(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of POST /v1/sites/KEY/busy: how long the site counts as active without receiving requests."""

    for_s: float


def busy_s(busy: Busy) -> float:
    """Return the validated busy duration in seconds. Raises InvalidValue if it is out of range."""
    if not 0 < busy.for_s <= BUSY_S_MAX:
        raise InvalidValue("for_s", busy.for_s, f"Use a number of seconds above 0 and at most {BUSY_S_MAX:.0f}.")
    return busy.for_s


def names_site(headers: Mapping[str, str]) -> bool:
    """Return whether the headers identify a site, as opposed to leaving that to the host name."""
    return "x-backend" in headers or "x-application" in headers


def from_headers(headers: Mapping[str, str]) -> SiteRequest:
    """Parse and validate a site request from headers with lowercase names. Raises InvalidValue, naming the header."""
    fields: dict[str, object] = {}
    for header, field in HEADERS.items():
        if header not in headers:
            continue
        value = _read(header, field, headers[header].strip())
        if fields.setdefault(field, value) != value:
            raise InvalidValue(
                _title(header),
                headers[header],
                "X-Idle-Timeout and its alias X-Idle-Timout have different values. Send only one of them.",
            )
    missing = [_title(header) for header in REQUIRED if not fields.get(HEADERS[header])]
    if missing:
        raise InvalidValue(missing[0], "", "A site request needs all of X-Backend, X-User and X-Application.")
    request = SiteRequest(**fields)  # type: ignore[arg-type]
    check(request, by_header=True)
    return request


def check(request: SiteRequest, *, by_header: bool = False) -> None:
    """Raise InvalidValue if a field is out of range.

    With `by_header`, the error names the header instead of the field.
    """
    if by_header:
        # In reverse order, the correct spelling of a header overwrites its alias.
        names = {field: _title(header) for header, field in reversed(HEADERS.items())}
    else:
        names = {}

    def require(valid: object, field: str, value: object, expected: str) -> None:
        if not valid:
            raise InvalidValue(names.get(field, field), str(value), expected)

    backend = _BACKEND.fullmatch(request.backend)
    require(USER_NAME.fullmatch(request.user), "user", request.user, f"Use {EXPECTED['user']}.")
    require(
        backend,
        "backend",
        request.backend,
        "Use the literal prefix b:u: followed by USER:INSTANCE, such as b:u:shimoo:1.",
    )
    assert backend is not None
    require(
        backend[1] == request.user, "backend", request.backend, f"The key must contain the user's name, {request.user}."
    )
    valid = request.instance in (None, request.number)
    require(
        valid, "instance", request.instance, f"Use {request.number}, the instance number in the key {request.backend}."
    )
    require(
        len(request.domains) <= DOMAINS_MAX,
        "domains",
        len(request.domains),
        f"A site can have at most {DOMAINS_MAX} domains.",
    )
    for domain in request.domains:
        require(is_host(domain.removeprefix(WILDCARD)), "domains", domain, f"Use {EXPECTED['domains']}.")
    require(not request.realhost or is_host(request.realhost), "realhost", request.realhost, "Use a host name.")
    require(not request.home or _DIRECTORY.fullmatch(request.home), "home", request.home, f"Use {EXPECTED['home']}.")
    for field, valid in _bounded(request):
        require(valid, field, getattr(request, field), f"Use {EXPECTED[field]}.")
    frozen = request.frozen_minutes
    valid = frozen is None or 0 <= frozen <= IDLE_MINUTES_MAX
    require(valid, "frozen_minutes", frozen, f"Use a number of minutes from 0 to {IDLE_MINUTES_MAX}.")


def _bounded(request: SiteRequest) -> Iterator[tuple[str, bool]]:
    """Yield each numeric field that also has a header, and whether its value is in range."""
    memory = request.memory_mib
    cpu = request.cpu_percent
    idle = request.idle_minutes
    minimum = request.min_instances
    yield "memory_mib", memory is None or MEMORY_MIB_MIN <= memory <= MEMORY_MIB_MAX
    yield "cpu_percent", cpu is None or 1 <= cpu <= CPU_PERCENT_MAX
    yield "idle_minutes", idle is None or 0 < idle <= IDLE_MINUTES_MAX
    yield "weight", 1 <= request.weight <= WEIGHT_MAX
    yield "min_instances", minimum is None or 0 <= minimum <= INSTANCE_MAX


def is_host(text: str) -> bool:
    """Return whether `text` is a lowercase host name."""
    return _HOST.fullmatch(text) is not None


def _normalize_host(name: str) -> str:
    """Normalize a host name as browsers do: lowercase, and in Punycode (xn--) if it is not ASCII."""
    name = name.strip()
    if not name.isascii():
        with suppress(UnicodeError):
            name = name.encode("latin-1").decode()  # Header bytes were decoded as Latin-1.
        with suppress(UnicodeError):
            name = name.encode("idna").decode()
    return name.lower()


def host_of(header: str) -> str:
    """Return the name in a Host header, in lowercase and without the port."""
    authority = header.strip().lower()
    name, colon, port = authority.rpartition(":")
    host = name if colon and port.isdigit() else authority
    return host.removesuffix(".")


def _read(header: str, field: str, text: str) -> object:
    if field == "domains":
        return tuple(part for part in text.split(",") if part.strip())
    if field in ("instance", "memory_mib", "cpu_percent", "weight", "min_instances"):
        if not text.isascii() or not text.isdigit() or len(text) > 10:
            raise InvalidValue(_title(header), text, f"Use {EXPECTED[field]}.")
        return int(text)
    if field == "idle_minutes":
        if re.fullmatch(r"\d{1,6}(\.\d{1,6})?", text, re.ASCII) is None:
            raise InvalidValue(_title(header), text, f"Use {EXPECTED[field]}.")
        return float(text)
    return text


def _title(header: str) -> str:
    title = "-".join(word.capitalize() for word in header.split("-"))
    return title.replace("Cpu", "CPU")
