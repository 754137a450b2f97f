"""The small sections of the agent's configuration, and the spelling of names and addresses in them."""

from __future__ import annotations

import ipaddress
import socket
from dataclasses import dataclass
from typing import Any

from node.base.config.section import PATH, Section, setting
from node.base.errors import InvalidConfig
from node.base.host.devices.device_instances import INSTANCE
from node.base.host.mounts.volumes import read_roots
from scheduler.model.job_id import NODE_NUMBER_MAX
from scheduler.model.spec.security import CAPABILITIES

NAME = r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"
NAME_EXPECTED = "1 to 63 small letters, digits and dashes, such as n1, with no dash at either end"
BRIDGE = "fofoca0"
BRIDGE_PORTS_MAX = 1_000  # Linux has 1,023
LABEL = r"[A-Za-z0-9]([A-Za-z0-9_./-]{0,61}[A-Za-z0-9])?"


@dataclass(frozen=True, kw_only=True)
class NodeSection(Section, name="node", about="This node's name, address and data directory."):
    name: str | None = setting(
        None,
        "The node's name in the cluster; no two nodes may share one.",
        unset="the host's name, up to its first dot",
        pattern=NAME,
        expected=NAME_EXPECTED,
    )
    number: int | None = setting(
        None,
        "The node's number; ids of the jobs it takes end in it, or in it and 000 from 1000 on.",
        trade_off="Set it by hand only where numbers must be known beforehand; two nodes with one number is an error.",
        unset="the node claims the smallest free number when it first joins, and keeps it",
        low=1,
        high=NODE_NUMBER_MAX,
    )
    address: str | None = setting(
        None,
        "The address other nodes reach this one at.",
        unset="gossip.host; where that is 0.0.0.0 or ::, the address of the route to the first seed",
    )
    data_dir: str = setting(
        "/var/lib/fofoca",
        "Directory of the ledger, the images, the containers and the local socket; made with mode 0700 if missing.",
        trade_off="Acknowledged jobs are only as durable as this disk.",
        **PATH,
    )
    labels: dict[str, str] = setting(  # noqa: RUF009 (it is a field, with a factory of its own)
        dict,
        'Labels that jobs may ask for by constraint, such as { disk = "ssd", rack = "a3" }.',
        unset="no labels",
        pattern=LABEL,
        expected="labels of letters, digits and _ . / -, 63 at most each",
    )


