"""Request certificates from the ACME server, on the issuer.

A short-lived Caddy makes the requests, and shares its storage with the one that serves. The server would repeat every
failed request at each reload, and could be stopped from retrying only by another reload.
"""

import time
from collections.abc import Mapping, Sequence

import msgspec
import trio

from cluster.certificates import HOUR_S, Attempts, next_batch
from node.base import logs
from node.base.errors import NodeError
from node.features.ingress import caddy_config
from node.features.ingress.caddy_process import CaddyProcess
from node.features.ingress.directory import IngressDirectory, certificates_in, validity_of
from node.features.ingress.renewal_info import RenewalInfo

log = logs.get("ingress")


class AcmeRequests:
    """Runs one batch of requests at a time. The attempts are in the store, so that restarts do not repeat them."""

    def __init__(self, caddy: CaddyProcess, directory: IngressDirectory) -> None:
        self._caddy = caddy
        self._directory = directory
        self._running: trio.CancelScope | None = None
        self._digest = ""
        self._renewal_info = RenewalInfo()

    def cancel_outdated(self) -> None:
        if self._running is not None and self._digest != self._directory.acme_digest():
            self._running.cancel()

    def start_due(self, nursery: trio.Nursery, hosts: Sequence[str], files: Mapping[str, bytes]) -> None:
        """Start the requests that are due. `files` are those of the current ACME server."""
        directory = self._directory
        unix_s = time.time()
        certificates = certificates_in(files)
        served = {host: certificates[host] for host in hosts if host in certificates}
        self._renewal_info.start_checks(nursery, directory.settings, served)
        withdrawn = {host for host, certificate in served.items() if self._renewal_info.is_due(certificate)}
        up_to_date_hosts = set()
        for host, certificate in certificates.items():
            validity = validity_of(certificate)
            if validity is not None and not validity.needs_renewal(unix_s) and host not in withdrawn:
                up_to_date_hosts.add(host)
        for host, entry in directory.attempts.items():
            is_obsolete = host not in hosts and unix_s > entry.last_unix_s + HOUR_S
            if host in up_to_date_hosts or is_obsolete:
                directory.attempts.offer_soon(host, None, announce=True)
        attempts = directory.current_attempts()
        batch = next_batch([host for host in hosts if host not in up_to_date_hosts], attempts, unix_s)
        if self._running is not None or not batch:
            return
        if not any(path.startswith("acme/") for path in files):
            batch = batch[:1]  # Caddy 2.6 would register an account for each name.
        self._digest = directory.acme_digest()
        for host in batch:
            earlier = attempts.get(host) or Attempts(self._digest, count=0, last_unix_s=unix_s)
            entry = Attempts(self._digest, earlier.count + 1, unix_s, earlier.error)
            directory.attempts.offer_soon(host, entry, announce=True)
        config = caddy_config.build_request(directory.settings, batch, directory.account_binding())
        # Without these files, Caddy orders a certificate with a new key. The nodes serve the stored one until then.
        withdrawn.intersection_update(batch)
        discarded = [path for path in files if path.startswith("certificates/") and path.split("/")[-2] in withdrawn]
        self._running = trio.CancelScope()
        nursery.start_soon(self._request, self._running, msgspec.json.encode(config), batch, discarded)

    async def _request(
        self, scope: trio.CancelScope, config: bytes, hosts: Sequence[str], discarded: Sequence[str]
    ) -> None:
        errors: dict[str, str] = {}
        try:
            with scope:
                if discarded:
                    await trio.to_thread.run_sync(self._caddy.discard, discarded)
                errors = await self._caddy.request_certificates(config, hosts)
        except (NodeError, OSError) as failure:
            errors = dict.fromkeys(hosts, str(failure))
        finally:
            self._running = None
        for host, error in errors.items():
            entry = self._directory.attempts.get(host)
            if error and entry is not None:
                log.warning("cannot obtain a certificate", host=host, why=error)
                self._directory.attempts.offer_soon(host, msgspec.structs.replace(entry, error=error), announce=True)
