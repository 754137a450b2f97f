"""Build Caddy's JSON configuration.

Upstreams are the permanent addresses of services, which the kernel translates to ready instances. The configuration
therefore does not change when instances do, and a rolling update does not reload Caddy.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from cluster.ingress import SITES, IngressSettings, Route
from node.base.config.addresses import join_address
from node.gateway.proxy.site_request import HEADERS

ADMIN = "unix/state/admin.sock"
"""Paths are relative to Caddy's working directory, because the path of a socket is limited to 107 bytes."""
STORAGE, ACME_ROOT = "state/storage", "acme-root.pem"
Json = dict[str, Any]


class Certificate(NamedTuple):
    """A certificate chain and its private key, as PEM."""

    chain: str
    key: str


def build(
    settings: IngressSettings, upstreams: Mapping[Route, str], loaded: Sequence[Certificate], managed: Sequence[str],
    issuer_address: str,
) -> Json:  # fmt: skip
    """Return a node's configuration.

    `upstreams` has each route's HOST:PORT, if known. Caddy obtains certificates for the host names in `managed`.
    It forwards ACME challenges to `issuer_address`, unless that is empty.
    """
    hosts = sorted({each.host for each in upstreams})
    not_found = {"handle": [{"handler": "static_response", "status_code": 404}]}
    location = {"Location": ["https://{http.request.host}{http.request.uri}"]}
    redirect = {"handler": "static_response", "status_code": 308, "headers": location}
    plain: list[Json] = [{"match": [{"host": hosts}], "handle": [redirect]}] if hosts else []
    if issuer_address and hosts:
        forward = {"handler": "reverse_proxy", "upstreams": [{"dial": join_address(issuer_address, 80)}]}
        # Two nodes can briefly take each other for the issuer, so a challenge is forwarded only once.
        challenge = {"host": hosts, "path": ["/.well-known/acme-challenge/*"], "header": {"X-Forwarded-Host": None}}
        plain.insert(0, {"match": [challenge], "handle": [forward]})
    common = {"automatic_https": {"disable": True}, "protocols": ["h1", "h2"], "read_header_timeout": "30s"}
    secure = [*(_proxy(route, address) for route, address in upstreams.items()), not_found]
    servers = {
        "http": {"listen": [":80"], "routes": [*plain, not_found], **common},
        "https": {"listen": [":443"], "routes": secure, "tls_connection_policies": [{}], **common},
    }
    return {
        "admin": {"listen": ADMIN, "config": {"persist": False}},
        "storage": {"module": "file_system", "root": STORAGE},
        "logging": {
            "logs": {"default": {"writer": {"output": "file", "filename": "state/caddy.log", "roll_size_mb": 5}}}
        },
        "apps": {"http": {"servers": servers}, **_certificates(settings, loaded, managed)},
    }


def _proxy(route: Route, address: str) -> Json:
    paths = {"path": [route.path, f"{route.path}/*"]} if route.path else {}
    proxy: Json = {
        "handler": "reverse_proxy",
        "upstreams": [{"dial": address}],
        # A pooled connection would stay with an instance that is about to stop.
        "transport": {"protocol": "http", "keep_alive": {"enabled": False}, "dial_timeout": "2s"},
        "load_balancing": {"try_duration": "5s"},
        "flush_interval": "10ms",
    }
    if route.service == SITES:  # The gateway may trust this node, and would then let visitors define sites.
        proxy["headers"] = {"request": {"delete": [*HEADERS, "X-Fofoca-*", "Forwarded", "X-Real-IP"]}}
    unavailable = {"handler": "static_response", "status_code": 503}
    return {"match": [{"host": [route.host], **paths}], "handle": [proxy if address else unavailable]}


def _certificates(settings: IngressSettings, loaded: Sequence[Certificate], managed: Sequence[str]) -> Json:
    """Return the apps for certificates. They contact no server but the operator's, and change no trust store."""
    issuer: Json = {"module": "internal", "lifetime": "72h"}
    if settings.acme_url:
        # Only an HTTP challenge can be forwarded to the issuer. Caddy would retry with Let's Encrypt's test server.
        issuer = {"module": "acme", "ca": settings.acme_url, "test_ca": settings.acme_url, "email": settings.acme_email}
        issuer["challenges"] = {"tls-alpn": {"disabled": True}}
        issuer["trusted_roots_pem_files"] = [ACME_ROOT] if settings.acme_root else []
    tls: Json = {
        "certificates": {"load_pem": [{"certificate": each.chain, "key": each.key} for each in loaded]},
        "disable_ocsp_stapling": True,
    }
    if not managed:
        return {"tls": tls}
    tls["certificates"]["automate"] = managed
    tls["automation"] = {"policies": [{"subjects": managed, "issuers": [issuer], "disable_ocsp_stapling": True}]}
    authority = {"name": "Fofoca internal CA", "install_trust": False}
    return {"tls": tls, "pki": {"certificate_authorities": {"local": authority}}}
