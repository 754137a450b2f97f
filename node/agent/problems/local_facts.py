"""Publish the facts that only this agent can determine, so that every node has the same list without calling it."""

from collections.abc import Iterator
from ipaddress import ip_network
from itertools import islice
from pathlib import Path

import trio
lazy from cryptography import x509

from cluster.certificates import Validity
from cluster.problems.facts import LocalFacts
from node.agent.parts import BaseParts, SchedulerParts
from node.base.aligned_sleep import aligned_sleep
from node.config.addresses import is_loopback, split_address
from node.config.agent import AgentConfig
from node.store.tables import Kind, Table

LOCAL_FACTS = Kind("local-facts", LocalFacts, is_backed_up=False)
"""By the agent's name. An agent with nothing to report has no object."""
PERIOD_S = 10.0
VOLUMES_MAX = 100
SITES_MAX = 100
PREFIX_MIN = 8
"""No organization has a public network with a shorter prefix."""


class LocalFactsPublisher:
    """A failover agent (`is_host` false) publishes only the sites that it controls."""

    def __init__(self, config: AgentConfig, base: BaseParts, parts: SchedulerParts, *, is_host: bool) -> None:
        self._config = config
        self._base = base
        self._parts = parts
        self._is_host = is_host
        self._table = Table(base.store, LOCAL_FACTS)
        self._own = LocalFacts()

    def of_all_agents(self) -> dict[str, LocalFacts]:
        """Return the facts that still hold. A host keeps its settings while it sleeps, so these are not resolved."""
        by_agent = {}
        for name, facts in self._table.items():
            if self._parts.homes.status(name).is_reachable:
                by_agent[name] = facts
            elif not self._parts.hosts.status(name).is_removed:
                by_agent[name] = LocalFacts(
                    unsafe_settings=facts.unsafe_settings, api_certificate=facts.api_certificate
                )
        return by_agent | {self._base.peers.name: self._own}

    async def run(self) -> None:
        path = self._config.api.tls_cert if self._is_host else None
        # The agent keeps serving the certificate that it loaded at its start, even if the file is renewed.
        certificate = await trio.to_thread.run_sync(read_validity, Path(path)) if path else None
        earlier_links: dict[str, bool] = {}
        while True:
            links = dict(self._base.gossip.machine.link_report())
            # A host that has just failed looks like a broken link to many nodes, which would all write their facts.
            lasting_links = {peer: receives for peer, receives in links.items() if peer in earlier_links}
            earlier_links = links
            self._own = self._read(certificate, lasting_links)
            if self._base.version.allows(11):
                self._table.offer_soon(self._base.peers.name, None if self._own == LocalFacts() else self._own)
            await aligned_sleep(PERIOD_S)

    def _read(self, certificate: Validity | None, links: dict[str, bool]) -> LocalFacts:
        failing = self._parts.driver.machine.failing_sites(trio.current_time())
        sites = {view.key: view.owner for view in islice(failing, SITES_MAX)}
        if not self._is_host:
            return LocalFacts(failing_sites=sites)
        return LocalFacts(
            failing_sites=sites,
            broken_links=links,
            unsafe_settings=tuple(self._unsafe_settings()),
            api_certificate=certificate,
            gateway_error=self._parts.sites.gateway.error,
            unusable_objects=len(self._base.store.cache.unusable),
            missing_volumes=tuple(self._base.volumes.missing_keys()[:VOLUMES_MAX]),
        )

    def _unsafe_settings(self) -> Iterator[str]:
        config = self._config
        if config.api.allow_plain_text and not is_loopback(config.api.host):
            yield "api.allow_plain_text"
        if config.security.accept_missing:
            yield "security.accept_missing"
        gateway = self._base.host_config.gateway()
        if gateway.listen and not is_loopback(split_address("gateway.listen", gateway.listen)[0]):
            networks = map(ip_network, gateway.front_ends)
            if any(network.prefixlen < PREFIX_MIN and not network.is_private for network in networks):
                yield "gateway.front_ends"


def read_validity(path: Path) -> Validity | None:
    """Return when the first certificate in a PEM file is valid, or None if it cannot be read. This call blocks."""
    try:
        leaf = x509.load_pem_x509_certificates(path.read_bytes())[0]
    except OSError, ValueError:
        return None
    return Validity(leaf.not_valid_before_utc.timestamp(), leaf.not_valid_after_utc.timestamp())
