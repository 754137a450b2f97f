"""The table of all options of a job, one row for each.

The command line, files of services, the API's errors, what is asked of a node, and the tables of docs/job.md and
docs/http-api.md are made of these rows.

To add an option: a field in its struct (`scheduler/model/spec/`), a row here, and the code that carries it out.
Commands start without msgspec, so this knows no struct; tests/node/cli/test_option_table.py holds the two together.
"""

from __future__ import annotations

from typing import NamedTuple


class Value(NamedTuple):
    """How people write a value: the `form` has its reader in node/cli/options/forms.py; `shown` stands for it in the
    help. `many`: the option may be given often.
    """

    form: str = "text"
    shown: str = ""
    low: int | None = None
    high: int | None = None
    choices: tuple[str, ...] = ()
    many: bool = False


class Option(NamedTuple):
    """`field`: its path in the body of POST /v1/jobs. `name`: the option of `fofoca submit`; several rows have one name
    where one option says several fields, and it stands with the first of them. Without a name only the API has it.

    `help` is a line for people at a terminal, `more` what only the manual adds, `default` what holds where the field's
    own says nothing. `needs`: the label and the ability in it that a node must offer once the field is not at its
    default, and `lack` what is said of a node without. `live`: `fofoca update` changes it. `later`: the first release
    does not know it; `newest`: no release does yet. `compose`, `docker`, `slurm`: their word, where it means the same
    in the same form.
    """

    name: str
    field: str
    value: Value
    help: str
    more: str = ""
    default: str = ""
    needs: tuple[str, str] | None = None
    lack: str = ""
    live: bool = False
    later: bool = False
    newest: bool = False
    common: bool = False
    short: str = ""
    compose: str = ""
    docker: str = ""
    slurm: str = ""


def number(low: int | None = None, high: int | None = None, shown: str = "") -> Value:
    """Return a whole number within bounds."""
    return Value("number", shown, low, high)


def choice(*choices: str) -> Value:
    return Value("choice", choices=choices)


def text(shown: str) -> Value:
    return Value("text", shown)


def many(shown: str, form: str = "text") -> Value:
    """Return a list of values, one each time that the option is given."""
    return Value(form, shown, many=True)


FLAG = Value("flag")
CORES = Value("cores", "CORES")
SIZE = Value("size", "SIZE")
TIME = Value("time", "TIME")
TOGETHER = Value("together")
"""Said by the row of the same name above."""
API_ONLY = Value("none")


