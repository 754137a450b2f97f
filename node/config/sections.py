"""The smaller sections of the agent's configuration, and helpers for the names and addresses in them."""

import ipaddress
from dataclasses import dataclass

from node.base.errors import InvalidConfig
from node.config.addresses import split_address
from node.config.section import PATH, Section, setting
from node.host.mounts.volumes import read_roots
from scheduler.model.config import POLICY_CHOICES, POLICY_PATTERN
from scheduler.model.job_id import NODE_NUMBER_MAX
from scheduler.model.spec.files import PERSONAL_VOLUMES_ROOT
from scheduler.model.spec.security import CAPABILITIES

NAME = r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"
NAME_EXPECTED = "1 to 63 lowercase letters, digits or hyphens, such as n1, with no hyphen at the start or end"
BRIDGE = "fofoca0"
BRIDGE_PORTS_MAX = 1_000  # Linux allows 1,023
LABEL = r"[A-Za-z0-9]([A-Za-z0-9_./-]{0,61}[A-Za-z0-9])?"


@dataclass(frozen=True, kw_only=True)
class NodeSection(Section, name="node", about="This node's name, address and data directory."):
    name: str | None = setting(
        None,
        "The node's name, which must be unique in the cluster.",
        unset="the host name, up to its first dot",
        pattern=NAME,
        expected=NAME_EXPECTED,
    )
    number: int | None = setting(
        None,
        "The node's number. The ids of jobs submitted to this node end in it, followed by 000 if the number is 1000 or "
        "more.",
        trade_off="Set it only if the numbers must be known in advance. Two nodes must not have the same number.",
        unset="the lowest free number when the node first joins, which it then keeps",
        low=1,
        high=NODE_NUMBER_MAX,
    )
    address: str | None = setting(
        None,
        "The address at which other nodes reach this node.",
        unset="gossip.host, or the local address on the route to the first seed if gossip.host is 0.0.0.0 or ::",
    )
    data_dir: str = setting(
        "/var/lib/fofoca",
        "Directory for the ledger, images, containers and the local socket. "
        "The agent creates it, and sets its mode to 0711.",
        trade_off="Acknowledged jobs are only as durable as this disk.",
        **PATH,
    )
    diskless: bool | None = setting(
        None,
        "Whether a reboot erases data_dir. Such a node does not become an etcd member, and its copies of data do not "
        "count, unless no host of the cluster has a disk. Without this setting, it can be the third member beside "
        "two hosts with disks.",
        unset="true if data_dir is in memory: on tmpfs, on a RAM disk, or on an overlay that writes to one of them",
    )
    labels: dict[str, str] = setting(  # noqa: RUF009 (a field with a default factory)
        dict,
        'Labels that jobs can require with a constraint, such as { disk = "ssd", rack = "a3" }.',
        unset="no labels",
        pattern=LABEL,
        expected="labels of at most 63 letters, digits and the characters _./-",
    )
    topology_file: str | None = setting(
        None,
        "Slurm's topology.conf. The node gets the label `switch` with the name of its leaf switch, and `switch2`, "
        "`switch3` and so on with the switches above it. `labels` takes precedence.",
        unset="no topology labels",
        **PATH,
    )


