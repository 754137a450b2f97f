"""The cluster's record of the ingress: its settings, the owners of host names, and certificates."""

import hashlib
import re
import time
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager
from functools import lru_cache

import msgspec
import trio
lazy from cryptography import x509
lazy from cryptography.exceptions import UnsupportedAlgorithm
lazy from cryptography.hazmat.primitives.serialization import load_pem_private_key

from cluster.certificates import Attempts, Validity
from cluster.ingress import SITES, IngressSettings, NodeReport, Route, allowed_domains, is_within
from node.base import logs
from node.base.errors import Conflict, InvalidValue, NodeError, NotFound, NotPermitted, is_outcome_unknown
from node.driver.ingress import Ingress
from node.features.ingress.caddy_config import AccountBinding, Certificate
from node.store.credentials import Credentials
from node.store.store import Store
from node.store.tables import Kind, Table
from scheduler.model.job import JobSpec
from scheduler.scheduler import Scheduler

SETTINGS = Kind("ingress", IngressSettings)
HOST_NAMES = Kind("host-names", str)
PROBLEMS = Kind("ingress-problems", str)
"""By node, why its Caddy does not run."""
SITE_NAMES = Kind("site-host-names", str)
"""The host names that lead to sites, with their owners."""
REPORTS = Kind("ingress-reports", NodeReport)
ATTEMPTS = Kind("certificate-attempts", Attempts)
UPLOADED = "certificates"
ACCOUNT_BINDINGS = "acme-bindings"
STORAGE_PREFIX = "caddy-"
ROOT_CERTIFICATE = "pki/authorities/local/root.crt"
NAMES_PER_OWNER_MAX = 100

log = logs.get("ingress")


