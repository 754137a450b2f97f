"""Decide which requests need TLS, and serve the cluster's certificate authority.

This runs in front of the application, so it also applies while an agent waits for its ledger.
"""

import ssl
from dataclasses import dataclass, field

lazy from starlette.responses import RedirectResponse, Response
lazy from starlette.types import Scope

from fofoca.transport import authority
from node.api.framework.cluster_certificates import ClusterCertificates
from node.base import logs
from node.base.errors import NotFound, TlsNeeded
from node.peers.connections import RPC_PATH
from node.peers.joining.invitation import PATH as JOIN_PATH
from scheduler.model.cluster_version import ActiveVersion
lazy from node.api.framework import problems

PLAIN_PATHS = frozenset({"/metrics", "/health/live", "/health/ready", "/v1/openapi.json", RPC_PATH, JOIN_PATH})
"""The paths that other machines can use without TLS. They need no credentials, or have their own encryption."""
CONSOLE_PAGES = ("/", "/console", "/console/")
REPORTED_CLIENTS_MAX = 100
PROXY_HINT = "Behind a reverse proxy that terminates TLS, an operator can set api.allow_plain_text."

log = logs.get("api")


@dataclass(frozen=True, kw_only=True)
class Encryption:
    """An agent's certificate, and its rules for plain text on the TCP port."""

    certificates: ssl.SSLContext | ClusterCertificates
    """The context of the operator's certificate, or else the cluster's own certificates."""
    version: ActiveVersion
    allows_plain_text: bool = False
    _reported_clients: set[str] = field(default_factory=set)

    async def context(self, local_address: str) -> ssl.SSLContext:
        if isinstance(self.certificates, ssl.SSLContext):
            return self.certificates
        return await self.certificates.context(local_address)

    def refusal(self, scope: Scope, *, is_local: bool) -> Response | None:
        """Return the response to a request in plain text on the TCP port, or None if the request is allowed."""
        if self.allows_plain_text:
            return None
        if isinstance(self.certificates, ssl.SSLContext):
            return _refusal(scope, "This API requires HTTPS (api.tls_cert). Use https:// instead of http://.")
        if is_local or scope["path"] in PLAIN_PATHS:
            return None
        if not self.version.allows(11):
            self._report(scope["client"][0])
            return None
        return _refusal(
            scope,
            "This API accepts requests from other machines only over TLS. Use https:// instead of http://, with a "
            "client of release 0.11 or newer, or with the CA certificate from `fofoca cluster certificate`. If this "
            "request had a token, others may have read it.",
        )

    def _report(self, client: str) -> None:
        if client not in self._reported_clients and len(self._reported_clients) < REPORTED_CLIENTS_MAX:
            self._reported_clients.add(client)
            log.warning("a client uses plain text, which cluster version 11 refuses, so upgrade it", client=client)

    async def authority_response(self, scope: Scope) -> Response:
        """Return the authority's certificates with their proofs. See fofoca/transport/authority.py."""
        if isinstance(self.certificates, ssl.SSLContext):
            reason = "This node does not use the cluster's authority. Use the CA certificate of its api.tls_cert."
            return _problem(NotFound(reason))
        pem = await self.certificates.authorities()
        macs = self.certificates.token_macs(_header(scope, authority.PAYLOAD_HEADER))
        proofs = ",".join(authority.proof_of(pem, mac) for mac in macs)
        headers = {authority.PROOFS_HEADER: proofs, "cache-control": "no-store"}
        return Response(pem, headers=headers, media_type="application/x-pem-file")


def _refusal(scope: Scope, reason: str) -> Response:
    """Redirect a browser to HTTPS before it shows the console's login form, and refuse all other requests."""
    host = _header(scope, "host")
    is_proxied = _header(scope, "x-forwarded-proto") == "https"  # The redirect would lead to the same proxy again.
    if scope["path"] in CONSOLE_PAGES and host and not is_proxied:
        return RedirectResponse(f"https://{host}/console/")
    return _problem(TlsNeeded(f"{reason} {PROXY_HINT}"))


def _problem(error: Exception) -> Response:
    return problems.from_error(error)


def _header(scope: Scope, name: str) -> str:
    return next((value.decode("latin-1") for key, value in scope["headers"] if key == name.encode()), "")