GENERAL = (
    Option("name", "name", text("TEXT"), "The job's name.", "Letters, digits and `. _ -`, 63 at most.",
           default="the command's", common=True, slurm="job-name"),
    Option("image", "image", Value("image", "NAME"), "The image tasks run in, or a stack 'app;runtime;base'.",
           "`NAME[:TAG]`, a digest, or a stack of up to eight; nodes that run containers need one.", common=True,
           compose="image"),
    Option("cpu", "cpu_milli", CORES, "Cores each task needs: 250m, 1.5.", "Reserved; in thousandths of a core.",
           default="1", live=True, common=True, slurm="cpus-per-task"),
    Option("memory", "memory_bytes", SIZE, "Memory each task needs: 64M, 2G.", "Reserved for each task.",
           default="256M", live=True, common=True, compose="mem_reservation", docker="memory-reservation", slurm="mem"),
    Option("array", "array", text("RANGE"), "One task for each index: 0-9, 1-9:2, 1-5,7, 0-99%10 (ten at once).",
           "`FIRST-LAST[:STEP][%AT_ONCE]`, or a list of them.", common=True),
    Option("time", "time_limit_s", TIME, "Stop tasks that run longer: 60s, 5m, 1h30m.", live=True, common=True),
    Option("env", "env", many("NAME[=VALUE]", "environment"), "Set a variable; NAME alone copies it.", common=True),
    Option("env-file", "env", many("FILE", "environment"), "Set those of a file: NAME=VALUE.", common=True),
    Option("priority", "priority", number(), "Higher goes first.",
           "-1000000 to 1000000; above 0 for operators.", live=True),
    Option("constraint", "constraints", many("TEXT"),
           "Nodes to choose from: disk=ssd, '!gpu', 'rack in (a,b)', 'skylake|icelake', 'a&(b|c)'.",
           "Conditions on their labels, each of which has to be met: `disk=ssd`, `disk!=ssd`, `rack in (a, b)`, "
           "`rack not in (a, b)`, `gpu`, `!gpu`; several in one with `&`, `|` and parentheses, else read from left "
           "to right."),
    Option("kind", "kind", choice("batch", "service"), "Run to an end, or keep running."),
    Option("attempts", "attempts_max", number(1), "Tries of a task that can't be set up or is lost.",
           "Also of a `batch` task that got unhealthy. One whose command ended has ended, whatever its exit code."),
    Option("on-lost", "on_lost", choice("requeue", "fail", "single"), "The effect of a lost node.",
           "For the tasks on it: `requeue`, `fail`, or `single`: requeue, but only when the lost attempt has surely "
           "been stopped by its lease."),
    Option("pids", "pids_max", number(1), "How many processes a task may have.", "Threads count, too.", live=True,
           compose="pids_limit", docker="pids-limit"),
    Option("network", "network", choice("bridge", "shared", "host", "none", "auto"),
           "Its own, one for a gang's tasks on the same node, the node's, loopback alone, or the node's where the "
           "job may have it and else its own (auto).",
           "`host` is for the nodes' own users where `host.network` allows it.", default="bridge; of a script: auto"),
    Option("reuse", "reuse", FLAG, "Let an array's tasks follow each other in one container of a node.",
           "See [there](job.md#reuse)."),
    Option("limit-cpu", "limit.cpu_milli", CORES, "Enforce this much CPU instead of what --cpu reserves.",
           "0: not limited.", live=True, compose="cpus", docker="cpus"),
    Option("limit-memory", "limit.memory_bytes", SIZE, "Enforce this much memory instead of what --memory reserves.",
           "0: the request.", live=True, compose="mem_limit"),
    Option("extra", "extra", many("NAME[:COUNT]", "typed-counts"), "More that nodes have: gpu:a100:2.",
           "Resources of nodes' `resources.extra`, reserved for each task: `{\"gpu\": 2}`, or `{\"gpu/a100\": 2}` of a "
           "type.", docker="gpus", slurm="gres"),
    Option("", "limit", API_ONLY, "The limits that its cgroup enforces.",
           '`{"cpu_milli", "memory_bytes"}`; 0 or left out: memory at the request, CPU not limited.'),
    Option("", "argv", API_ONLY, "Command and arguments.", "Without it the image's own command runs."),
    Option("", "arguments", API_ONLY, "In place of `argv`: the arguments of the image's own entrypoint.",
           "As with `docker run`."),
    Option("", "limits", API_ONLY, "Further limits: swap, cores, block I/O, rlimits ...",
           "[job.md](job.md) has every field of this and the following parts."),
    Option("", "networking", API_ONLY, "Rates, published ports, names."),
    Option("", "files", API_ONLY, "Volumes, scratch space, secrets, a read-only root."),
    Option("", "security", API_ONLY, "Seccomp, capabilities, masks."),
    Option("", "life", API_ONLY, "Health checks, restarts, signals."),
    Option("", "gang", API_ONLY, "Tasks that run together on several nodes."),
    Option("", "queueing", API_ONLY, "When it may start, in whose name, and where."),
    Option("", "placement", API_ONLY, "Beside what it runs: near, apart, spread."),
    Option("", "notify", API_ONLY, "Notifications of its begin or end."),
    Option("", "script", API_ONLY, "A batch script in place of `argv`, its folder and its files."),
)  # fmt: skip