@dataclass(frozen=True, kw_only=True)
class ClusterSection(Section, name="cluster", about="The cluster that this node belongs to."):
    name: str = setting(
        "fofoca",
        "The cluster's name. The node ignores nodes with a different cluster name.",
        pattern=NAME,
        expected=NAME_EXPECTED,
    )
    key_file: str | None = setting(
        None,
        "File with the cluster's key: 32 random bytes in base64, with mode 0600. Create one with `(umask 077; head -c "
        "32 /dev/urandom | base64 > FILE)`. The key encrypts and authenticates all traffic between nodes, and signs "
        "users' tokens. If the file has several keys, one per line, the first is used for encryption. "
        "The `fofoca key` commands rewrite the file.",
        trade_off="Anyone with a copy of the key has full control of the cluster.",
        unset="cluster.key in node.data_dir, which the agent generates unless it has seeds",
        **PATH,
    )
    seeds: tuple[str, ...] = setting(
        (),
        "Gossip addresses (`host:port`) of nodes to contact when joining. List a few that are likely to be up.",
        trade_off="Without seeds, the node starts its own cluster and waits for other nodes to contact it.",
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        for seed in self.seeds:
            split_address("cluster.seeds", seed)


@dataclass(frozen=True, kw_only=True)
class GossipSection(
    Section, name="gossip", about="The gossip protocol, which tracks cluster membership over UDP and TCP on one port."
):
    host: str = setting("127.0.0.1", "Address to listen on.")
    port: int = setting(7946, "UDP and TCP port.", low=1, high=65_535)
    probe_interval_s: float = setting(
        1.0,
        "How often the node probes one other node.",
        trade_off="A shorter interval detects failed nodes sooner, but costs every node more packets and CPU.",
        low=0.05,
        high=60,
    )
    probe_timeout_s: float = setting(
        0.4,
        "How long to wait for a direct response before probing through other nodes. "
        "At most half of the probe interval.",
        trade_off="If it is below the network's round-trip time, every probe causes several indirect probes.",
        low=0.01,
        high=30,
    )
    suspicion_min_s: float = setting(
        3.0,
        "Minimum time that an unresponsive node is suspect before it is declared failed. "
        "It must be at least the probe interval.",
        trade_off="A shorter time reschedules lost tasks sooner. A longer one tolerates busy hosts and bad networks.",
        low=0.1,
        high=600,
    )
    sync_interval_s: float = setting(
        30.0,
        "How often the node synchronizes its full gossip state with one other node over TCP.",
        trade_off="A shorter interval repairs the effects of lost packets sooner. "
        "Each synchronization exchanges the full state.",
        low=0.1,
        high=3_600,
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        if 2 * self.probe_timeout_s > self.probe_interval_s:
            raise InvalidConfig(
                "gossip.probe_timeout_s",
                self.probe_timeout_s,
                f"The value must be at most half of gossip.probe_interval_s ({self.probe_interval_s:g}).",
            )
        if self.suspicion_min_s < self.probe_interval_s:
            raise InvalidConfig(
                "gossip.suspicion_min_s",
                self.suspicion_min_s,
                f"The value must be at least gossip.probe_interval_s ({self.probe_interval_s:g}).",
            )


@dataclass(frozen=True, kw_only=True)
class RuntimeSection(Section, name="runtime", about="How tasks run on this node."):
    kind: str = setting(
        "auto",
        "Whether tasks run in LXC containers or as plain processes.",
        trade_off="`auto` means `lxc` for root, and `process` for other users. Plain processes have the agent's "
        "account and can read the cluster key, so only administrators can run them. An agent that is not root accepts "
        "all users if you set `process`.",
        choices=("auto", "lxc", "process"),
    )
    cgroup_root: str = setting(
        "fofoca",
        "The cgroup that holds this node's containers, relative to the root of each hierarchy.",
        trade_off="Agents on the same host need different values.",
        pattern=r"[A-Za-z0-9_-][A-Za-z0-9._-]*(/[A-Za-z0-9_-][A-Za-z0-9._-]*){0,7}",
        expected="a relative path of letters, digits and the characters _.-, such as fofoca/n1",
    )
    bridge: str = setting(
        BRIDGE,
        "The network bridge that containers are attached to. The agent creates it, and does not take over a bridge "
        "that the host uses itself. If this is not set, an existing br0 remains in use if it has the first address of "
        "runtime.address_pool.",
        pattern=r"[A-Za-z0-9_.-]{1,15}",
        expected="a network interface name of at most 15 characters",
    )
    address_pool: str = setting(
        "10.77.0.0/24",
        "Network (CIDR) for container addresses. The bridge gets the first address.",
        trade_off="Its size limits the number of running containers that have a network. "
        "If network.mode is `routed`, each node needs a different pool.",
    )
    address_pool_range: str | None = setting(
        None,
        "Network (CIDR) from which the node derives its own pool, so that all nodes can share one configuration. It is "
        "divided into pools of the size of address_pool, and the last bits of the node's address select one.",
        trade_off="It needs a pool for each address of the nodes' network. For nodes in a /22 and pools of size /24, "
        "use a /14 such as 10.128.0.0/14.",
        unset="the node uses address_pool itself",
    )
    first_user_id: int = setting(
        100_000,
        "First host user and group id for containers. Lower ids belong to the host. "
        "Each owner gets a separate range of 65,536 ids, so containers of different owners never share an id.",
        low=65_536,
        high=2**31,
    )
    pids_max: int = setting(
        512,
        "Maximum number of processes and threads that a task can request with `--pids`. "
        "Jobs of local accounts can have up to 4,096 per core.",
        low=8,
        high=1 << 22,
    )
    log_bytes_max: int = setting(
        64 << 20,
        "Maximum stored size of each output stream of a service (stdout and stderr). A batch task can exceed it "
        "within files.output_bytes.",
        trade_off="Of longer output, the beginning (half of this size) and the most recent bytes are kept.",
        low=16 << 10,
        high=1 << 40,
    )
    tmpfs_bytes: int | None = setting(
        None,
        "Mount a tmpfs of this size at /tmp, except in jobs that run as a local account. Its files count as the "
        "task's memory, and it is limited to half of that memory.",
        unset="the root file system holds /tmp; with a read-only root, `--reuse` or systemd it is a tmpfs of half "
        "the task's memory",
        low=1 << 20,
        high=1 << 40,
    )
    start_timeout_s: float = setting(
        30.0,
        "How long container setup may take before the attempt fails.",
        trade_off="The time to fetch an image is not included.",
        low=1,
        high=3_600,
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        try:
            network = ipaddress.ip_network(self.address_pool)
        except ValueError:
            network = None
        if network is None or network.num_addresses < 4:
            raise InvalidConfig(
                "runtime.address_pool", self.address_pool, "Use a network such as 10.77.1.0/24, of size /30 or larger."
            )
        self.pool_for(node_address=0)  # raises if address_pool_range is invalid

    def pool_for(self, node_address: int) -> str:
        """Return the pool of the node with this numeric address. Raises InvalidConfig if the range is invalid."""
        if self.address_pool_range is None:
            return self.address_pool
        pool = ipaddress.ip_network(self.address_pool)
        try:
            pool_range = ipaddress.ip_network(self.address_pool_range)
        except ValueError:
            pool_range = None
        if pool_range is None or pool_range.version != pool.version or pool_range.prefixlen >= pool.prefixlen:
            advice = "Use a network such as 10.128.0.0/14 that is larger than runtime.address_pool."
            raise InvalidConfig("runtime.address_pool_range", self.address_pool_range, advice)
        offset = node_address * pool.num_addresses % pool_range.num_addresses
        return f"{pool_range[offset]}/{pool.prefixlen}"

    @property
    def address_capacity(self) -> int:
        """The number of containers for which there are both addresses and bridge ports."""
        reserved_addresses = 3  # the network, the bridge and broadcast
        return min(ipaddress.ip_network(self.address_pool).num_addresses - reserved_addresses, BRIDGE_PORTS_MAX)


@dataclass(frozen=True, kw_only=True)
class NetworkSection(
    Section, name="network", about="Container networking. See also runtime.bridge and runtime.address_pool."
):
    mode: str = setting(
        "nat",
        "How containers reach other nodes. With `routed`, they use their own addresses, and the agents set up routes. "
        "With `nat`, they use their node's address.",
        trade_off="`routed` needs a different pool on each node and a network that carries those addresses. "
        "With `nat`, "
        "tasks on different nodes reach each other only through published ports, and cannot resolve each other's "
        "names.",
        choices=("nat", "routed"),
    )
    proxy_accounts: tuple[str, ...] = setting(
        (),
        'The accounts of this host that may connect to all containers, as root may, such as ["www-data"].',
        trade_off="Every program of these accounts reaches all users' unpublished ports.",
        unset="none",
    )
    address_pool6: str = setting(
        "",
        "Network (CIDR) for containers' IPv6 addresses, such as fd77:0:0:1::/64. The bridge gets the first address.",
        unset="no IPv6 for containers",
    )
    networks: dict[str, str] = setting(  # noqa: RUF009 (a field with a default factory)
        dict,
        'Additional networks that jobs can join, as `BRIDGE POOL [POOL6]` by name, such as { storage = "fofoca1 '
        '10.90.1.0/24" }.',
        unset="no additional networks",
        pattern=r"[a-z0-9]([a-z0-9_-]{0,30}[a-z0-9])?",
        values=r"[A-Za-z0-9_.-]{1,15}( [0-9a-fA-F.:]+/[0-9]{1,3}){1,2}",
        expected="BRIDGE POOL [POOL6], separated by spaces",
    )
    classes: dict[str, str] = setting(  # noqa: RUF009 (a field with a default factory)
        dict,
        'Traffic classes that jobs can select, by name, such as { bulk = "1:20" }. Each is the tc class id '
        "(MAJOR:MINOR in hexadecimal) in the uplink's qdisc. 0:0 to 0:f are the priorities of a classless qdisc.",
        trade_off="A class has an effect only in qdiscs that the operator has set up. The agent does not create any.",
        unset="no classes",
        pattern=r"[a-z0-9]([a-z0-9_-]{0,30}[a-z0-9])?",
        values=r"[0-9a-f]{1,4}:[0-9a-f]{1,4}",
        expected="MAJOR:MINOR in hexadecimal, with names of lowercase letters, digits, _ and -",
    )
    published_ports: str = setting(
        "1024-32767",
        "Range of node ports on which jobs can publish their ports.",
        trade_off="Ports that the host already listens on are never assigned. Exclude ports that it will need later.",
        pattern=r"[0-9]{1,5}-[0-9]{1,5}",
        expected="FIRST-LAST",
    )
    picked_ports: str = setting(
        "20000-29999",
        "Range from which the node picks a port if a job specifies none. It must be within network.published_ports.",
        pattern=r"[0-9]{1,5}-[0-9]{1,5}",
        expected="FIRST-LAST",
    )
    service_pool: str = setting(
        "",
        "Network (CIDR) for service addresses, of size /16 or larger. "
        "It must be the same on all nodes, and no host or container may have an address in it.",
        unset="240.0.0.0/4, or fdf0:f0ca::/64 if nodes have IPv6 addresses",
    )
    names: bool = setting(
        True,
        "Whether to run a DNS resolver on the bridges. It resolves task names and forwards other queries to the host's "
        "resolver.",
        trade_off="Without it, containers use the /etc/resolv.conf of their image.",
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        allowed = self.ports("published_ports")
        if not set(self.ports("picked_ports")) <= set(allowed):
            raise InvalidConfig(
                "network.picked_ports",
                self.picked_ports,
                f"The range must be within network.published_ports ({self.published_ports}).",
            )

    def ports(self, name: str) -> range:
        first, _, last = getattr(self, name).partition("-")
        if not 1 <= int(first) <= int(last) <= 65_535:
            raise InvalidConfig(f"network.{name}", getattr(self, name), "Use FIRST-LAST with ports from 1 to 65535.")
        return range(int(first), int(last) + 1)


@dataclass(frozen=True, kw_only=True)
class FilesSection(
    Section,
    name="files",
    about="The directories of this node that jobs can use as volumes, and the size of tasks' root file systems.",
):
    volumes: dict[str, str] = setting(  # noqa: RUF009 (a field with a default factory)
        dict,
        'Volume roots, as PATH[:OPTION,...] by name, such as { homes = "/srv/homes:rw,create,by-owner" }. `rw` lets '
        "jobs write. `create` creates missing directories. `by-owner` confines each user to a directory with their "
        "name. `owner-at=3` does the same, but the third path component names the owner, as in POOL/SHELF/USER/home. "
        "Without either option, all users can access all directories, except that a path below `homes` must contain "
        "the user's name. `owners=ana+bob` restricts the root to those users. "
        "`ids=FIRST[-LAST]` sets the ids on disk that appear as 0, 1, ... in containers (default 0-65535). "
        "`local` declares that the directory is not shared, and disables the checks for a share that is not mounted. "
        "The name `own` is reserved for user volumes. An entry overrides the [cluster's](settings.md#hosts) volume.",
        trade_off="With `rw` and id 0 on disk, containers can create setuid-root files. "
        "Such a root is offered only if it is closed to local users (mode 0700) or mounted nosuid.",
        unset="the cluster's host volumes",
        pattern=r"[a-z0-9]([a-z0-9_-]{0,30}[a-z0-9])?",
        expected="a table of strings, with names of 1 to 32 lowercase letters, digits, _ and -",
    )
    own_volumes_bytes: int | None = setting(
        None,
        "Disk space on this node for user volumes, beside the settings `volumes/NAME`. One user can take half of it.",
        trade_off="If project quotas (ext4, XFS) or qgroups (btrfs) are enabled, the file system enforces the per-user "
        "limit. Otherwise the limit is checked only when a volume is created, and existing volumes can grow beyond it.",
        unset="half of the disk of node.data_dir, unless the node is diskless or a setting `volumes/NAME` exists",
        low=0,
        high=1 << 50,
    )
    root_bytes: int = setting(
        0,
        "Default limit on the data that a task can write on top of its image. 0 means unlimited.",
        trade_off="With a limit, each container starts about 30 ms later and uses a loop device. "
        "Without one, a task that "
        "fills the disk is stopped when free space is low (resources.low_disk_bytes). "
        "It requires LXC: a node that runs plain processes rejects all tasks if it is set.",
        low=0,
        high=1 << 50,
    )
    quota_bytes: int = setting(
        50 << 30, "Disk space on this node for one user's uploads and artifacts.", low=0, high=1 << 50
    )
    output_bytes: int = setting(
        10 << 30,
        "Disk space on this node for the output of one user's finished batch tasks, and again for that of the running "
        "ones. At most an eighth of the disk is used for each.",
        trade_off="New output displaces that of the user's earlier jobs. A task whose output still does not fit fails.",
        low=1 << 20,
        high=1 << 50,
    )
    cache_bytes: int = setting(
        20 << 30,
        "Disk space on this node for extracted uploads, which tasks share. 0 gives each task its own copy.",
        trade_off="An upload that no longer fits is extracted again for its next task. "
        "The uploads of running tasks can exceed the limit.",
        low=0,
        high=1 << 50,
    )
    keep_s: float = setting(
        7 * 86_400.0,
        "How long uploads and downloaded artifacts are stored after their last use.",
        low=60,
        high=3660 * 86_400,
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        read_roots(self.volumes)  # raises if a root is invalid

    def name_conflict(self) -> str | None:
        """Describe a root with the reserved name. Released configurations may have one, so it is not an error."""
        if PERSONAL_VOLUMES_ROOT not in self.volumes:
            return None
        return f"the root {PERSONAL_VOLUMES_ROOT} in files.volumes hides the user volumes"


@dataclass(frozen=True, kw_only=True)
class SecuritySection(
    Section, name="security", about="The exceptions to the default container confinement that jobs can request."
):
    seccomp_directory: str | None = setting(
        None,
        "Directory of seccomp filters in LXC's format, each named NAME.seccomp. "
        "A job can select one by name to replace the default filter.",
        trade_off="If a filter blocks system calls that LXC itself needs, container starts time out.",
        unset="no custom filters",
        **PATH,
    )
    capabilities: tuple[str, ...] = setting(
        (),
        'Linux capabilities that jobs can add to the default set, such as ["net_raw", "sys_nice"]. '
        "They apply only inside the container's user namespace.",
        trade_off="Each capability exposes more kernel code to untrusted users.",
        pattern="|".join(sorted(CAPABILITIES)),
        expected="lowercase capability names without the CAP_ prefix",
    )
    selinux_context: str | None = setting(
        None,
        "SELinux context of containers, such as system_u:system_r:container_t:s0.",
        unset="the context that the host's policy assigns",
        pattern=r"[A-Za-z0-9_.,:-]{1,255}",
        expected="a context of letters, digits and the characters _.,:-",
    )
    selinux_host_accounts: bool = setting(
        True,
        "Whether the jobs of local accounts also get `selinux_context`. Otherwise they keep the agent's context.",
        trade_off="The distributions' container policies deny these jobs their home directories.",
    )
    accept_missing: tuple[str, ...] | None = setting(
        None,
        "The [protections](../internals/isolation.md#missing-protections) that this host may lack: `apparmor`, "
        "`device-filter`, `private-ids` and `swap-limit`. While it lacks another one, the node accepts no new tasks.",
        trade_off="Tasks are less isolated. `fofoca node check` prints the effect of each missing protection.",
        unset="none, or all in a lab",
        pattern="apparmor|device-filter|private-ids|swap-limit",
        expected="apparmor, device-filter, private-ids or swap-limit",
    )


@dataclass(frozen=True, kw_only=True)
class ImagesSection(Section, name="images", about="How this node stores and builds images."):
    disk_bytes_max: int = setting(
        64 << 30,
        "Maximum total size of all images. When a new image needs space, unused images are deleted, least recently "
        "used first. A named image that exists only on this node is never deleted.",
        trade_off="A smaller limit causes more fetches. Up to two images that are being unpacked need additional "
        "space.",
        low=1 << 20,
        high=1 << 50,
    )
    layer_cache_bytes_max: int = setting(
        10 << 30,
        "Maximum size of the layers that are cached for later pulls. They use only free space within `disk_bytes_max`.",
        low=0,
        high=1 << 50,
    )
    share_files: bool = setting(
        True,
        "Whether a new image reuses the identical files of stored images, as hard links.",
        trade_off="Containers see a link count above 1 for shared files, which a few programs refuse.",
    )
    unnamed_keep_s: float = setting(
        86_400.0,
        "How long an image that has lost its name is kept after its last use, unless a workload needs it.",
        low=0,
        high=366 * 86_400,
    )
    credential_helpers: dict[str, str] = setting(  # noqa: RUF009 (a field with a default factory)
        dict,
        'Docker credential helpers by registry host, such as { "gcr.io" = "gcloud" }. Each is NAME for the program '
        "docker-credential-NAME, or an absolute path.",
        trade_off="A helper runs as the agent's user, and all users of the cluster can pull with its credentials.",
        unset="only the logins from `fofoca registry login`",
        pattern=r"[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?(:[0-9]{1,5})?",
        values=r"[A-Za-z0-9_.-]{1,63}|/[^\x00]{1,500}",
        expected="a helper's name or absolute path for each HOST or HOST:PORT",
    )
    build_mirror: str | None = setting(
        None,
        "URL of the package mirror for `fofoca image build --suite`.",
        unset="the host's package sources if they have the suite, otherwise mmdebstrap's default",
        pattern=r"(https?|copy|file):/[!-~]{1,500}",
        expected="a URL without spaces",
    )
    build_timeout_s: float = setting(1_800.0, "Time limit of `fofoca image build --suite`.", low=10, high=86_400)


@dataclass(frozen=True, kw_only=True)
class SchedulingSection(
    Section, name="scheduler", about="How this node schedules, both as a home node and as the queue leader."
):
    policy: str = setting(
        "best-fit",
        "How to choose among the nodes that fit a task. `best-fit` picks the fullest node and `spread` the emptiest. "
        "The other policies prefer full nodes whose remaining capacity is most useful. "
        "`MODULE:FUNCTION` names your own Python function.",
        trade_off="`best-fit` keeps capacity free for large tasks and lets nodes idle. "
        "`spread` reduces the impact of a node "
        "failure. `residue` packs most tightly, but takes several times as long to decide.",
        pattern=POLICY_PATTERN,
        expected=POLICY_CHOICES,
    )
    submit_rule: str | None = setting(
        None,
        "Your own Python function that changes or refuses each submitted or updated job, as `MODULE:FUNCTION`.",
        unset="no rule",
        trade_off="A job's home node applies its own rule, so set the same one on all nodes.",
        pattern=r"\w+(\.\w+)*:\w+",
        expected="MODULE:FUNCTION, such as site:rule",
    )
    policy_directory: str = setting(
        "/etc/fofoca/policies",
        "Directory with the modules of `policy` and `submit_rule`. The agent executes them, so only root should "
        "be able to change them.",
        **PATH,
    )
    queue_policy: str = setting(
        "easy",
        "Which jobs can be backfilled when the first pending job does not fit. `fcfs` allows none. `easy` allows jobs "
        "that do not delay the first job that waits for each node. `conservative` also protects the first "
        "reservations_max jobs.",
        trade_off="The queue leader uses its own value, so set this and the next two settings to the same values on "
        "all nodes.",
        choices=("fcfs", "easy", "conservative"),
    )
    reservations_max: int = setting(
        20,
        "Number of pending jobs that get a reservation if queue_policy is conservative.",
        trade_off="More reservations give more start time estimates, but make every scheduling decision slower.",
        low=1,
        high=1_000,
    )
    estimate_s: float = setting(
        3_600.0,
        "The assumed run time of a batch job without a time limit, for planning around reservations.",
        trade_off="A lower value backfills more such jobs, which delay the first pending job if they run longer.",
        low=1,
        high=315_360_000,
    )
    lost_grace_s: float = setting(
        10.0,
        "How long to wait for a failed node to return before its tasks are restarted elsewhere. "
        "The cluster policy's `batch_lost_grace` can extend it for batch tasks.",
        trade_off="A shorter time restarts tasks sooner. A longer one runs fewer tasks twice after a brief outage.",
        low=0,
        high=86_400,
    )
    orphan_grace_s: float = setting(
        86_400.0,
        "How long a task keeps running after its home node has lost its ledger, in case the ledger is restored. "
        "The task is then stopped.",
        trade_off="A shorter time frees resources sooner. A longer one leaves more time to recover the ledger's disk.",
        low=1,
        high=31_536_000,
    )
    handover_s: float = setting(
        300.0,
        "How long a service submitted to this node can keep running on a drained node while its replacement starts "
        "elsewhere.",
        trade_off="With 0, the old instance stops first, so there are never two instances but there is downtime.",
        low=0,
        high=86_400,
    )
    reports_per_second: int = setting(
        32,
        "Maximum number of load reports that the whole cluster gossips per second, if it has more nodes than this. "
        "Use the same value on all nodes.",
        trade_off="A higher rate gives the nodes of a large cluster fresher load data, but costs CPU and bandwidth.",
        low=1,
        high=100_000,
    )
    history_jobs_max: int = setting(
        10_000,
        "Maximum number of finished jobs in this node's ledger. Older ones move to the archive.",
        trade_off="Each job in the ledger uses memory and slows a restart. An archived job has no secrets.",
        low=10,
        high=10_000_000,
    )
    history_keep_s: float = setting(
        731 * 86_400.0,
        "How long archived jobs are stored after they finish. Use the same value on all nodes.",
        low=60,
        high=100 * 366 * 86_400,
    )
    history_bytes_max: int = setting(
        10 << 30,
        "Maximum size of one copy of a home node's archived jobs. The oldest expire first. "
        "Use the same value on all nodes.",
        low=1 << 20,
        high=1 << 50,
    )