class IngressDirectory(Ingress):
    """The ingress objects of the cluster. `names` has the owner of each host name."""

    def __init__(self, store: Store, credentials: Credentials, machine: Scheduler) -> None:
        self.stored_settings = Table(store, SETTINGS)
        self.names = Table(store, HOST_NAMES)
        self.problems = Table(store, PROBLEMS)
        self._sites = Table(store, SITE_NAMES)
        self.reports = Table(store, REPORTS)
        self.attempts = Table(store, ATTEMPTS)
        self.credentials = credentials
        self._machine = machine

    @property
    def settings(self) -> IngressSettings:
        return self.stored_settings.get("default") or IngressSettings()

    @property
    def nodes(self) -> tuple[str, ...]:
        return self.settings.nodes

    def is_running_on(self, node: str) -> bool:
        return node in self.current_reports()

    @property
    def storage_group(self) -> str:
        """The group of credentials with Caddy's files. Each certificate authority has its own."""
        return storage_group_of(self.settings.acme_url)

    def account_binding(self) -> AccountBinding | None:
        stored = self.credentials.get(ACCOUNT_BINDINGS, self.storage_group)
        return msgspec.json.decode(stored, type=AccountBinding) if stored else None

    def acme_digest(self) -> str:
        """Return a digest of the settings on which the success of an ACME request depends."""
        settings = self.settings
        values = (settings.nodes, settings.acme_url, settings.acme_email, settings.acme_root, self.account_binding())
        return hashlib.sha256(msgspec.json.encode(values)).hexdigest()[:16]

    def current_attempts(self) -> dict[str, Attempts]:
        digest = self.acme_digest()
        return {host: entry for host, entry in self.attempts.items() if entry.settings_digest == digest}

    def current_reports(self) -> dict[str, NodeReport]:
        return {node: report for node, report in self.reports.items() if node in self.settings.nodes}

    def requested_routes(self) -> list[Route]:
        """Return the rules of all services, those of the oldest service first, and then those for sites."""
        services = sorted(
            (service.service for service in self._machine.services("", trio.current_time())),
            key=lambda service: service.born,
        )
        routes = []
        for service in services:
            spec = service.spec_of(service.version)
            if spec is not None:
                routes += [Route(*rule, service.owner, service.name) for rule in spec.deploy.ingress_rules]
        routes += [Route(host, "", 0, owner, SITES) for host, owner in self._sites.items()]
        return routes

    def check(self, owner: str, specs: Iterable[JobSpec], *, operator: bool) -> list[str]:
        hosts = sorted({rule.host for spec in specs for rule in spec.deploy.ingress_rules})
        domains = None if operator else allowed_domains(self.settings, owner)
        for host in hosts:
            _claimed(host, owner, self.names.get(host))  # raises Conflict if another user owns it
            if domains is not None and self.names.get(host) is None and not is_within(host, domains):
                allowed = f"only these domains: {', '.join(domains)}" if domains else "no domain"
                raise NotPermitted(f"Cannot use the host name {host}: an operator allows {owner} {allowed}.")
        new_hosts = [host for host in hosts if self.names.get(host) is None]
        if not new_hosts:
            return []
        owned_hosts = [host for host, host_owner in self.names.items() if host_owner == owner]
        if len(owned_hosts) + len(new_hosts) > NAMES_PER_OWNER_MAX:
            raise Conflict(f"A user can have {NAMES_PER_OWNER_MAX} host names. Release some with `fofoca ingress rm`.")
        return new_hosts

    async def claim(self, owner: str, host: str) -> None:
        """Make a user the owner of a host name. Raises Conflict, or an error of `Store.commit`."""
        await self.names.update(host, lambda current: _claimed(host, owner, current))

    @asynccontextmanager
    async def claiming(self, owner: str, hosts: list[str]) -> AsyncIterator[None]:
        """After an unknown outcome the claims stay, because the service may exist."""
        try:
            for host in hosts:
                await self.claim(owner, host)
            yield
        except Exception as error:
            if hosts and not is_outcome_unknown(error):
                await self._withdraw(owner, hosts)
            raise

    async def _withdraw(self, owner: str, hosts: list[str]) -> None:
        in_use = {route.host for route in self.requested_routes() if route.owner == owner}
        for host in hosts:
            if host in in_use or self.names.get(host) != owner:
                continue
            try:
                await self.names.update(host, lambda current: None if current == owner else current)
            except NodeError as error:
                log.warning("cannot release the host name of a refused deployment", host=host, error=str(error))

    async def route_to_sites(self, owner: str, host: str) -> None:
        """Send the requests for a host name to the site that has it."""
        await self.names.store.commit(
            self.names.change(host, lambda current: _claimed(host, owner, current)),
            self._sites.change(host, lambda _: owner),
        )

    async def release(self, host: str, user: str, *, operator: bool) -> str:
        """Release a host name, delete its uploaded certificate, and return its former owner."""
        owner = self.names.get(host)
        if owner is None or not (operator or owner == user):
            raise NotFound(f"You have no host name {host[:253]}. Run `fofoca ingress ls`.")
        routes = [route for route in self.requested_routes() if route.host == host and route.owner == owner]
        services = [route.service for route in routes if route.service != SITES]
        if services and owner == user:
            raise Conflict(
                f"Cannot release {host}: the service {services[0]} uses it. Deploy it without that rule first."
            )
        removals = [
            self.names.change(host, lambda _: None),
            self._sites.change(host, lambda _: None),
            self.credentials.change(UPLOADED, host, None),
        ]
        await self.names.store.commit(*(removal.only_if(lambda: self.names.get(host) == owner) for removal in removals))
        return owner

    async def upload(self, host: str, certificate: Certificate) -> None:
        """Store an operator's certificate for a host name. Raises InvalidValue if Caddy could not use it."""
        await trio.to_thread.run_sync(_check_certificate, host, certificate)
        await self.credentials.put(UPLOADED, host, msgspec.json.encode(certificate))

    def uploaded(self) -> dict[str, Certificate]:
        stored = self.credentials.group(UPLOADED)
        return {host: msgspec.json.decode(encoded, type=Certificate) for host, encoded in stored.items()}

    def caddy_files(self) -> dict[str, bytes]:
        """Return the shared files of Caddy's storage by path."""
        files = self._files_in(self.storage_group)
        return files_of_authority(files, self.settings.acme_url)  # Release 0.5 also stored those of former servers.

    def _files_in(self, group: str) -> dict[str, bytes]:
        files = {}
        for encoded_directory in self.credentials.group(group).values():
            for path, text in msgspec.json.decode(encoded_directory).items():
                files[path] = text.encode()
        return files

    def fallbacks(self, issued: Mapping[str, Certificate]) -> dict[str, Certificate]:
        """Return the newest valid certificate of a former authority for each name without a valid one in `issued`."""
        groups = {entry.owner for entry in self.credentials.of("") if entry.owner.startswith(STORAGE_PREFIX)}
        candidates = []
        for group in groups - {self.storage_group}:
            for host, certificate in certificates_in(self._files_in(group)).items():
                if _is_unexpired(certificate) and not _is_unexpired(issued.get(host)):
                    candidates.append((validity_of(certificate), host, certificate))
        return {host: certificate for _, host, certificate in sorted(candidates)}

    async def store_files(self, files: dict[str, bytes]) -> None:
        """Store the files that have changed. One value holds a directory, so a certificate never lacks its key."""
        group = self.storage_group
        directories: dict[str, dict[str, str]] = {}
        for path in sorted(files):
            directory, _, _ = path.rpartition("/")
            directories.setdefault(directory, {})[path] = files[path].decode(errors="replace")
        for directory, texts in directories.items():
            if directory.startswith("certificates/") and not certificates_in({path: files[path] for path in texts}):
                continue  # Caddy is writing these files.
            name = hashlib.sha256(directory.encode()).hexdigest()[:32]
            value = msgspec.json.encode(texts)
            if self.credentials.get(group, name) != value:
                await self.credentials.put(group, name, value)

    def issued(self) -> dict[str, Certificate]:
        """Return the certificates that Caddy has obtained, by host name."""
        return certificates_in(self.caddy_files())