LIMITS = (
    Option("swap", "limits.swap_bytes", SIZE, "Swap a task may use beyond its memory.",
           "Nodes offer none unless their `limits.swap_bytes_max` says so.", default="none", needs=("limits", "swap"),
           lack="no limit on swap", live=True),
    Option("memory-soft", "limits.memory_soft_bytes", SIZE, "Under pressure, memory above this goes first.",
           "The soft limit of cgroup v1, `memory.low` of v2.", needs=("limits", "soft"), lack="no soft limit on memory",
           live=True),
    Option("memory-high", "limits.memory_high_bytes", SIZE,
           "Above this a task is slowed down and reclaimed (cgroup v2).", needs=("limits", "high"),
           lack="no memory.high (cgroup v2)", live=True),
    Option("swappiness", "limits.swappiness", number(0, 100), "How readily it is swapped (cgroup v1).",
           default="the host's", needs=("limits", "swappiness"), lack="no swappiness by container (cgroup v1)",
           live=True, docker="memory-swappiness"),
    Option("oom-group", "limits.oom_group", FLAG, "Out of memory, kill all of a task (cgroup v2).",
           "Otherwise one process.", needs=("limits", "oom-group"), lack="no memory.oom.group (cgroup v2)", live=True),
    Option("guaranteed", "limits.guaranteed", FLAG, "Have no node promise to others what the job asks for.",
           "However little of it is used. Nodes with a fixed ratio above 1 don't take such tasks "
           "([overcommit.md](overcommit.md)).", needs=("limits", "guaranteed"),
           lack="it promises more than it has, whatever its tasks want", live=True, later=True),
    Option("cpu-weight", "limits.cpu_weight", number(1, 10_000), "Share of busy cores; a whole core's is 100.",
           default="by its CPU", live=True),
    Option("cpu-period", "limits.cpu_period_us", number(1_000, 1_000_000, "US"), "Period of the CPU quota.",
           "Shorter is smoother and costs more.", needs=("limits", "cpu-period"), lack="no CPU quota", live=True),
    Option("cores", "limits.cores", text("LIST"), "Run on these cores: 0-3,8.", "Nodes without them are avoided.",
           default="all shared ones", needs=("limits", "cpuset"), lack="no cpuset controller", live=True,
           compose="cpuset", docker="cpuset-cpus"),
    Option("exclusive-cores", "limits.exclusive_cores", number(0), "Own so many cores; nobody else runs on them.",
           "The node picks them, from one NUMA node where that is possible. Reserve at least 1000 `cpu_milli` for "
           "each.", needs=("limits", "cpuset")),
    Option("memory-nodes", "limits.memory_nodes", text("LIST"), "Take memory from these NUMA nodes: 0,1.",
           default="all; with `exclusive_cores` those of its cores", needs=("limits", "cpuset"), live=True,
           docker="cpuset-mems"),
    Option("disk-weight", "limits.disk_weight", number(1, 1_000), "Share of a busy disk; the usual one is 100.",
           needs=("limits", "disk-weight"), lack="no block I/O weight", live=True, docker="blkio-weight"),
    Option("disk-limit", "limits.disks", many("[DISK:]RATES", "disk"),
           "Per second, of the node's disk or a named one: read=10M,write=5M,read-ops=100,write-ops=100.",
           "See [disklimit](#disklimit).", live=True),
    Option("device", "limits.devices", many("NAME"), "A device by its name in nodes' tables.",
           "`limits.devices` there; all others but the harmless ones (null, zero, random, ttys) are denied."),
    Option("huge-pages", "limits.huge_pages", many("PAGE=SIZE", "huge-pages"), "Huge pages it may use: 2MB=64M.",
           "See [hugepages](#hugepages); of a size that is not named, none is limited.", live=True),
    Option("net-class", "limits.net_class", text("MAJOR:MINOR"), "Traffic class of what it sends: 1:10 (cgroup v1).",
           "In hexadecimal, of its sockets, for filters in its own network namespace.", needs=("limits", "net-class"),
           lack="no net_cls controller", live=True),
    Option("rlimit", "limits.rlimits", many("NAME=SOFT[:HARD]", "rlimit"),
           "A limit of each process: nofile=1024:4096, core=0, memlock=64M, stack=unlimited.", "See [rlimit](#rlimit).",
           needs=("limits", "rlimits"), lack="no rlimits in its runtime", live=True, docker="ulimit"),
)  # fmt: skip

