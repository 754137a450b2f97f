"""The `[ledger]` configuration section: where this node stores its jobs, and whether it takes over failed nodes."""

from dataclasses import dataclass
from pathlib import Path

from node.base.errors import InvalidConfig
from node.config.section import PATH, Section, setting
from scheduler.text_encoding import BadText, decode_text

PASSWORD_BYTES_MAX = 4_096

MEMBER_QUOTA_BYTES = 8 << 30
FAILOVER_PORTS = "61000-61199"
"""Above both the ports that jobs can publish and Linux's ephemeral ports."""


@dataclass(frozen=True, kw_only=True)
class LedgerSection(
    Section,
    name="ledger",
    about="Where this node stores the records of its jobs. See "
    "[High availability](../operations/high-availability.md).",
):
    kind: str = setting(
        "sqlite",
        "With `sqlite`, the ledger is a file in the data directory, and moves to the managed etcd while the cluster is "
        "highly available. With `etcd`, it is in the external etcd of `etcd_urls`.",
        trade_off="You must maintain an external etcd, and no new jobs are accepted while it is unavailable.",
        choices=("sqlite", "etcd"),
    )
    etcd_urls: tuple[str, ...] = setting(
        (),
        'Client URLs of the etcd members, such as ["https://10.0.0.5:2379"]. They are tried in turn.',
        pattern=r"https?://[^\s/]+/?",
        expected="URLs such as https://10.0.0.5:2379",
    )
    etcd_prefix: str = setting(
        "/fofoca",
        "Prefix of all etcd keys.",
        pattern=r"(/[A-Za-z0-9._-]+)+",
        expected="a path such as /fofoca",
    )
    etcd_ca_file: str | None = setting(
        None,
        "PEM file with the CA certificates that verify etcd's certificates.",
        unset="the host's trusted CAs",
        **PATH,
    )
    etcd_cert_file: str | None = setting(
        None,
        "PEM file with this node's client certificate, if etcd requires one.",
        unset="no certificate",
        **PATH,
    )
    etcd_key_file: str | None = setting(
        None,
        "File with the private key for etcd_cert_file.",
        unset="no key",
        **PATH,
    )
    etcd_user: str | None = setting(None, "User name for etcd authentication.", unset="no authentication")
    etcd_password_file: str | None = setting(
        None,
        "File with the password of etcd_user.",
        unset="no password",
        **PATH,
    )
    etcd_lease_s: float | None = setting(
        None,
        "Duration of a home node's lease on its ledger. An unresponsive node holds the ledger until the lease expires.",
        unset="20 seconds with an external etcd (`etcd_urls`), 8 with the managed etcd",
        trade_off="A shorter lease allows faster failover. A longer one tolerates longer pauses of etcd.",
        low=2,
        high=3_600,
    )
    member_eligible: bool = setting(
        True,
        "Whether this host may run a member of the managed etcd. If not, an existing member moves to another host once "
        "the cluster has three eligible ones.",
        trade_off="A member interrupts tasks several hundred times per second. With only three eligible hosts, a "
        "failed member cannot be replaced.",
    )
    member_port: int = setting(
        7947,
        "Client TCP port of this host's member of the managed etcd, if it runs one. "
        "Members communicate with each other on the next higher port.",
        low=1,
        high=65_534,
    )
    member_away_s: float = setting(
        3_600.0,
        "How long the host of a managed etcd member may be unreachable or drained before a spare host replaces it. "
        "After a failover of its jobs, it is replaced sooner.",
        trade_off="A shorter time restores fault tolerance sooner. A longer one avoids copying data for hosts that are "
        "only under repair.",
        low=5,
        high=30 * 86_400,
    )
    member_quota_bytes: int = setting(
        MEMBER_QUOTA_BYTES,
        "Largest size of the database of this host's member of the managed etcd. The smallest value of all members "
        "applies.",
        trade_off="etcd is designed for up to 8 GiB. A larger database needs more memory, and takes longer to copy to "
        "a new member.",
        low=16 << 20,
        high=1 << 40,
    )
    failover: bool = setting(
        True,
        "Whether this node takes over the jobs of failed home nodes whose ledger is also in etcd.",
        trade_off="Each takeover uses about 6 MB of memory while it lasts.",
    )
    failover_after_s: float | None = setting(
        None,
        "How long a home node must have been failed before another node takes over its jobs.",
        unset="60 seconds with an external etcd (`etcd_urls`), 5 with the managed etcd",
        trade_off="A shorter time makes the jobs available sooner. A longer one avoids failover for hosts that are "
        "only rebooting.",
        low=1,
        high=86_400,
    )
    failover_ports: str = setting(
        FAILOVER_PORTS,
        "TCP and UDP ports on which this node serves the home nodes that it has taken over. Each takeover uses two.",
        trade_off="If all are in use, the node logs a warning and uses random ports, which a firewall may block.",
        pattern=r"[0-9]{1,5}-[0-9]{1,5}",
        expected=f"a range of ports such as {FAILOVER_PORTS}",
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        ports = self.failover_port_range
        last_port = ports.stop - 1
        if not 1 <= ports.start < last_port <= 65_535:
            raise InvalidConfig(
                "ledger.failover_ports", self.failover_ports, "Use FIRST-LAST with at least two ports from 1 to 65535."
            )
        if self.kind == "etcd" and not self.etcd_urls:
            raise InvalidConfig("ledger.etcd_urls", "[]", "At least one URL is required when ledger.kind is etcd.")
        if self.etcd_key_file is not None and self.etcd_cert_file is None:
            raise InvalidConfig(
                "ledger.etcd_key_file", self.etcd_key_file, "This setting also requires ledger.etcd_cert_file."
            )
        if self.etcd_password_file is not None and self.etcd_user is None:
            path = self.etcd_password_file
            raise InvalidConfig("ledger.etcd_password_file", path, "This setting also requires ledger.etcd_user.")

    @property
    def failover_port_range(self) -> range:
        first, _, last = self.failover_ports.partition("-")
        return range(int(first), int(last) + 1)

    @property
    def lease_s(self) -> float:
        """The effective duration of a home node's lease on its ledger."""
        return self.etcd_lease_s or (20.0 if self.kind == "etcd" else 8.0)

    @property
    def failover_delay_s(self) -> float:
        """How long a home node must have been failed before another node takes over its jobs."""
        return self.failover_after_s or (60.0 if self.kind == "etcd" else 5.0)

    def etcd_password(self) -> str:
        """Return the password, or "" if none is configured. Raises InvalidConfig if its file cannot be read."""
        if self.etcd_password_file is None:
            return ""
        try:
            with Path(self.etcd_password_file).open("rb") as file:
                return decode_text(file.read(PASSWORD_BYTES_MAX)).strip()
        except OSError as error:
            path = self.etcd_password_file
            raise InvalidConfig("ledger.etcd_password_file", path, f"The file cannot be read: {error}.") from None
        except BadText:  # its message would reveal the password
            raise InvalidConfig(
                "ledger.etcd_password_file", self.etcd_password_file, "The file must contain UTF-8 text."
            ) from None
