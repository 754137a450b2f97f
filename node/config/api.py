"""The `[api]` configuration section: the HTTP API's address, TLS certificate and limits."""

from dataclasses import dataclass

from node.base.errors import InvalidConfig
from node.config.section import PATH, Section, setting


@dataclass(frozen=True, kw_only=True)
class ApiSection(Section, name="api", about="The HTTP API, which serves users and other nodes."):
    host: str = setting("127.0.0.1", "Address to listen on.")
    port: int = setting(8642, "TCP port.", low=1, high=65_535)
    unix_socket: str | None = setting(
        None,
        "Path of the local socket (mode 0600).",
        unset="run/api.sock in node.data_dir",
        pattern=r"/.{1,100}",
        expected="an absolute path of at most 101 characters (a kernel limit)",
    )
    tls_cert: str | None = setting(
        None,
        "PEM file with the server certificate and its chain. If it is set, all clients must use HTTPS on api.port. "
        "Other nodes continue to use their own encrypted calls on that port.",
        unset="the agent issues and renews a certificate from the cluster's own authority",
        **PATH,
    )
    tls_key: str | None = setting(
        None,
        "PEM file with the certificate's private key, without a passphrase. The agent reads both files at startup.",
        unset="none (required if api.tls_cert is set)",
        **PATH,
    )
    allow_plain_text: bool = setting(
        False,
        "Whether to accept all requests without TLS, for a reverse proxy on another machine that terminates TLS.",
        trade_off="Anyone who can read the traffic to this port obtains its tokens and secrets.",
    )
    body_bytes_max: int = setting(
        8 << 20,
        "Maximum size of a request body. Images, uploads and projects have larger limits.",
        trade_off="A caller can make the node hold this much data in memory.",
        low=64 << 10,
        high=256 << 20,
    )
    image_bytes_max: int = setting(16 << 30, "Maximum size of an uploaded image.", low=1 << 20, high=1 << 40)
    connections_max: int = setting(
        1_000,
        "Maximum number of concurrent connections. Further connections wait in the kernel's queue.",
        trade_off="Each connection uses a file descriptor and about 50 KB of memory.",
        low=8,
        high=100_000,
    )
    stall_timeout_s: float = setting(
        30.0,
        "How long a client may stall while it sends a request or reads a response.",
        trade_off="A shorter timeout frees the resources of slow or hostile clients sooner. "
        "A longer one tolerates bad connections.",
        low=1,
        high=3_600,
    )
    expected_starts: bool = setting(
        True,
        "Whether to forecast the start times of waiting jobs on request. Use the same value on all nodes.",
        trade_off="While clients request forecasts, the queue leader's host spends up to 4% of a core on them.",
    )
    console_session_s: int = setting(
        8 * 3600,
        "How long a login through `fofoca console` lasts. 0 turns these logins off.",
        trade_off="A session continues after its local account is locked, unless you revoke it or suspend the user.",
        low=0,
        high=30 * 86_400,
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        if (self.tls_cert is None) != (self.tls_key is None):
            missing, other = ("tls_key", "tls_cert") if self.tls_key is None else ("tls_cert", "tls_key")
            raise InvalidConfig(
                f"api.{missing}", "", f"Set it to a path. api.{other} is set, and TLS requires both settings."
            )
