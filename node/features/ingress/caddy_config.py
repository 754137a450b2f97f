"""Build Caddy's JSON configuration.

Upstreams are the permanent addresses of services, which the kernel translates to ready instances. The configuration
therefore does not change when instances do, and a rolling update does not reload Caddy.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

from cluster.ingress import SITES, IngressSettings, Route
from node.config.addresses import join_address
from node.gateway.proxy.site_request import HEADERS

ADMIN = "unix/state/admin.sock"
"""Paths are relative to Caddy's working directory, because the path of a socket is limited to 107 bytes."""
STORAGE = "state/storage"
ACME_ROOT = "acme-root.pem"
STREAM_CLOSE_DELAY = "168h"
"""How long a WebSocket survives a reload. Until it closes, it keeps the former configuration in Caddy's memory."""
Json = dict[str, Any]


class Certificate(NamedTuple):
    """A certificate chain and its private key, as PEM."""

    chain: str
    key: str


class AccountBinding(NamedTuple):
    """The credentials with which some ACME servers link a new account to a customer (RFC 8555, section 7.3.4)."""

    key_id: str
    mac_key: str


class Entry(NamedTuple):
    """Everything that one route adds to a node's configuration."""

    route: Route
    upstream: str
    """HOST:PORT, or "" if it is not known."""
    certificate: Certificate | None
    is_self_issued: bool
    """Whether this node's Caddy issues the certificate with the internal CA."""


def build(
    settings: IngressSettings, entries: Sequence[Entry], *, issuer_address: str, preserves_websockets: bool
) -> Json:
    """Return the configuration of a node's server. It forwards ACME challenges to `issuer_address`, if that is set."""
    hosts = sorted({entry.route.host for entry in entries})
    not_found = {"handle": [{"handler": "static_response", "status_code": 404}]}
    location = {"Location": ["https://{http.request.host}{http.request.uri}"]}
    redirect = {"handler": "static_response", "status_code": 308, "headers": location}
    http_routes: list[Json] = [{"match": [{"host": hosts}], "handle": [redirect]}] if hosts else []
    if issuer_address:
        forward = {"handler": "reverse_proxy", "upstreams": [{"dial": join_address(issuer_address, 80)}]}
        # Two nodes can briefly take each other for the issuer, so a challenge is forwarded only once.
        challenge = {"path": ["/.well-known/acme-challenge/*"], "header": {"X-Forwarded-Host": None}}
        http_routes.insert(0, {"match": [challenge], "handle": [forward]})
    server_options = {"automatic_https": {"disable": True}, "protocols": ["h1", "h2"], "read_header_timeout": "30s"}
    proxy_options: Json = {}
    if settings.trusted_proxies:
        proxy_options["trusted_proxies"] = settings.trusted_proxies
    if preserves_websockets:
        proxy_options["stream_close_delay"] = STREAM_CLOSE_DELAY
    https_routes = [*(_proxy(entry.route, entry.upstream, proxy_options) for entry in entries), not_found]
    servers = {
        "http": {"listen": [":80"], "routes": [*http_routes, not_found], **server_options},
        "https": {"listen": [":443"], "routes": https_routes, "tls_connection_policies": [{}], **server_options},
    }
    return {
        "admin": {"listen": ADMIN, "config": {"persist": False}},
        "storage": {"module": "file_system", "root": STORAGE},
        "logging": {
            "logs": {"default": {"writer": {"output": "file", "filename": "state/caddy.log", "roll_size_mb": 5}}}
        },
        "apps": {"http": {"servers": servers}, **_certificates(settings, entries)},
    }


def _proxy(route: Route, address: str, options: Json) -> Json:
    paths = {"path": [route.path, f"{route.path}/*"]} if route.path else {}
    proxy: Json = {
        "handler": "reverse_proxy",
        "upstreams": [{"dial": address}],
        # A pooled connection would stay with an instance that is about to stop.
        "transport": {"protocol": "http", "keep_alive": {"enabled": False}, "dial_timeout": "2s"},
        "load_balancing": {"try_duration": "5s"},
        "flush_interval": "10ms",
        **options,
    }
    if route.service == SITES:  # The gateway may trust this node, and would then let visitors define sites.
        proxy["headers"] = {"request": {"delete": [*HEADERS, "X-Fofoca-*", "Forwarded", "X-Real-IP"]}}
    unavailable = {"handler": "static_response", "status_code": 503}
    return {"match": [{"host": [route.host], **paths}], "handle": [proxy if address else unavailable]}


def _certificates(settings: IngressSettings, entries: Sequence[Entry]) -> Json:
    """Return the server's apps for certificates. They contact no other server, and change no trust store."""
    loaded = dict.fromkeys(entry.certificate for entry in entries if entry.certificate)
    tls: Json = {
        "certificates": {"load_pem": [{"certificate": chain, "key": key} for chain, key in loaded]},
        "disable_ocsp_stapling": True,
    }
    if settings.acme_url:
        # The server automates no name. The policy only lets it respond to the challenges in its storage.
        tls["automation"] = {"policies": [_policy(_acme_issuer(settings))]}
    self_issued = sorted({entry.route.host for entry in entries if entry.is_self_issued})
    if not self_issued:
        return {"tls": tls}
    tls["certificates"]["automate"] = self_issued
    tls["automation"] = {"policies": [_policy({"module": "internal", "lifetime": "72h"}, subjects=self_issued)]}
    authority = {"name": "Fofoca internal CA", "install_trust": False}
    return {"tls": tls, "pki": {"certificate_authorities": {"local": authority}}}


def build_request(settings: IngressSettings, hosts: Sequence[str], binding: AccountBinding | None) -> Json:
    """Return the configuration of a Caddy that only obtains or renews certificates, and logs to stderr."""
    issuer = _acme_issuer(settings)
    if binding is not None:
        issuer["external_account"] = binding._asdict()
    # The window is wider than the agent's, so Caddy never skips a requested renewal.
    policy = _policy(issuer, subjects=hosts, renewal_window_ratio=0.5)
    tls = {"certificates": {"automate": hosts}, "automation": {"policies": [policy]}, "disable_ocsp_stapling": True}
    return {
        "admin": {"disabled": True, "config": {"persist": False}},
        "storage": {"module": "file_system", "root": STORAGE},
        "apps": {"tls": tls},
    }


def _policy(issuer: Json, **options: object) -> Json:
    return {"issuers": [issuer], "disable_ocsp_stapling": True, **options}


def _acme_issuer(settings: IngressSettings) -> Json:
    return {
        "module": "acme",
        "ca": settings.acme_url,
        "test_ca": settings.acme_url,  # The default is a server of Let's Encrypt.
        "email": settings.acme_email,
        "challenges": {"tls-alpn": {"disabled": True}},  # Only an HTTP challenge can be forwarded to the issuer.
        "trusted_roots_pem_files": [ACME_ROOT] if settings.acme_root else [],
    }