NETWORKING = (
    Option("publish", "networking.publish", many("[HOST:]PORT[/udp][:local]", "publish"),
           "Reach a port of the task through its node, at HOST or at a port the node picks.",
           "32 at most; see [publish](#publish).", needs=("network", "publish"), short="p", common=True),
    Option("rate-in", "networking.rate_in", SIZE, "Bytes the task may receive a second: 10M.",
           "On eth0; 0: not limited. Packets that come too fast wait up to 0.1 s.", needs=("network", "rates")),
    Option("rate-out", "networking.rate_out", SIZE, "Bytes the task may send a second: 500K.",
           "Packets sent too fast are dropped, with a burst of a tenth of a second (128 KiB at least).",
           needs=("network", "rates")),
    Option("mac", "networking.mac", Value("mac", "ADDRESS"), "The hardware address of eth0.",
           "The first byte ends in 2, 6, a or e (locally administered). Refused at the start if the node has it "
           "already.", default="one made of its name", needs=("network", "mac"), compose="mac_address",
           docker="mac-address"),
    Option("mtu", "networking.mtu", number(shown="BYTES"), "Largest packet of eth0.",
           "From 1280; a node whose bridge takes less does not take the task.", default="the bridge's",
           needs=("network", "mtu")),
    Option("join-network", "networking.networks", many("NAME"), "One more interface, on this network.",
           "By the name that operators gave it, 4 at most: eth1, eth2, ... Only nodes that have all of them take the "
           "task."),
    Option("traffic-class", "networking.traffic_class", text("NAME"),
           "The class, at nodes' uplinks, of what the task sends.",
           "By the name that operators gave it (`network.classes` in [config.md](config.md)). Only nodes that have "
           "it take the task."),
    Option("hostname", "networking.hostname", text("NAME"), "The task's own host name.",
           "One label. All tasks of a job have the same; others know them by the names above.", default="jobID-INDEX",
           compose="hostname"),
    Option("add-host", "networking.hosts", many("NAME:ADDRESS", "host"), "One more line of /etc/hosts.",
           "`NAME=ADDRESS`; the address `host-gateway` is that of the task's node, whose published ports are there. "
           "64 at most.", needs=("network", "hosts"), lack="a release before `add-host`", later=True, newest=True,
           docker="add-host"),
    Option("sysctl", "networking.sysctls", many("NAME=VALUE"),
           "A kernel setting of its own network: net.core.somaxconn=1024.",
           "Those below `net.`, 32 at most; not with the network `host`, `auto` or `shared`.",
           needs=("processes", "sysctls"), later=True, newest=True),
    Option("ipv6", "networking.ipv6", FLAG, "Only nodes that give containers IPv6 addresses.",
           needs=("network", "ipv6")),
    Option("open", "networking.open", FLAG, "Let other users' tasks connect too (TCP and ping).",
           "For UDP publish a port. It still can't connect to theirs.", needs=("network", "isolation")),
)  # fmt: skip