def storage_group_of(acme_url: str) -> str:
    return f"{STORAGE_PREFIX}{hashlib.sha256(acme_url.encode()).hexdigest()[:8]}"


def files_of_authority(files: Mapping[str, bytes], acme_url: str) -> dict[str, bytes]:
    """Select the accounts and certificates of an ACME server, or the files of the internal CA if the URL is empty."""
    if acme_url:
        # Caddy names a directory after the URL, and replaces or omits its punctuation.
        alphanumerics = re.findall("[a-z0-9]", acme_url.removeprefix("https://").lower())
        punctuation = "[^a-z0-9/]*"
        authority = punctuation.join(["", *alphanumerics, ""])
        pattern = re.compile(f"certificates/{authority}/|acme/{authority}/users/")
    else:
        pattern = re.compile("certificates/local/|pki/")
    return {path: content for path, content in files.items() if pattern.match(path)}


def certificates_in(contents: Mapping[str, bytes]) -> dict[str, Certificate]:
    """Return the complete certificates among Caddy's files, by host name."""
    files = {path: content.decode(errors="replace") for path, content in contents.items()}
    certificates = {}
    for path, chain in files.items():
        if path.startswith("certificates/") and path.endswith(".crt"):
            host = path.split("/")[-2]
            key_path = path.removesuffix(".crt") + ".key"
            certificates[host] = Certificate(chain, files.get(key_path, ""))
    return {host: certificate for host, certificate in certificates.items() if validity_of(certificate) is not None}


def _is_unexpired(certificate: Certificate | None) -> bool:
    validity = validity_of(certificate) if certificate else None
    return validity is not None and validity.end_unix_s > time.time()


def _claimed(host: str, owner: str, current: str | None) -> str:
    if current not in (None, owner):
        raise Conflict(f"The host name {host} belongs to another user. Choose another name, or ask an operator.")
    return owner


@lru_cache(maxsize=4096)
def validity_of(certificate: Certificate) -> Validity | None:
    """Return when a certificate is valid, or None if it is malformed or does not match its key."""
    try:
        leaf = x509.load_pem_x509_certificates(certificate.chain.encode())[0]
        key = load_pem_private_key(certificate.key.encode(), None)
        validity = Validity(leaf.not_valid_before_utc.timestamp(), leaf.not_valid_after_utc.timestamp())
        return validity if key.public_key() == leaf.public_key() else None
    except ValueError, TypeError, UnsupportedAlgorithm:
        return None


def _check_certificate(host: str, certificate: Certificate) -> None:
    if validity_of(certificate) is None:
        raise InvalidValue("chain", "(not shown)", "Use a PEM certificate and its own PEM key without a passphrase.")
    leaf = x509.load_pem_x509_certificate(certificate.chain.encode())
    names = []
    for extension in leaf.extensions:
        if isinstance(extension.value, x509.SubjectAlternativeName):
            names += [name.lower() for name in extension.value.get_values_for_type(x509.DNSName)]
    _, _, parent_domain = host.partition(".")
    if host not in names and f"*.{parent_domain}" not in names:
        raise InvalidValue("chain", ", ".join(names)[:200], f"Use a certificate for {host}.")
