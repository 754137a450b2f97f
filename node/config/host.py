"""The `[host]` configuration section: which local accounts can use the cluster, and their jobs' access to the host."""

from dataclasses import dataclass

from node.base.errors import InvalidConfig
from node.config.section import Section, setting
from node.host.mounts.host_files import PRIVATE_DIRECTORIES, SAFE_NAME

HOME_DIRECTORIES = ("/home",)
LOGIN = "login"
SANDBOX = "sandbox"
USERS_SOCKET = "/run/fofoca/api.sock"


@dataclass(frozen=True, kw_only=True)
class HostSection(
    Section,
    name="host",
    about="The local accounts that can use the cluster, and their jobs' access to this host's files and network.",
):
    users: tuple[str, ...] | None = setting(
        None,
        "Local accounts that can use the cluster without a token. List user names, and groups as @NAME, such as "
        '["@hpc", "ana@corp.example"]. [] allows none. The kernel identifies the calling account. '
        "root is an administrator.",
        unset="all regular accounts (uid at least UID_MIN in /etc/login.defs)",
        pattern=r"@?[A-Za-z0-9_][A-Za-z0-9._@\\ -]{0,127}",
        expected="user names, or group names prefixed with @",
    )
    socket: str | None = setting(
        None,
        "Path of the socket for local accounts (mode 0666). Give it a dedicated directory, which jobs see as "
        "/run/fofoca.",
        unset=f"{USERS_SOCKET} if node.data_dir has its default value, otherwise none",
        pattern=r"/.{1,100}",
        expected="an absolute path of at most 101 characters (a kernel limit)",
    )
    files: bool = setting(
        True,
        "Whether jobs of local accounts can run on this host's file system (`--image host`), with the same read access "
        "as a login session.",
    )
    isolation: str | None = setting(
        None,
        "The isolation profile for jobs of local accounts on this host's file system. With `login`, a job can do what "
        "its account can do in an SSH session. With `sandbox`, it has the confinement of a job in an image. New "
        "installations set `login`.",
        unset=f"`{SANDBOX}`",
        trade_off="With `login`, users can run the host's set-user-id programs and reach all of its kernel's features.",
        choices=(LOGIN, SANDBOX),
    )
    admin_uid: int | None = setting(
        None,
        "The local account under which an administrator's commands run on the host's file system (`--image host`), if "
        "they are submitted as root or with a token. A script must also set `--output /dev/null`. "
        "A lab uses 65534 (nobody).",
        unset="such jobs are rejected",
        trade_off="Anyone with an administrator's token can read the files of that account.",
        low=1,
        high=2**32 - 2,
    )
    network: bool | None = setting(
        None,
        "Whether jobs of local accounts can use this host's network (`--network host`), for example for MPI or "
        "InfiniBand.",
        unset="true if `isolation` is `login`",
        trade_off="Everyone can connect to the ports of such jobs, and they can connect to this host's own services.",
    )
    writable: tuple[str, ...] | None = setting(
        None,
        "Host directories that sandboxed jobs of local accounts can write to with their own permissions, such as home "
        "directories and scratch space. Automounts work only below these directories.",
        unset="/home and every network file system, FUSE mount and autofs directory. A job in an image gets /home and "
        "the mounts that hold its working directory, input and output",
        trade_off="All other directories are read-only.",
        pattern=r"/.+",
        expected="absolute paths",
    )
    direct_output: bool = setting(
        False,
        "Whether sandboxed batch scripts write to their output files themselves, as in Slurm and with the `login` "
        "profile. Their commands then fail if the disk is full. Otherwise the node copies their output from a pipe.",
        trade_off="Output that cannot be written is missing from `fofoca logs` too.",
    )
    reuse_containers: bool = setting(
        True,
        "Whether a user's separate batch scripts can run one after another in the same container, which is cleaned in "
        "between. This needs the `login` profile. The elements of an array share containers in any case.",
        trade_off="Without it, a short job costs its node several times as much CPU.",
    )
    devices: tuple[str, ...] | None = setting(
        None,
        'Device files, or directories of them, that sandboxed jobs of local accounts get, such as ["/dev/infiniband", '
        '"/dev/xpmem"]. A job can open them as its user can on the host. No job starts while one is missing. '
        "Jobs with the `login` profile need an entry only for a GPU that they share.",
        unset="/dev/infiniband, if it exists, for jobs on the host's network",
        trade_off="A device exposes the host's kernel.",
        pattern=r"/dev(/[A-Za-z0-9_][A-Za-z0-9_.+-]*)+",
        expected="paths below /dev",
    )
    environment: tuple[str, ...] = setting(
        (),
        'Environment variables for all jobs of local accounts, such as ["MODULEPATH=/sw/modules", '
        '"OMP_PROC_BIND=true"]. Variables that a job sets take precedence.',
        pattern=r"[A-Za-z_][A-Za-z0-9_]*=[^\x00]*",
        expected="NAME=VALUE",
    )

    @property
    def is_login(self) -> bool:
        return self.isolation == LOGIN

    @property
    def allows_network(self) -> bool:
        return self.is_login if self.network is None else self.network

    def __post_init__(self) -> None:
        super().__post_init__()
        for directory in self.writable or ():
            parts = directory.strip("/").split("/")
            is_safe = all(SAFE_NAME.fullmatch(part) and part not in (".", "..") for part in parts)
            is_private = f"/{parts[0]}" in PRIVATE_DIRECTORIES and directory.rstrip("/") != "/tmp"  # noqa: S108
            if not is_safe or is_private:
                raise InvalidConfig(
                    "host.writable",
                    directory,
                    "Use a path of letters, digits and the characters _.@+- that is outside "
                    f"{', '.join(PRIVATE_DIRECTORIES)}. "
                    "Jobs always have a private /tmp.",
                )
