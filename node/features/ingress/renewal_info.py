"""Find the certificates that their authority wants replaced, with ACME Renewal Information (RFC 9773).

An authority announces a revocation in this way. Caddy supports it only from 2.8, and only for the certificates that a
running Caddy manages itself, which `acme_requests.py` avoids.
"""

import base64
import time
from collections.abc import Mapping
from datetime import datetime
from math import inf

import msgspec
import trio
lazy import httpx
lazy from cryptography import x509

from cluster.certificates import DAY_S, HOUR_S
from cluster.ingress import IngressSettings
from fofoca.transport.trust import client_tls_context
from node.base import logs
from node.features.ingress.caddy_config import Certificate

INTERVAL_S = 6 * HOUR_S
"""The time between two checks of a host name, unless the server requests another."""
TIMEOUT_S = 20.0

log = logs.get("ingress")


class _Directory(msgspec.Struct, rename="camel"):
    renewal_info: str = ""


class _Window(msgspec.Struct):
    start: datetime
    end: datetime


class _Advice(msgspec.Struct, rename="camel"):
    suggested_window: _Window


class RenewalInfo:
    """The renewal times that the ACME server has suggested. A new issuer requests them again."""

    def __init__(self) -> None:
        self._next_check_s: dict[str, float] = {}
        """By host name, so that a server that rejects every new certificate cannot cause a loop of orders."""
        self._renewal_unix_s: dict[Certificate, float] = {}

    def is_due(self, certificate: Certificate) -> bool:
        return time.time() >= self._renewal_unix_s.get(certificate, inf)

    def start_checks(self, nursery: trio.Nursery, settings: IngressSettings, served: Mapping[str, Certificate]) -> None:
        """Start the checks that are due. `served` has the current certificate of each host name."""
        now_s = trio.current_time()
        self._next_check_s = {host: due_s for host, due_s in self._next_check_s.items() if due_s > now_s}
        for replaced in self._renewal_unix_s.keys() - served.values():
            del self._renewal_unix_s[replaced]
        due = {host: certificate for host, certificate in served.items() if host not in self._next_check_s}
        if due:
            self._next_check_s |= dict.fromkeys(due, now_s + INTERVAL_S)
            nursery.start_soon(self._check, settings, due)

    async def _check(self, settings: IngressSettings, certificates: Mapping[str, Certificate]) -> None:
        failures = (httpx.HTTPError, httpx.InvalidURL, msgspec.DecodeError, OSError, ValueError)
        try:
            async with await trio.to_thread.run_sync(_open_client, settings.acme_root) as client:
                response = await client.get(settings.acme_url)
                url = msgspec.json.decode(response.raise_for_status().content, type=_Directory).renewal_info
                if not url:
                    return
                for host, certificate in certificates.items():
                    try:
                        response = await client.get(f"{url.rstrip('/')}/{certificate_id(certificate)}")
                        self._record(host, certificate, response)
                    except failures as error:
                        log.warning("cannot check whether a certificate needs a renewal", host=host, why=repr(error))
        except failures as error:
            log.warning("cannot request renewal information from the ACME server", why=repr(error))

    def _record(self, host: str, certificate: Certificate, response: httpx.Response) -> None:
        window = msgspec.json.decode(response.raise_for_status().content, type=_Advice).suggested_window
        self._renewal_unix_s[certificate] = (window.start.timestamp() + window.end.timestamp()) / 2
        retry_after = response.headers.get("retry-after", "")
        if self.is_due(certificate):
            log.warning("the ACME server requests the immediate renewal of a certificate", host=host)
        elif retry_after.isdecimal():
            self._next_check_s[host] = trio.current_time() + min(max(int(retry_after), HOUR_S), DAY_S)


def _open_client(root: str) -> httpx.AsyncClient:
    """Return a client that trusts `root` or else the system's authorities, and uses the agent's proxy. This blocks."""
    return httpx.AsyncClient(verify=client_tls_context(ca_text=root or None), timeout=TIMEOUT_S)


def certificate_id(certificate: Certificate) -> str:
    """Return the identifier of RFC 9773, section 4.1. Raises ValueError if the certificate has none."""
    leaf = x509.load_pem_x509_certificate(certificate.chain.encode())
    try:
        key_id = leaf.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value.key_identifier
    except x509.ExtensionNotFound as error:
        raise ValueError(str(error)) from None
    serial_length = leaf.serial_number.bit_length() // 8 + 1  # includes the sign bit, as in DER
    serial = leaf.serial_number.to_bytes(serial_length, "big", signed=True)
    return ".".join(base64.urlsafe_b64encode(part).decode().rstrip("=") for part in (key_id or b"", serial))