FILES = (
    Option("volume", "files.volumes", many("NAME[/FOLDER]:TARGET[:ro]", "volume"),
           "A volume by its name: data:/var/lib/data, homes/shimoo/home:/home/shimoo or tools:/opt:ro.",
           "One that no operator made is your own, made if it is not there ([operations.md](operations.md#volumes)). "
           "16 at most.", common=True),
    Option("volume-file", "files.volume_files", many("TARGET"), "The volume at this target is one file: NAME/FILE.",
           "It has to be there, and is no link.", needs=("files", "volume-files"), later=True, newest=True),
    Option("tmpfs", "files.tmpfs", many("TARGET:SIZE", "tmpfs"), "Files in memory, charged to the task: /run:16M.",
           "16 at most; one at `/tmp` takes the place of the node's own.", needs=("files", "tmpfs")),
    Option("scratch", "files.scratch", Value("scratch", "SIZE[:TARGET]"), "Room on the node's disk for the task alone.",
           "For this attempt; at `/scratch` if no target is named.", needs=("files", "scratch")),
    Option("secret", "files.secrets", many("NAME=SOURCE", "secret"),
           "A file /run/secrets/NAME in memory, from @FILE, $VARIABLE or - (stdin): key=@id_ed25519.", "32 at most.",
           needs=("files", "secrets")),
    Option("config", "files.configs", many("TARGET=SOURCE", "config"),
           "A file to read at a place inside, from @FILE, $VARIABLE, text:TEXT or -: /etc/app.toml=@app.toml.",
           "32 at most.", needs=("files", "configs"), later=True),
    Option("root-size", "files.root_bytes", SIZE, "The most that it may write over its image.",
           "8 MiB at least; a file system of its own, as scratch is.", default="the node's `files.root_bytes`",
           needs=("files", "root-size")),
    Option("shm-size", "files.shm_bytes", SIZE, "Size of /dev/shm, in its memory.",
           "Where PyTorch's loaders and PostgreSQL share data.", default="half of its memory",
           needs=("files", "shm-size"), later=True, compose="shm_size"),
    Option("free-disk", "files.free_bytes", SIZE, "Space that has to be free on the node's disk when a task starts.",
           "A smaller disk is never asked, and a fuller one later. It is not set aside: `scratch` is.",
           needs=("files", "free-space"), later=True, slurm="tmp"),
    Option("read-only-root", "files.read_only_root", FLAG, "Let the task change nothing but its mounts.",
           "`/tmp` and `/dev/shm` are among those.", needs=("files", "read-only-root"), docker="read-only"),
)  # fmt: skip

SECURITY = (
    Option("user", "security.user", text("USER[:GROUP]"), "Run as this user of the image, a name or a number.",
           "Without a group in all that the image's `/etc/group` names.", default="the image's",
           needs=("security", "user"), later=True, newest=True, compose="user"),
    Option("group-add", "security.groups", many("GROUP"), "One more group of the image, a name or a number.",
           "32 at most. A command that runs as root needs the capability setgid for it.",
           needs=("processes", "groups"), later=True, newest=True, compose="group_add"),
    Option("seccomp", "security.seccomp", text("NAME"),
           "A system call filter of the nodes' operators, instead of the usual.",
           "`security.seccomp_directory` in [config.md](config.md) has them. Without one 32-bit programs don't run "
           "on x86-64."),
    Option("cap-add", "security.capabilities_add", many("NAME", "capability"),
           "A capability more: net_raw; if allowed.", "By the operator, in `security.capabilities`.",
           compose="cap_add"),
    Option("cap-drop", "security.capabilities_drop", many("NAME", "capability"), "A capability less: chown; or all.",
           "The usual ones: chown, dac_override, fowner, fsetid, kill, net_bind_service, setfcap, setgid, setpcap, "
           "setuid, sys_chroot.", needs=("security", "capabilities"), compose="cap_drop"),
    Option("mask", "security.masked_paths", many("PATH"), "Hide a path below /proc or /sys.",
           "It reads as empty; 32 at most.", needs=("security", "masks")),
)  # fmt: skip