@dataclass(frozen=True, kw_only=True)
class ClusterSection(Section, name="cluster", about="Which cluster this node belongs to."):
    name: str = setting(
        "fofoca",
        "The cluster's name; nodes of other names are not listened to.",
        pattern=NAME,
        expected=NAME_EXPECTED,
    )
    key_file: str | None = setting(
        None,
        "File with the cluster's key: 32 random bytes as base64, mode 0600. "
        "`(umask 077; head -c 32 /dev/urandom | base64 > FILE)` makes one. "
        "Of several keys, a line each, the first one seals; orders by `fofoca keys` rewrite the file. "
        "All that nodes say to each other is sealed with it, and users' tokens are signed under it.",
        trade_off="A copy of it gives full control of the cluster.",
        unset="no key: the node listens on loopback addresses only, and every local caller is an administrator",
        **PATH,
    )
    seeds: tuple[str, ...] = setting(
        (),
        "Gossip addresses (`host:port`) of nodes to join by; a few that are likely to be up.",
        trade_off="Without any, the node starts a cluster of its own and waits to be found.",
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        for seed in self.seeds:
            split_address("cluster.seeds", seed)


@dataclass(frozen=True, kw_only=True)
class GossipSection(Section, name="gossip", about="How nodes hear of each other (UDP and TCP on one port)."):
    host: str = setting("127.0.0.1", "Address to listen on.")
    port: int = setting(7946, "UDP and TCP port.", low=1, high=65_535)
    probe_interval_s: float = setting(
        1.0,
        "How often a node checks one other.",
        trade_off="Shorter finds dead nodes sooner and costs every node more packets and CPU.",
        low=0.05,
        high=60,
    )
    probe_timeout_s: float = setting(
        0.4,
        "How long a direct answer may take before others are asked to check as well; at most half the interval.",
        trade_off="Below the network's round trip every probe turns into several.",
        low=0.01,
        high=30,
    )
    suspicion_min_s: float = setting(
        3.0,
        "The shortest time a silent node stays suspect before it counts as failed.",
        trade_off="Smaller moves lost work sooner; larger forgives busy hosts and bad networks.",
        low=0.1,
        high=600,
    )
    sync_interval_s: float = setting(
        30.0,
        "How often a node compares all it knows with one other, over TCP.",
        trade_off="Shorter repairs what lost packets left behind sooner, and costs one exchange of everything known.",
        low=0.1,
        high=3_600,
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        if 2 * self.probe_timeout_s > self.probe_interval_s:
            raise InvalidConfig(
                "gossip.probe_timeout_s",
                self.probe_timeout_s,
                f"expected at most half of gossip.probe_interval_s ({self.probe_interval_s:g})",
            )
        if self.suspicion_min_s < self.probe_interval_s:
            raise InvalidConfig(
                "gossip.suspicion_min_s",
                self.suspicion_min_s,
                f"expected at least gossip.probe_interval_s ({self.probe_interval_s:g})",
            )


@dataclass(frozen=True, kw_only=True)
class ResourcesSection(Section, name="resources", about="The node's capacity, and the part that it offers to tasks."):
    cpu_milli: int | None = setting(
        None,
        'The node\'s capacity: thousandths of a core, or a text such as "4" (cores).',
        unset="all cores this process may use",
        low=1,
        high=1_000_000_000,
    )
    memory_bytes: int | None = setting(None, "The node's capacity.", unset="the host's memory", low=1 << 20)
    extra: dict[str, str] = setting(  # noqa: RUF009 (it is a field, with a factory of its own)
        dict,
        'Further resources, by name: a number, such as { licence = "2" }, or its devices one by one, such as '
        '{ gpu = ["a100:/dev/nvidia0", "a100:/dev/nvidia1"] }. Tasks ask for it, have their own devices and no others, '
        "and it is never overcommitted. A device is a path below /dev (several with + between), or its name in a "
        'description (CDI) of its maker\'s toolkit, such as "nvidia.com/gpu=0"; "nvidia.com/gpu" are all of them. '
        "The word before a colon is its type.",
        unset="the GPUs that /etc/cdi and /var/run/cdi describe, as `gpu`, unless resources.cpu_milli is set",
        values=rf"[0-9]{{1,12}}|{INSTANCE}( {INSTANCE})*",
        expected="numbers, as texts, or devices such as /dev/fpga0, a100:/dev/nvidia0 or nvidia.com/gpu",
    )
    reserve_cpu_milli: int = setting(
        0, "CPU kept back for the system and the agent; the rest is allocatable.", low=0, high=1_000_000_000
    )
    reserve_memory_bytes: int = setting(
        256 << 20,
        "Memory kept back for the system and the agent; the rest is allocatable.",
        trade_off="Too little, and a full node's agent and kernel fight with the tasks for memory.",
        low=0,
    )
    reserve_disk_bytes: int = setting(
        128 << 20,
        "Room kept free on the data directory's file system: with less, the node takes no new jobs and tasks.",
        trade_off="Too little, and running tasks may fill the disk unnoticed.",
        low=0,
    )
    low_disk_bytes: int = setting(
        1 << 30,
        "With less free on that file system the node ends the task that wrote most to it beyond what it asked for, if "
        "that is at least as much; 0: never. Of a small disk at most a quarter counts.",
        trade_off="Too little, and a fast writer has others fail before it is ended.",
        low=0,
    )
    overcommit: str = setting(
        "fixed",
        "How much more may be committed than is allocatable: as the ratios below say (fixed), or as much as the node "
        "has learnt that its tasks leave (auto, [overcommit.md](overcommit.md)).",
        trade_off="A fixed ratio is too much for some days, and too little for most.",
        choices=("fixed", "auto"),
    )
    overcommit_cpu: float | None = setting(
        None,
        "Permitted ratio of committed to allocatable CPU.",
        trade_off="CPU overcommit slows tasks down when all want their share at once; it breaks nothing.",
        unset="1; learnt with resources.overcommit = auto",
        low=1.0,
        high=100.0,
    )
    overcommit_memory: float | None = setting(
        None,
        "Permitted ratio of committed to allocatable memory.",
        trade_off="Above 1, tasks that all use what they asked for are killed by the kernel.",
        unset="1; learnt with resources.overcommit = auto",
        low=1.0,
        high=10.0,
    )
    overcommit_risk: float = setting(
        0.001,
        "Of what is learnt: the accepted share of time in which tasks may want more CPU than there is.",
        trade_off="A higher risk permits more, and has tasks wait more often for what they asked for.",
        low=0.00001,
        high=0.5,
    )
    overcommit_cpu_max: float = setting(16.0, "The highest ratio for CPU that is learnt.", low=1.0, high=100.0)
    overcommit_memory_max: float = setting(
        1.0,
        "The highest ratio for memory that is learnt where limits and swap could not catch it, if all tasks took what "
        "they asked for.",
        trade_off="Above 1, tasks that did nothing wrong may have to leave the node when many grow at once.",
        low=1.0,
        high=10.0,
    )
    overcommit_step_s: float = setting(
        300.0,
        "How long tasks' use is taken together before the node learns from it; 288 such steps are a day to it.",
        trade_off="Leave it, but in trials that play a day in less time.",
        low=5,
        high=3600,
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        for name in ("cpu_milli", "memory_bytes"):
            capacity, reserve = getattr(self, name), getattr(self, f"reserve_{name}")
            if capacity is not None and reserve >= capacity:
                raise InvalidConfig(
                    f"resources.reserve_{name}", reserve, f"expected less than resources.{name} ({capacity})"
                )

    @property
    def guarantees(self) -> bool:
        """Whether tasks have what they asked for to themselves: no fixed ratio promises it to others as well."""
        return max(self.overcommit_cpu or 1.0, self.overcommit_memory or 1.0) <= 1.0

    @property
    def memory_once(self) -> bool:
        """Whether no memory is promised to two tasks at once."""
        learns = self.permission()["learn_memory"]
        return (self.overcommit_memory_max if learns else self.overcommit_memory or 1.0) <= 1.0

    def permission(self) -> dict[str, Any]:
        """Return what may be committed, by the names of SchedulerConfig."""
        learns = self.overcommit == "auto"
        return {
            "cpu_ratio_permille": round((self.overcommit_cpu or 1.0) * 1000),
            "memory_ratio_permille": round((self.overcommit_memory or 1.0) * 1000),
            "learn_cpu": learns and self.overcommit_cpu is None,
            "learn_memory": learns and self.overcommit_memory is None,
            "overcommit_risk": self.overcommit_risk,
            "cpu_ratio_permille_max": round(self.overcommit_cpu_max * 1000),
            "memory_ratio_permille_max": round(self.overcommit_memory_max * 1000),
            "learning_step_s": self.overcommit_step_s,
        }


@dataclass(frozen=True, kw_only=True)
class RuntimeSection(Section, name="runtime", about="How tasks run on this node."):
    kind: str = setting(
        "auto",
        "The runtime of tasks: LXC containers, or plain processes.",
        trade_off="`process` isolates nothing; it is for machines where LXC can't run. `auto` says at start what it "
        "took, and why.",
        choices=("auto", "lxc", "process"),
    )
    cgroup_root: str = setting(
        "fofoca",
        "The cgroup, below the root of each hierarchy, that holds this node's containers.",
        trade_off="Two agents on one host need two.",
        pattern=r"[A-Za-z0-9_-][A-Za-z0-9._-]*(/[A-Za-z0-9_-][A-Za-z0-9._-]*){0,7}",
        expected="a relative path of letters, digits and _ . -, such as fofoca/n1",
    )
    bridge: str = setting(
        BRIDGE,
        "The network bridge containers are attached to. The agent makes it, and takes none that the host has for "
        "itself. One called br0 goes on if it has the first address of runtime.address_pool, and this is left out.",
        pattern=r"[A-Za-z0-9_.-]{1,15}",
        expected="a network interface's name, 15 characters at most",
    )
    address_pool: str = setting(
        "10.77.0.0/24",
        "Network (CIDR) that containers get addresses of; the bridge has the first one.",
        trade_off="Its size bounds how many containers with a network run at once; with network.mode "
        "`routed` nodes must not share one.",
    )
    first_user_id: int = setting(
        100_000,
        "First host user and group id given to containers; ids below it are the host's own. Every owner has a range of "
        "65,536 ids from there on, so that two owners' containers never share one.",
        low=65_536,
        high=2**31,
    )
    pids_max: int = setting(
        512,
        "Processes and threads a task may have unless it asks for less; jobs of this host's users up to 4,096 a core.",
        low=8,
        high=1 << 22,
    )
    log_bytes_max: int = setting(
        64 << 20,
        "Bytes kept of each of a task's outputs (stdout, stderr).",
        trade_off="Of more, the first half of it and the newest bytes stay.",
        low=16 << 10,
        high=1 << 40,
    )
    tmpfs_bytes: int | None = setting(
        None,
        "Mount a tmpfs of this size at each container's /tmp. Its files count as the task's memory, and it is limited "
        "to half of that memory.",
        unset="the root file system holds /tmp; with a read-only root, `--reuse` or systemd it is a tmpfs of half "
        "the task's memory",
        low=1 << 20,
        high=1 << 40,
    )
    start_timeout_s: float = setting(
        30.0,
        "How long the set-up of a container may take before the attempt has failed.",
        trade_off="Fetching an image does not count.",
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
                "runtime.address_pool", self.address_pool, "expected a network such as 10.77.1.0/24, /30 or larger"
            )

    @property
    def addresses(self) -> int:
        """For how many containers there are addresses, and ports of the bridge."""
        return min(ipaddress.ip_network(self.address_pool).num_addresses - 3, BRIDGE_PORTS_MAX)


@dataclass(frozen=True, kw_only=True)
class NetworkSection(
    Section, name="network", about="Containers' network beyond runtime.bridge and runtime.address_pool."
):
    mode: str = setting(
        "nat",
        "How containers reach other nodes: with addresses of their own, by routes that the agents set (routed), or "
        "with their node's address (nat).",
        trade_off="`routed` needs pools that differ from node to node, and a network that carries them; with `nat` "
        "tasks on different nodes reach each other by published ports alone, and have no names there.",
        choices=("nat", "routed"),
    )
    address_pool6: str = setting(
        "",
        "Network (CIDR) that containers get IPv6 addresses of, such as fd77:0:0:1::/64; the bridge has the first one.",
        unset="no IPv6 for containers",
    )
    networks: dict[str, str] = setting(  # noqa: RUF009 (it is a field, with a factory of its own)
        dict,
        "Further networks that jobs may join by name: `BRIDGE POOL [POOL6]`, such as "
        '{ storage = "fofoca1 10.90.1.0/24" }.',
        unset="no further networks",
        pattern=r"[a-z0-9]([a-z0-9_-]{0,30}[a-z0-9])?",
        values=r"[A-Za-z0-9_.-]{1,15}( [0-9a-fA-F.:]+/[0-9]{1,3}){1,2}",
        expected="BRIDGE POOL [POOL6], parted by blanks",
    )
    classes: dict[str, str] = setting(  # noqa: RUF009 (it is a field, with a factory of its own)
        dict,
        "Classes of traffic that jobs may choose, by name: MAJOR:MINOR in hexadecimal, as tc counts the classes of the "
        'queue at the uplink; 0:0 to 0:f are the priorities of a queue without classes. Such as { bulk = "1:20" }.',
        trade_off="What is marked counts at queues that the operator has set up; the agent makes none.",
        unset="no classes",
        pattern=r"[a-z0-9]([a-z0-9_-]{0,30}[a-z0-9])?",
        values=r"[0-9a-f]{1,4}:[0-9a-f]{1,4}",
        expected="MAJOR:MINOR in hexadecimal, by a name of small letters, digits, _ and -",
    )
    published_ports: str = setting(
        "1024-32767",
        "Ports of this node that jobs may publish theirs at.",
        trade_off="Ports that this host listens on are never given away; ones it needs later should be left out here.",
        pattern=r"[0-9]{1,5}-[0-9]{1,5}",
        expected="FIRST-LAST",
    )
    picked_ports: str = setting(
        "20000-29999",
        "Of these the node picks one where a job names none; within network.published_ports.",
        pattern=r"[0-9]{1,5}-[0-9]{1,5}",
        expected="FIRST-LAST",
    )
    service_pool: str = setting(
        "",
        "Network (CIDR) of services' own addresses, /16 or larger, the same on all nodes; no host or container has an "
        "address of it.",
        unset="240.0.0.0/4, or fdf0:f0ca::/64 where nodes have IPv6 addresses",
    )
    names: bool = setting(
        True,
        "Whether a resolver on the bridges answers for tasks' names, and passes other questions on to the host's own.",
        trade_off="Without it containers keep their image's /etc/resolv.conf.",
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        allowed = self.ports("published_ports")
        if not set(self.ports("picked_ports")) <= set(allowed):
            raise InvalidConfig("network.picked_ports", self.picked_ports, f"expected ports of {self.published_ports}")

    def ports(self, name: str) -> range:
        first, _, last = getattr(self, name).partition("-")
        if not 1 <= int(first) <= int(last) <= 65_535:
            raise InvalidConfig(f"network.{name}", getattr(self, name), "expected FIRST-LAST, from 1 to 65535")
        return range(int(first), int(last) + 1)


@dataclass(frozen=True, kw_only=True)
class FilesSection(
    Section,
    name="files",
    about="Directories of this node that jobs may have as volumes, and the size of their root file systems.",
):
    volumes: dict[str, str] = setting(  # noqa: RUF009 (it is a field, with a factory of its own)
        dict,
        'Roots by name, each PATH[:OPTION,...], such as { homes = "/srv/homes:rw,create,by-owner" }. `rw`: jobs may '
        "write there. `create`: folders a job names are made. `by-owner`: everybody has a folder of their own, named "
        "as they are, and sees nothing above it. `owner-at=3`: likewise, but the third part of a folder's path says "
        "whose it is, as in POOL/SHELF/USER/home. Without either, all folders are everybody's, except that users "
        "name only paths below `homes` that have their own name in them. `owners=ana+bob`: for them alone. "
        "`ids=FIRST[-LAST]`: the ids on disk that are 0, 1, ... in containers, by default 0-65535.",
        trade_off="With `rw` and id 0 on disk containers can leave set-user-id files of root there, so such a root "
        "must be closed to local users (mode 0700) or mounted nosuid; otherwise it is not offered.",
        unset="no volumes",
        pattern=r"[a-z0-9]([a-z0-9_-]{0,30}[a-z0-9])?",
        expected="a table of texts, its names 1 to 32 small letters, digits, _ and -",
    )
    own_volumes_bytes: int = setting(
        0,
        "How much of this node's disk volumes may take that users make by naming them; one user's at most half of it.",
        trade_off="Where the file system has quotas of projects (ext4, XFS) or qgroups (btrfs), switched on, it keeps "
        "to a user's half. Elsewhere that is looked at when a volume is made: those that are there may grow beyond it.",
        unset="users have only the volumes above",
        low=0,
        high=1 << 50,
    )
    root_bytes: int = setting(
        0,
        "The most that a task may write over its image where its job names no size; 0: not limited.",
        trade_off="Each container then starts about 30 ms later and takes a loop device; without it a task that fills "
        "the disk is ended when little is free (resources.low_disk_bytes). For LXC alone: a node of plain processes "
        "refuses all tasks with it.",
        low=0,
        high=1 << 50,
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        read_roots(self.volumes)


@dataclass(frozen=True, kw_only=True)
class SecuritySection(Section, name="security", about="What jobs may ask for beyond every container's confinement."):
    seccomp_directory: str | None = setting(
        None,
        "Directory of system call filters in LXC's format, NAME.seccomp each; jobs choose one by its name. It replaces "
        "the one every container has.",
        trade_off="A filter that lacks what LXC itself needs makes starts time out.",
        unset="no filters to choose from",
        **PATH,
    )
    capabilities: tuple[str, ...] = setting(
        (),
        'Capabilities that jobs may add to the usual ones, such as ["net_raw", "sys_nice"]. They count inside the '
        "container's user namespace only.",
        trade_off="Each opens kernel code to strangers; with net_raw a container can pose as its neighbours.",
        pattern="|".join(sorted(CAPABILITIES)),
        expected="names of capabilities in small letters without CAP_",
    )
    selinux_context: str | None = setting(
        None,
        "SELinux context of all containers, such as system_u:system_r:container_t:s0.",
        unset="what the policy of the host says",
        pattern=r"[A-Za-z0-9_.,:-]{1,255}",
        expected="a context of letters, digits and _ . , : -",
    )


@dataclass(frozen=True, kw_only=True)
class ImagesSection(Section, name="images", about="How this node keeps and builds images."):
    disk_bytes_max: int = setting(
        64 << 30,
        "How much all images' files may be. Beyond it, images that nobody uses go, longest unused first, when another "
        "needs the room; those that only this node has stay as long as they have a name.",
        trade_off="Smaller fetches more often. Up to two images that are being unpacked come on top.",
        low=1 << 20,
        high=1 << 50,
    )
    unnamed_keep_s: float = setting(
        86_400.0,
        "How long an image that lost its name is kept after its last use.",
        trade_off="Jobs that were submitted before the name moved still mean it; they fail if it is gone everywhere.",
        low=0,
        high=366 * 86_400,
    )
    build_mirror: str | None = setting(
        None,
        "Where `fofoca image build` gets packages: the URL of a mirror.",
        unset="the host's own sources where they have the suite, else mmdebstrap's choice",
        pattern=r"(https?|copy|file):/[!-~]{1,500}",
        expected="a URL without blanks",
    )
    build_timeout_s: float = setting(1_800.0, "How long a build may take.", low=10, high=86_400)


@dataclass(frozen=True, kw_only=True)
class SchedulingSection(Section, name="scheduler", about="How this node decides as a home and as queue leader."):
    policy: str = setting(
        "best-fit",
        "Which fitting node a task gets: the fullest (best-fit), the emptiest (spread), or of full ones that whose "
        "rest is most use (the others).",
        trade_off="best-fit keeps room for large tasks and lets nodes idle. spread hurts less when a node is lost. "
        "residue packs tightest and takes several times as long to decide.",
        choices=("best-fit", "spread", "balance", "dot-product", "cosine", "norm", "residue"),
    )
    queue_policy: str = setting(
        "easy",
        "Jobs that may start behind the first waiting job that finds no room: nothing (fcfs), what does not delay it "
        "(easy), or what delays none of the first reservations_max (conservative).",
        trade_off="The node that leads the queue decides by its own, so it should be the same on all, as the next two.",
        choices=("fcfs", "easy", "conservative"),
    )
    reservations_max: int = setting(
        20,
        "How many waiting jobs get a reservation where queue_policy is conservative.",
        trade_off="More can be foretold, and every decision costs more.",
        low=1,
        high=1_000,
    )
    estimate_s: float = setting(
        3_600.0,
        "How long a batch job without a time limit is taken to run, where reservations are made or begin.",
        trade_off="Less lets more of them start before the first one, and delays it when they run longer.",
        low=1,
        high=315_360_000,
    )
    lost_grace_s: float = setting(
        10.0,
        "How long a failed node may come back before its tasks are started elsewhere.",
        trade_off="Shorter moves work sooner; longer runs fewer tasks twice after short outages.",
        low=0,
        high=86_400,
    )
    orphan_grace_s: float = setting(
        86_400.0,
        "How long a task runs on here whose home lost its ledger, in case that ledger returns; then it is ended.",
        trade_off="Shorter frees its resources sooner; longer gives more time to bring the ledger's disk back.",
        low=1,
        high=31_536_000,
    )
    handover_s: float = setting(
        300.0,
        "How long a service of this home may run on at most, on a node that is drained, while it starts elsewhere.",
        trade_off="0 stops it first: never two at once, and a gap.",
        low=0,
        high=86_400,
    )
    reports_per_second: int = setting(
        32,
        "How many reports of how full they are all nodes together gossip in a second at most; the same on all nodes.",
        trade_off="More shows nodes of large clusters each other's load sooner, and costs them CPU and network.",
        low=1,
        high=100_000,
    )
    history_jobs_max: int = setting(
        10_000,
        "How many ended jobs of this home are remembered. The owner with most loses their oldest first.",
        trade_off="About 1 KB of disk and memory a job, and one row a task.",
        low=10,
        high=10_000_000,
    )


@dataclass(frozen=True, kw_only=True)
class LoggingSection(Section, name="log", about="The agent's log, on stderr."):
    level: str = setting(
        "info", "The least important events that are written.", choices=("debug", "info", "warning", "error")
    )
    format: str = setting("text", "One JSON object a line, or lines for people.", choices=("text", "json"))


@dataclass(frozen=True, kw_only=True)
class EventsSection(Section, name="events", about="The events that the node keeps (`fofoca events`)."):
    keep_s: float = setting(7 * 86_400.0, "For how long events are kept.", low=60, high=10 * 366 * 86_400)
    count_max: int = setting(
        100_000,
        "How many events of jobs are kept; the oldest go first. Of nodes, settings and tokens there may be a fifth as "
        "many besides.",
        trade_off="About 300 bytes of disk an event.",
        low=1_000,
        high=100_000_000,
    )


def join_address(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def split_address(name: str, address: str) -> tuple[str, int]:
    """Take `host:port` or `[v6]:port` apart; InvalidConfig otherwise."""
    host, colon, port = address.rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    if not (colon and host and port.isascii() and port.isdigit() and 0 < int(port[:6]) < 65_536):
        raise InvalidConfig(name, address, "expected host:port, such as 10.78.0.1:7946")
    return host, int(port)


def is_loopback(host: str) -> bool:
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def host_name() -> str:
    name = socket.gethostname().split(".")[0].lower()
    return (
        "".join(letter if letter.isascii() and letter.isalnum() else "-" for letter in name)[:63].strip("-") or "node"
    )
