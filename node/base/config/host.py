"""The section [host] of the configuration: which of this host's accounts use the cluster as themselves, and what jobs
get of its files and network."""

from __future__ import annotations

from dataclasses import dataclass

from node.base.config.section import Section, setting
from node.base.errors import InvalidConfig
from node.base.host.mounts.host_files import OWN, PLAIN

USERS_SOCKET = "/run/fofoca/api.sock"


@dataclass(frozen=True, kw_only=True)
class HostSection(
    Section, name="host", about="This host's own accounts, files and network, as far as jobs may have them."
):
    users: tuple[str, ...] | None = setting(
        None,
        "Accounts of this host that use the cluster as themselves, without a token: names, and groups as @NAME, such "
        'as ["@hpc", "ana"]; []: none. The kernel tells the agent which account calls. root is an administrator.',
        unset="ordinary accounts: those from UID_MIN of /etc/login.defs on",
        pattern=r"@?[A-Za-z0-9_][A-Za-z0-9._-]{0,63}",
        expected="names of accounts, and of groups with @ before them",
    )
    socket: str | None = setting(
        None,
        "Path of the socket for them (mode 0666), in a folder of its own; jobs find that at /run/fofoca.",
        unset=f"{USERS_SOCKET} where node.data_dir is left as it is, else none",
        pattern=r"/.{1,100}",
        expected="an absolute path of 101 characters at most (a limit of the kernel)",
    )
    files: bool = setting(
        True,
        "Whether jobs of these users may run in this host's own files (`--image host`), which they read as they would "
        "when logged in.",
    )
    network: bool = setting(
        False,
        "Whether jobs of these users may have this host's own network (`--network host`): for MPI, and what needs "
        "Infiniband.",
        trade_off="Nothing then parts them from what listens on loopback here, and from each other.",
    )
    writable: tuple[str, ...] = setting(
        ("/home",),
        "Folders of this host that jobs of these users have, with their own rights: shared homes and scratch space.",
        trade_off="They can only read all other folders.",
        pattern=r"/.+",
        expected="absolute paths",
    )

    environment: tuple[str, ...] = setting(
        (),
        'Variables of all jobs of these users, such as ["MODULEPATH=/sw/modules", "OMP_PROC_BIND=true"]; what a job '
        "brings of the same names goes before them.",
        pattern=r"[A-Za-z_][A-Za-z0-9_]*=[^\x00]*",
        expected="NAME=VALUE",
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        for folder in self.writable:
            words = folder.strip("/").split("/")
            plain = all(PLAIN.fullmatch(word) and word not in (".", "..") for word in words)
            if not plain or (f"/{words[0]}" in OWN and folder.rstrip("/") != "/tmp"):  # noqa: S108
                raise InvalidConfig(
                    "host.writable", folder, f"expected folders of plain names, not in {', '.join(OWN)} (but /tmp)"
                )