SIGNALS = "One of `TERM`, `INT`, `QUIT`, `HUP`, `ABRT`, `USR1`, `USR2`, `ALRM`, `WINCH`, `URG`, `XCPU`, `CONT`."
LIFE = (
    Option("restart", "life.restart", choice("always", "on-failure", "never"), "When a service is started again.",
           "After its process ended. One that never ran, or whose node was lost, is started again in any case.",
           live=True),
    Option("restart-backoff", "life.backoff_s", TIME, "The first pause before a restart; it doubles.",
           "It begins anew once a try has run for a while.", default="the cluster's own", live=True),
    Option("restart-backoff-max", "life.backoff_max_s", TIME, "The longest pause before a restart.",
           default="the cluster's own", live=True),
    Option("stop-signal", "life.stop_signal", Value("signal", "NAME"), "The signal that asks a task to end.",
           f"When it is cancelled, moved, unhealthy, or at its time limit. {SIGNALS}", default="the image's, or TERM",
           compose="stop_signal"),
    Option("stop-grace", "stop_grace_s", TIME, "Time from stop signal to SIGKILL.", default="5s",
           compose="stop_grace_period", docker="stop-timeout"),
    Option("init", "life.init", FLAG, "Run the command below an init, which ends orphans, instead of as process 1.",
           "Scripts, arrays of short tasks and tasks that run together always have one.",
           needs=("images", "init"), later=True, newest=True, compose="init", docker="init"),
    Option("systemd", "life.systemd", FLAG, "The command is a script that ends by executing systemd.",
           "It gets [what systemd needs](images.md#systemd), as a command that is systemd does by itself.",
           needs=("processes", "systemd"), later=True, newest=True),
    Option("terminal", "life.terminal", FLAG, "Give the command a terminal, at which nobody types.",
           "All that it writes there is its standard output, with `\\r\\n` at the ends of lines.",
           needs=("processes", "terminal"), later=True, newest=True, compose="tty", docker="tty"),
    Option("stdin-open", "life.stdin_open", FLAG, "Keep its standard input open, so that a read waits.",
           "For programs that end when their input does.", needs=("processes", "stdin"), later=True, newest=True,
           compose="stdin_open"),
    Option("signal", "life.warn_signal", Value("warning", "[B:]NAME[@TIME]"),
           "Warn a task so long before its time limit (60s); B: its command alone.",
           f"A process that does nothing about it dies of most signals. {SIGNALS}"),
    Option("signal", "life.warn_s", TOGETHER, "So long before the time limit, which all but scripts must name.",
           "A frozen task gets it when it goes on."),
    Option("signal", "life.warn_alone", TOGETHER, "The task's command alone gets it, and nothing that it started.",
           "Without it a script's shell does not get it, and what it started does "
           "([signal](http-api.md#post-v1jobsidsignal), `steps`). A shell acts on it once the program that it waits "
           "for has ended, or at once in `wait`."),
    Option("", "life.health", API_ONLY, "How to tell whether a task that runs is well.", "See [health](#health).",
           live=True),
    Option("", "life.image_health", API_ONLY, "In place of `health`: changes to its image's own check.",
           "See [there](#imagehealth).", needs=("checks", "image"), later=True, newest=True),
)  # fmt: skip

HEALTH = (
    Option("no-healthcheck", "life.image_health.off", FLAG, "Check nothing: neither as its image says, nor a port."),
    Option("health-command", "life.health.command", Value("words", "WORDS"),
           "Check a task by a command inside it; 0 is well.",
           "Run as its user, with its environment. At its time-out the command and its children are killed; children "
           "that made themselves daemons may survive. Only on nodes that can enter containers (`process` nodes can't).",
           live=True),
    Option("health-tcp", "life.health.tcp", number(1, 65_535, "PORT"), "Check a task by connecting to its port.",
           live=True),
    Option("health-http", "life.health.http", Value("http", "PORT[/PATH]"), "Check a task by a GET request.",
           "See [httpcheck](#httpcheck).", live=True),
    Option("health-host", "life.health.http.host", text("NAME"), "The Host header of that request.", live=True),
    Option("health-status", "life.health.http.status_min", Value("statuses", "MIN-MAX"),
           "The statuses that are well (200-399).", live=True),
    Option("health-status", "life.health.http.status_max", TOGETHER, "The highest of them.", live=True),
    Option("health-interval", "life.health.interval_s", TIME, "From check to check (10s).",
           "From the beginning of one to the beginning of the next; 0.1 to 86400.", live=True),
    Option("health-timeout", "life.health.timeout_s", TIME, "A check that takes longer has failed (3s).",
           "0.1 to 86400.", live=True),
    Option("health-start", "life.health.start_period_s", TIME, "The grace after the start (10s).",
           "A check that fails in it is not counted, and repeated each second. It ends with the first time the task is "
           "healthy, and begins anew when the node's agent is restarted.", live=True),
    Option("health-failures", "life.health.failures_max", number(shown="N"),
           "Failures in a row until it is unhealthy (3).", live=True),
    Option("health-successes", "life.health.successes_min", number(shown="N"),
           "Successes in a row until it is healthy (1).", live=True),
    Option("unhealthy", "life.health.unhealthy", choice("restart", "report"),
           "What becomes of an unhealthy task (restart).",
           "`restart`: it is stopped and has failed, whatever its exit code. A service is started again as `restart` "
           "and the pauses above say, a task of kind `batch` as `attempts_max` says, and a gang ends. `report`: it "
           "runs on, and is healthy again when its checks are.", live=True),
)  # fmt: skip

