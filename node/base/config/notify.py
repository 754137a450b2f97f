"""The section [notify] of the configuration: where this node may send notifications about jobs."""

from __future__ import annotations

import ipaddress
from dataclasses import dataclass

from node.base.config.section import Section, setting
from node.base.errors import InvalidConfig


@dataclass(frozen=True, kw_only=True)
class NotifySection(Section, name="notify", about="Notifications when jobs that were submitted here begin or end."):
    urls: bool = setting(True, "Whether jobs may have a URL called (`--notify`).")
    url_networks: tuple[str, ...] = setting(
        (),
        'Networks that are called besides, such as ["127.0.0.0/8"].',
        unset="every address but this host's own, loopback, link-local and reserved ones, and clouds' metadata",
        trade_off="A program that listens there may take a request from this host for an operator's.",
    )
    sendmail: str | None = setting(
        None,
        "The program that sends mail, called as `sendmail -i -- ADDRESS`.",
        unset="/usr/sbin/sendmail, if it is there",
        pattern=r"/.+",
        expected="an absolute path",
    )
    mail_to: tuple[str, ...] | None = setting(
        None,
        "Allowed receivers: addresses, users of this host, @DOMAIN for all of one, such as "
        '["@example.org", "root"]; []: nobody.',
        unset="anybody, for operators and this host's own users, who could write to them anyway; nobody for others",
        pattern=r"@?[A-Za-z0-9_][A-Za-z0-9._%+@-]{0,318}",
        expected="addresses, and domains with @ before them",
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        for text in self.url_networks:
            try:
                ipaddress.ip_network(text)
            except ValueError:
                raise InvalidConfig("notify.url_networks", text, "expected networks, such as 10.0.0.0/8") from None
