"""The `[notify]` configuration section: where this node may send notifications about jobs."""

import ipaddress
from dataclasses import dataclass

from node.base.errors import InvalidConfig
from node.config.section import Section, setting


@dataclass(frozen=True, kw_only=True)
class NotifySection(
    Section, name="notify", about="Notifications that are sent when jobs submitted to this node start or finish."
):
    urls: bool = setting(True, "Whether jobs can request webhook notifications (`--notify`).")
    url_networks: tuple[str, ...] = setting(
        (),
        'Additional networks that webhooks can call, such as ["127.0.0.0/8"].',
        unset="the [default receivers](job-options.md#webhook-receivers)",
        trade_off="Every user can send requests to all ports in these networks, even those of nodes and of other "
        "users' containers.",
    )
    use_proxy: bool = setting(
        False,
        "Whether webhooks follow the agent's `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`, as registry pulls do.",
        trade_off="This node resolves the receiver's name and checks its address. The proxy must allow CONNECT to "
        "that address and port, also for plain HTTP. Addresses of the cluster are called directly.",
    )
    proxy_hosts: tuple[str, ...] = setting(
        (),
        'The receivers whose names the proxy resolves instead of this node, such as ["hooks.slack.com"]. Use this if '
        "the proxy allows only names, or if this node cannot resolve them.",
        unset="none",
        trade_off="Their addresses are not checked, so list only names whose DNS records no user controls.",
        pattern=r"[a-z0-9_][a-z0-9_.-]{0,252}",
        expected="host names in lowercase",
    )
    sendmail: str | None = setting(
        None,
        "The program that sends mail. It is run as `sendmail -i -- ADDRESS`.",
        unset="/usr/sbin/sendmail, if it exists",
        pattern=r"/.+",
        expected="an absolute path",
    )
    mail_to: tuple[str, ...] | None = setting(
        None,
        'Allowed recipients: addresses, local user names, or @DOMAIN for a whole domain, such as ["@example.org", '
        '"root"]. [] allows none.',
        unset="any recipient for operators and local accounts, who can send mail anyway, and none for other users",
        pattern=r"@?[A-Za-z0-9_][A-Za-z0-9._%+@-]{0,318}",
        expected="addresses, or domains prefixed with @",
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        for text in self.url_networks:
            try:
                ipaddress.ip_network(text)
            except ValueError:
                raise InvalidConfig("notify.url_networks", text, "Use a network such as 10.0.0.0/8.") from None