GANG = (
    Option("nodes", "gang.nodes", number(1), "Run on so many nodes at once, or not at all (a gang).", "999 at most.",
           live=True, common=True),
    Option("tasks-per-node", "gang.tasks_per_node", number(1), "Tasks of the gang on each of its nodes.",
           "4096 in all at most. `cpu` and `memory` are those of one task.", slurm="ntasks-per-node"),
)  # fmt: skip

QUEUEING = (
    Option("dependency", "queueing.after", Value("dependencies", "KIND:ID,..."),
           "Wait for other jobs: afterok:1001, afterany:1001:2001, after:1001+5m; ',' is all of them, '?' is one.",
           "100 at most, and `0` is none. See [dependency](#dependency).", live=True),
    Option("dependency", "queueing.after_any", TOGETHER, "One of them is enough, instead of all.", live=True),
    Option("dependency", "queueing.singleton", TOGETHER, "One at a time of the owner's jobs of this name.",
           "Over all homes that can be reached, in the order of submission (`--dependency singleton`).", live=True),
    Option("begin", "queueing.begin_unix_s", Value("moment", "WHEN"),
           "Not before then: now+1h, 16:30, 2027-01-31T16:30.",
           "In seconds since 1970, by the wall clock of the job's home.", live=True),
    Option("nice", "queueing.nice", number(), "Take this off the priority.",
           "-1000000 to 1000000; below 0 for operators."),
    Option("account", "queueing.account", text("NAME"), "Whose share and limits it uses.", default="the user's own"),
    Option("partition", "queueing.partition", text("NAME"),
           "Nodes with limits and defaults; see `fofoca settings show`.", "[scheduling.md](scheduling.md) tells more.",
           default="the default one", live=True),
    Option("reservation", "queueing.reservation", text("NAME"), "Run on the nodes of this reservation.",
           "In its time."),
    Option("licence", "queueing.licences", many("NAME[:COUNT]", "counts"), "For each task, over the whole cluster.",
           '`{"matlab": 2}`: so many for each.', slurm="licenses"),
    Option("exclusive", "queueing.exclusive", FLAG, "Have the node for itself: nothing else runs there meanwhile.",
           "Each task starts on an idle one."),
    Option("hold", "queueing.hold", FLAG, "Wait for `fofoca release`."),
    Option("kill-on-invalid-dep", "queueing.unmet", Value("cancel"),
           "Cancel the job when its dependencies can never be met any more.",
           "`cancel`; or `keep` the job, with that reason."),
)  # fmt: skip

PLACEMENT = (
    Option("job-label", "placement.labels", many("LABEL"), "Others may name the job so.", 'Labels: `["tier=db"]`.'),
    Option("near", "placement.near", many("JOB"), "On nodes that run it: id:1001, name:db, label:tier=db.",
           "On nodes where each of these runs."),
    Option("apart", "placement.apart", many("JOB", "apart"), "On nodes that don't; 'self': its own other tasks.",
           "On nodes where none of these runs; `self` stands for a `per_node` of 1."),
    Option("prefer-near", "placement.prefer_near", many("JOB"), "As --near, while there is room.",
           "If there is none, the last wish is left first."),
    Option("prefer-apart", "placement.prefer_apart", many("JOB"), "As --apart, while there is room.",
           "These are left before those of `prefer_near`."),
    Option("per-node", "placement.per_node", number(1), "At most so many of the job's tasks on one node.",
           "0: any number."),
    Option("spread", "placement.spread", text("LABEL"),
           "As many tasks under each value of a node's label, such as rack.",
           "The numbers of the job's live tasks under its values differ by one at most. It counts the values of the "
           "nodes that could take a task, and waits when the ones with the fewest have no room."),
    Option("prefer-spread", "placement.prefer_spread", text("LABEL"), "As --spread, while there is room."),
)  # fmt: skip

