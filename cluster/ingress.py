"""The decisions of the ingress: which service gets a request, who may use a host name, and who gets certificates."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

import msgspec

ISSUER_GRACE_S = 120.0
"""How long the issuer may be unreachable. An agent's restart must not change the configuration of other nodes."""
EVERYONE = "*"
SITES = "(sites)"
"""The `Route.service` of a host name that leads to the gateway of sites. No service can have this name."""


class IngressSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The operator's settings of the ingress.

    `nodes` run Caddy. `acme_url` is the directory of an ACME server, or empty for the cluster's internal CA.
    `acme_root` is the PEM certificate that signs that server's own, if hosts do not trust it. `domains` lists the
    domains that each user may use. Its key `*` applies to all other users. Without an entry, any domain is allowed.
    `trusted_proxies` are the networks whose `X-Forwarded-*` headers are passed on.
    """

    nodes: tuple[str, ...] = ()
    acme_url: str = ""
    acme_email: str = ""
    acme_root: str = ""
    domains: dict[str, tuple[str, ...]] = {}
    trusted_proxies: tuple[str, ...] = ()


class NodeReport(msgspec.Struct, frozen=True):
    """The state of a node whose Caddy runs. `rejected` has Caddy's reason for each HOST/PATH that it cannot serve."""

    address: str
    preserves_websockets: bool
    rejected: dict[str, str]


class Route(NamedTuple):
    """One ingress rule of the service `owner`/`service`."""

    host: str
    path: str
    port: int
    owner: str
    service: str


def allowed_domains(settings: IngressSettings, user: str) -> tuple[str, ...] | None:
    """Return the domains that a user may use, or None if there is no restriction."""
    return settings.domains.get(user, settings.domains.get(EVERYONE))


def is_within(host: str, domains: Iterable[str]) -> bool:
    return any(host == domain or host.endswith(f".{domain}") for domain in domains)


def host_name_problem(host: str) -> str:
    """Return why no certificate can have this host name, or "". Caddy would reject its whole configuration for it."""
    for label in host.split("."):
        if label.startswith("xn--") and not _is_punycode(label.removeprefix("xn--").encode()):
            return f"{label} is not valid Punycode"
    return ""


def _is_punycode(encoded: bytes) -> bool:
    try:
        decoded = encoded.decode("punycode")
        decoded.encode()  # This rejects surrogates.
    except UnicodeError:
        return False
    return not decoded.isascii() and decoded.encode("punycode") == encoded


def active_routes(requested: Iterable[Route], owner_of: Callable[[str], str | None]) -> list[Route]:
    """Return the routes that receive requests, with the longest path of each host first.

    Only the owner of a host name can route it. Of two equal rules, the first in `requested` applies.
    """
    routes: dict[tuple[str, str], Route] = {}
    for route in requested:
        if owner_of(route.host) == route.owner and not host_name_problem(route.host):
            routes.setdefault((route.host, route.path.lower()), route)  # Caddy ignores the case of paths.
    return sorted(routes.values(), key=lambda route: (route.host, -len(route.path), route.path))


def choose_issuer(nodes: Sequence[str], unusable_s: Mapping[str, float]) -> str:
    """Return the one node that requests and renews certificates. `unusable_s` is how long a node has been down."""
    for node in nodes:
        if unusable_s.get(node, 0.0) < ISSUER_GRACE_S:
            return node
    return ""
