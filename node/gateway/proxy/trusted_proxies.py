"""Identify trusted reverse proxies by their network or by a token with the role `door`.

All other clients are untrusted.
"""

import ipaddress
from collections.abc import Callable, Iterable

from node.base.errors import BadToken, NotPermitted
from node.base.http.messages import Fields
from node.gateway.proxy.headers import TOKEN, Sender
from node.security.tokens import PREFIX, Principal, Role

Verify = Callable[[str], Principal]
"""A function that returns a token's user, or raises BadToken."""

_ROLES = (Role.DOOR, Role.ADMIN)


class TrustedProxies:
    def __init__(self, networks: Iterable[str], verify: Verify) -> None:
        self._networks = [ipaddress.ip_network(text) for text in networks]
        self._verify = verify

    def has(self, address: str) -> bool:
        if not self._networks:
            return False
        parsed = ipaddress.ip_address(address)
        return any(parsed in network for network in self._networks)

    def sender(self, address: str, listed: bool, fields: Fields) -> Sender:
        """Return the sender of a request. `listed` is whether its address is in a trusted network.

        Raises BadToken or NotPermitted if the request has an unacceptable X-Fofoca-Token header.
        """
        token = fields.get(TOKEN)
        if token:
            principal = self._verify(token)
            if principal.role not in _ROLES:
                raise NotPermitted(
                    f"X-Fofoca-Token: {principal.name} has the role {principal.role}. Use the role gateway."
                )
            return Sender(address, trusted_proxy=True)
        by_authorization = self._authorized(fields.values("authorization"))
        return Sender(address, listed or by_authorization, by_authorization)

    def _authorized(self, values: list[str]) -> bool:
        """Return whether the Authorization header holds a reverse proxy's token.

        Any other value, valid or not, is meant for the application.
        """
        if len(values) != 1:
            return False
        scheme, _, token = values[0].partition(" ")
        if scheme.lower() != "bearer" or not token.startswith(PREFIX + "."):
            return False
        try:
            return self._verify(token.strip()).role in _ROLES
        except BadToken:
            return False


def plain_address(address: str) -> str:
    """Return an address without its zone, and convert an IPv4-mapped address to IPv4."""
    parsed = ipaddress.ip_address(address.partition("%")[0])
    mapped = parsed.ipv4_mapped if isinstance(parsed, ipaddress.IPv6Address) else None
    return str(mapped or parsed)


def client_of(address: str) -> str:
    """Return the key by which a client is rate-limited: its IPv4 address, or its IPv6 /64 network."""
    if ":" not in address:
        return address
    return str(ipaddress.ip_network((address, 64), strict=False))