NOTIFY = (
    Option("notify", "notify.url", text("URL"), "Call this with a JSON document when the job ends.",
           "By POST, with `occasion`, `cluster`, `job` as a list of jobs has it, and `text`, which chat rooms show "
           "(`&`, `<` and `>` as `&amp;`, `&lt;` and `&gt;`)."),
    Option("mail-user", "notify.mail", text("ADDRESS"), "Send a mail when the job ends.",
           "Addresses, or users of the job's home, with commas between; sent by that host's `sendmail`."),
    Option("mail-type", "notify.on", Value("occasions", "WORD,..."),
           "Tell of these instead: BEGIN, END, FAIL, REQUEUE, ALL, or NONE.",
           "`begin`, `end` (any end), `fail` (an end without success), `requeue`."),
)  # fmt: skip

SCRIPT = (
    Option("chdir", "script.directory", Value("folder", "FOLDER"), "Where it runs.",
           "Where there is no such folder it runs in `/tmp`, and says so. For users without an account there: where a "
           "command without `text` runs, by default where its image says.", default="of a script: here", short="D",
           compose="working_dir", docker="workdir"),
    Option("output", "script.stdout", text("FILE"), "Write output there, too: %j, %A, %a, %x, %u, %N, %t.",
           "While it runs, beside what `fofoca logs` shows.",
           default="of a script: slurm-%j.out, of an array's slurm-%A_%a.out", short="o"),
    Option("error", "script.stderr", Value("error-file", "FILE"), "Where errors go.",
           "Both go to one file in the order they were written.", default="with the output", short="e"),
    Option("input", "script.stdin", text("FILE"), "The file for its standard input.", default="nothing"),
    Option("open-mode", "script.append", Value("open-mode", choices=("truncate", "append")),
           "Whether an existing file is emptied.", "It is emptied, or gone on with."),
    Option("", "script.text", API_ONLY, "The script, 4 MiB at most, beginning with `#!`.",
           "The job then has no `argv`. Inside it is `/run/job/script`."),
    Option("", "script.text_at_home", API_ONLY, "Set by nodes: the text is at the job's home, which nodes ask for it.",
           "Refused in a submission."),
    Option("", "script.arguments", API_ONLY, "The words after the script's name."),
    Option("", "script.umask", API_ONLY, "Of the command.", "18 is 022."),
    Option("", "script.tasks", API_ONLY, "How many tasks the script may start.", "`SLURM_NTASKS` tells it.", live=True),
    Option("", "script.title", API_ONLY, "The name as its user wrote it, where names here may not have all of it.",
           "`SLURM_JOB_NAME`, `%x` and Slurm's commands have it so.", default="the job's name", live=True),
    Option("", "script.file", API_ONLY, "Where the text was read, to be told again."),
    Option("", "script.comment", API_ONLY, "A text to find the job by, or to read later.", live=True),
)  # fmt: skip

GROUPS = {
    "The job": GENERAL,
    "Limits": LIMITS,
    "Network": NETWORKING,
    "Files": FILES,
    "Security": SECURITY,
    "Restarts, signals and health": (*LIFE, *HEALTH),
    "Tasks that run together": GANG,
    "When it starts": QUEUEING,
    "Which nodes it gets": PLACEMENT,
    "Notifications": NOTIFY,
    "Scripts": SCRIPT,
}
"""All rows, by what they are about: the headings of `fofoca submit --help`."""
OPTIONS = tuple(option for group in GROUPS.values() for option in group)


def option_of(field: str) -> str:
    """Return the option that says a field of the API, or what it lies in; "" where none does."""
    while field:
        for option in OPTIONS:
            if option.field == field and option.name:
                return option.name
        field = field.rpartition(".")[0]
    return ""
