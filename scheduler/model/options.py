"""The table of all job options.

This table is the single source for the command line, service files, API error messages, node requirements, and the
tables in docs/reference/job-options.md and docs/reference/http-api.md.

To add an option, add a field to its struct in `scheduler/model/spec/`, a row to this table, and the code that
implements it.

The CLI starts without importing msgspec, so this module must not import the structs.
tests/fofoca_cli/test_option_table.py checks that the table and the structs match.
"""

from scheduler.model.gang_options import GANG
from scheduler.model.limit_options import LIMITS
from scheduler.model.option_row import (
    API_ONLY,
    CORES,
    FLAG,
    RANGE,
    SAME_OPTION,
    SIZE,
    TEMPLATE,
    TIME,
    Option,
    Value,
    choice,
    many,
    number,
    text,
)

GENERAL = (
    Option("name", "name", text("TEXT"), "Name of the job.", "Use up to 63 letters, digits, `.`, `_` or `-`.",
           default="the command's name", common=True, slurm="job-name", fast=TEMPLATE),
    Option("image", "image", Value("image", "NAME"),
        "Container image, or a stack of images such as 'app;runtime;base'.",
           "Use `NAME[:TAG]`, a digest, or a stack of up to eight images. Without an image, a local account's job "
           "uses the node's software.",
           common=True, compose="image", fast=TEMPLATE, defines=True),
    Option("cpu", "cpu_milli", CORES, "CPU cores to reserve for each task, such as 250m or 1.5.",
        "The API field is in thousandths of a core.",
           default="1", live=True, common=True, slurm="cpus-per-task", fast=TEMPLATE),
    Option("memory", "memory_bytes", SIZE, "Memory to reserve for each task, such as 64M or 2G.",
        "The API field is in bytes.",
           default="256M", live=True, common=True, compose="mem_reservation", docker="memory-reservation", slurm="mem",
           fast=TEMPLATE),
    Option("gpu-memory", "gpu.memory_bytes", SIZE,
           "GPU memory for each task, such as 10G. Alone, it requests a part of one shared GPU. With --gpus, it "
           "selects whole GPUs of at least this size.", "See [GPUs](../guides/gpus.md).", live=True, since=11),
    Option("", "gpu.milli", API_ONLY, "Size of a part in thousandths of its GPU, instead of `memory_bytes`.", since=11),
    Option("", "gpu.type", API_ONLY, "Type of the GPU that a part must be on.", since=11),
    Option("", "gpu.shards", API_ONLY, "Number of Slurm shards from which the agent has derived `milli`.", since=11),
    Option("array", "array", text("RANGE"),
        "Run a job array with one task per index. Examples: 0-9, 1-9:2 (step 2), 1-5,7 or 0-99%10 (at most 10 at a "
        "time).",
           "The syntax is `FIRST-LAST[:STEP][%MAX_RUNNING]`, or a comma-separated list.", common=True, fast=TEMPLATE,
           defines=True),
    Option("each-row", "rows", Value("rows", "FILE"),
        "Run a task for each row of a CSV file. {COLUMN} in the command becomes the row's value.",
           "See [Parameter sweeps](../guides/sweeps.md).", fast=TEMPLATE),
    Option("each-line", "rows", Value("lines", "FILE"),
        "Run a task for each line of a file. {} in the command becomes the line.", common=True, fast=TEMPLATE),
    Option("", "rows.columns", API_ONLY, "Names of the columns.", fast=TEMPLATE),
    Option("", "rows.values", API_ONLY, "Rows, as lists of strings. Task N gets row N, counting from 1.",
        fast=TEMPLATE),
    Option("", "rows.resources", API_ONLY, "Resources that each row sets, as `--memory {mem}` does.", since=11,
           fast=TEMPLATE),
    *(Option("", f"rows.resources.{name}", API_ONLY, f"Value of `--{name.replace('_', '-')}`, with placeholders.",
             since=11, fast=TEMPLATE) for name in ("cpu", "memory", "gpus", "gpu_memory", "time")),
    Option("max-failures", "max_failures", number(1, None, "N"),
           "Cancel an array's waiting tasks once N tasks have failed.",
           "A task counts after its last retry. Running tasks continue.", default="no limit", since=11, fast=TEMPLATE),
    Option("time", "time_limit_s", TIME,
        "Time limit for each task, such as 60s, 5m or 1h30m. Tasks that run longer are stopped.", live=True,
        common=True, fast=TEMPLATE),
    Option("env", "env", many("NAME[=VALUE]", "environment"),
        "Set an environment variable. NAME alone copies the value from your environment.", common=True, fast=TEMPLATE,
           defines=True),
    Option("env-file", "env", many("FILE", "environment"),
        "Read environment variables from a file of NAME=VALUE lines.", common=True, fast=TEMPLATE),
    Option("priority", "priority", number(), "Queue priority. A higher value moves the job forward.",
           "The range is -1000000 to 1000000. Only operators can set a value above 0.", live=True, fast=TEMPLATE),
    Option("constraint", "constraints", many("TEXT"),
           "Run only on nodes with matching labels. Examples: disk=ssd, '!gpu', 'rack in (a,b)', 'skylake|icelake', "
           "'a&(b|c)'.",
           "A node must satisfy every constraint. The conditions are `disk=ssd`, `disk!=ssd`, `rack in (a, b)`, `rack "
           "not in (a, b)`, `gpu` (has the label) and `!gpu` (lacks the label). Combine them with `&`, `|` and "
           "parentheses. Without parentheses, they are evaluated from left to right.", live=True, fast=TEMPLATE),
    Option("kind", "kind", choice("batch", "service"),
        "Job type. batch: run to completion. service: restart the task when it exits."),
    Option("attempts", "attempts_max", number(1),
        "Maximum number of attempts for a task that fails to start or whose node fails.",
           "The limit also applies to a `batch` task that becomes unhealthy. "
           "To repeat a command that fails, use `retries`.", fast=TEMPLATE),
    Option("retries", "retries", number(0, 1000, "N"), "Run a task again, up to N times, if its command fails.",
           "A non-zero exit code, a time limit and running out of memory are failures.", fast=TEMPLATE),
    Option("retry-memory", "retry_memory_bytes", SIZE,
           "Run a task again with twice the memory, up to this size, if it runs out of memory.",
           "Each task of an array grows separately, within your limits. These attempts do not use up `retries`.",
           default="no such retries", fast=TEMPLATE),
    Option("on-lost", "on_lost", choice("auto", "requeue", "fail", "single"),
        "Action to take when a task's node fails. auto: run the task again once the lost attempt can no longer write. "
        "requeue: run it again without waiting. fail: do not retry. "
        "single: run it again only after the lost attempt has certainly stopped.",
           "With `requeue`, two attempts can write the same files at once. With `single`, an attempt is stopped when "
           "its home node is unreachable for a minute, even if it writes no files.", fast=TEMPLATE),
    Option("pids", "pids_max", number(1), "Maximum number of processes in a task.", "Threads count as processes.",
           live=True, compose="pids_limit", docker="pids-limit", fast=TEMPLATE),
    Option("network", "network", choice("bridge", "shared", "host", "none", "auto"),
           "Network mode. bridge: private network. shared: shared by a gang's tasks on the same node. "
           "host: the node's network. none: loopback only. auto: host if allowed, otherwise bridge.",
           "`host` requires a local account on the nodes, and `host.network` must allow it.",
           default="bridge, or auto for scripts", fast=TEMPLATE),
    Option("reuse", "reuse", FLAG,
        "Reuse containers, so that the tasks of an array run one after another in the same container.",
           "See [reuse](job-options.md#reuse).", fast=TEMPLATE),
    Option("limit-cpu", "limit.cpu_milli", CORES,
        "Maximum CPU cores that a task can use. This can be more than --cpu reserves.",
           "0 means no limit.", live=True, compose="cpus", docker="cpus", fast=TEMPLATE),
    Option("limit-memory", "limit.memory_bytes", SIZE,
        "Maximum memory that a task can use. This can be more than --memory reserves.",
           "0 means that the limit equals the request.", live=True, compose="mem_limit", fast=TEMPLATE),
    Option("extra", "extra", many("NAME[:COUNT]", "typed-counts"),
        "Request GPUs or other custom resources for each task, such as gpu:2 or gpu:a100:2.",
           'Nodes define these resources in `resources.extra`. In the API, use `{"gpu": 2}`, or `{"gpu/a100": 2}` for '
           'a specific type.', live=True, docker="gpus", slurm="gres"),
    Option("", "limit", API_ONLY, "CPU and memory limits that the task's cgroup enforces.",
           'The object has the fields `cpu_milli` and `memory_bytes`. '
           'If a field is 0 or omitted, memory is limited to the request and CPU is unlimited.', fast=TEMPLATE),
    Option("", "argv", API_ONLY, "Command and its arguments.", "If it is omitted, the image's default command runs.",
           fast=TEMPLATE, defines=True),
    Option("", "arguments", API_ONLY, "Arguments for the image's entrypoint, used instead of `argv`.",
           "They work as in `docker run`.", fast=TEMPLATE, defines=True),
    Option("", "gpu", API_ONLY, "GPU memory: a part of one GPU, or the least size of whole GPUs.", since=11),
    Option("", "limits", API_ONLY, "Additional limits, such as swap, CPU pinning, block I/O and rlimits.",
           "[Job options](job-options.md) describes the fields of this object and of the following ones.",
           fast=TEMPLATE),
    Option("", "networking", API_ONLY, "Published ports, bandwidth limits and host names.", fast=TEMPLATE),
    Option("", "files", API_ONLY, "Volumes, scratch space, secrets and root file system options.", fast=TEMPLATE),
    Option("", "security", API_ONLY, "Seccomp profile, capabilities and masked paths.", fast=TEMPLATE),
    Option("", "life", API_ONLY, "Health checks, restart policy and signals.", fast=TEMPLATE),
    Option("", "gang", API_ONLY, "Gang scheduling, which starts tasks together on several nodes."),
    Option("", "queueing", API_ONLY, "Dependencies, start time, account and partition.", fast=TEMPLATE),
    Option("", "placement", API_ONLY, "Affinity, anti-affinity and spread rules."),
    Option("", "notify", API_ONLY, "Notifications when the job starts or finishes.", fast=TEMPLATE),
    Option("", "deploy", API_ONLY, "Options that only a service has."),
    Option("", "project", API_ONLY, "Project that the job or service belongs to.",
           "Its tasks reach the project's services by their short names."),
    Option("", "literal_labels", API_ONLY, "Whether nodes of release 0.10 also read labels and variables as text.",
           fast=TEMPLATE),
    Option("", "script", API_ONLY,
        "Batch script to run instead of `argv`, with its working directory and its input and output files.",
           fast=TEMPLATE),
    Option("", "sizing", API_ONLY, "Form of a batch script's request, such as memory per core.",
           "The Slurm commands set it. Nodes derive the script's `SLURM_*` variables from it.", fast=TEMPLATE),
)  # fmt: skip

NETWORKING = (
    Option("publish", "networking.publish", many("[HOST:]PORT[/udp][:local|:loopback]", "publish"),
           "Publish the task's PORT on its node, at port number HOST. Without HOST, the node picks a port.",
           "A job can publish up to 256 ports. See [publish](#publish).", needs=("network", "publish"), short="p",
           common=True, fast=RANGE),
    Option("", "networking.segments", API_ONLY, "The Compose networks that the task belongs to.",
           "A project's task connects only to the tasks with which it shares a network."),
    Option("", "networking.isolated", API_ONLY, "Separate the task from its owner's tasks outside its project.",
           "The tasks of a project always have this option."),
    Option("rate-in", "networking.rate_in", SIZE, "Limit incoming traffic, in bytes per second, such as 10M.",
           "The limit applies to eth0, and 0 means no limit. Excess packets are queued for up to 0.1 s.",
           needs=("network", "rates"), fast=RANGE),
    Option("rate-out", "networking.rate_out", SIZE, "Limit outgoing traffic, in bytes per second, such as 500K.",
           "Excess packets are dropped. The burst size is 0.1 s of traffic, and at least 128 KiB.",
           needs=("network", "rates"), fast=TEMPLATE),
    Option("mac", "networking.mac", Value("mac", "ADDRESS"), "MAC address of eth0.",
           "The address must be locally administered, so its first byte ends in 2, 6, a or e. "
           "The task fails to start if the address is already in use on the node.",
           default="derived from the IP address", needs=("network", "mac"), compose="mac_address",
           docker="mac-address", fast=RANGE),
    Option("mtu", "networking.mtu", number(metavar="BYTES"), "MTU (maximum packet size) of eth0.",
           "The minimum is 1280. Nodes whose bridge has a smaller MTU are excluded.", default="the bridge's MTU",
           needs=("network", "mtu"), fast=TEMPLATE),
    Option("join-network", "networking.networks", many("NAME"),
        "Add an interface on a network that an operator has defined.",
           "A task can join up to 4 networks, which appear as eth1, eth2 and so on. "
           "It runs only on nodes that have all of them.", fast=TEMPLATE),
    Option("traffic-class", "networking.traffic_class", text("NAME"),
           "Assign outgoing traffic to this class on the node's uplink.",
           "Operators define the classes in `network.classes` (see [Configuration](configuration.md)). "
           "The task runs only on nodes that have the class.", fast=TEMPLATE),
    Option("hostname", "networking.hostname", text("NAME"), "Host name inside the task.",
           "It must be a single DNS label, and is the same for all tasks of the job. "
           "Other tasks still use the cluster DNS name to reach the task.", default="jobID-INDEX",
           compose="hostname", fast=TEMPLATE),
    Option("add-host", "networking.hosts", many("NAME:ADDRESS", "host"), "Add an entry to /etc/hosts.",
           "In the API, use `NAME=ADDRESS`. The address `host-gateway` stands for the task's node, where published "
           "ports are reachable. A job can have up to 64 entries.", needs=("network", "hosts"),
           missing_reason="no support for --add-host in its release",
           docker="add-host", fast=TEMPLATE),
    Option("sysctl", "networking.sysctls", many("NAME=VALUE"),
           "Set a kernel parameter in the task's network namespace, such as net.core.somaxconn=1024.",
           "A job can set up to 32 parameters, all starting with `net.`. "
           "This is not available in the network modes `host`, `auto` and `shared`.",
           needs=("processes", "sysctls"), fast=TEMPLATE),
    Option("ipv6", "networking.ipv6", FLAG, "Run only on nodes that give containers IPv6 addresses.",
           needs=("network", "ipv6"), fast=TEMPLATE),
    Option("internal", "networking.internal", FLAG, "Refuse connections from the task to hosts outside the cluster.",
           "Outside names do not resolve. Published ports stay reachable.", needs=("network", "isolation")),
    Option("open", "networking.open", FLAG, "Allow connections from other users' tasks and accounts (TCP and ping).",
           "For UDP, publish a port instead. This option does not let the task connect to other users' tasks.",
           needs=("network", "isolation"), fast=TEMPLATE),
)  # fmt: skip

FILES = (
    Option("", "files.contents", API_ONLY, "Uploads to mount read-only, each with `digest`, `target` and `file`.",
           "`file` selects one file of the archive. Compose files use this for their read-only directories.",
           defines=True),
    Option("upload", "files.uploads", many("PATH"), "Copy a local file or directory into each task's work directory.",
           "The API takes the digests of uploaded archives. See [Files and workflows](../guides/workflows.md).",
           needs=("files", "transfers")),
    Option("artifact", "files.artifacts", many("PATH"),
           "Store this file, directory or pattern from the work directory, for `fofoca job download`.",
           needs=("files", "transfers"), defines=True),
    Option("checkpoint-every", "files.checkpoint_interval_s", TIME,
           "Store the changed artifacts of a running task at this interval, and resume from them after a failure.",
           "See [Resume from a checkpoint](../guides/checkpoints.md#resume-from-a-checkpoint).", default="never"),
    Option("resume", "files.resume", FLAG, "Start each attempt with the last complete save of the earlier ones."),
    Option("checkpoint-log", "files.checkpoint_logs", many("PATH"),
           "Treat this file, directory or pattern as a log, which never delays a checkpoint.", since=11),
    Option("", "files.inputs", API_ONLY, "Finished jobs whose artifacts are copied into the work directory.",
           "See [input](#input).", needs=("files", "transfers"), defines=True),
    Option("", "files.subsets", API_ONLY, "Additional uploads and inputs for some tasks of an array.",
           "See [subset](#subset).", needs=("files", "transfers")),
    Option("", "files.resume_reruns", API_ONLY,
           "Start each task of an array's `rerun --failed` with the artifacts of its latest run.",
           "A task starts without them if the cluster no longer has them."),
    Option("volume", "files.volumes", many("NAME[/DIR]:TARGET[:ro]", "volume"),
           "Mount a volume at TARGET. Examples: data:/var/lib/data, homes/shimoo/home:/home/shimoo, tools:/opt:ro.",
           "If no operator has defined the name, it refers to a personal volume, which is created on first use (see "
           "[Volumes](../guides/volumes.md)). With the target `/`, the volume stores the task's root file system. "
           "A job can mount up to 64 volumes.", common=True, fast=TEMPLATE, defines=True),
    Option("volume-file", "files.volume_files", many("TARGET"),
        "Mount a single file at TARGET. Use it together with --volume NAME/FILE:TARGET.",
           "The file must exist and must not be a symbolic link.", needs=("files", "volume-files"),
           fast=TEMPLATE),
    Option("tmpfs", "files.tmpfs", many("TARGET:SIZE", "tmpfs"),
        "Mount an in-memory file system, such as /run:16M. Its files count toward the task's memory.",
           "A job can have up to 64 tmpfs mounts. A mount at `/tmp` replaces the one that the node provides.",
           needs=("files", "tmpfs"), fast=TEMPLATE),
    Option("", "files.external_volumes", API_ONLY, "Names of user volumes that must exist already.",
           "If one is missing, the task stays pending and is retried until the volume exists."),
    Option("scratch", "files.scratch", Value("scratch", "SIZE[:TARGET]"),
        "Give each task private scratch space on the node's disk, mounted at TARGET or /scratch.",
           "The space is deleted when the attempt finishes.", needs=("files", "scratch"), fast=RANGE),
    Option("secret", "files.secrets", many("NAME=SOURCE", "secret"),
           "Provide a secret as the in-memory file /run/secrets/NAME. SOURCE is @FILE, $VARIABLE, - (stdin) or "
           "stored:SECRET. Example: key=@id_ed25519.", "A job can have up to 128 secrets.",
           needs=("files", "secrets"), fast=RANGE),
    Option("config", "files.configs", many("TARGET=SOURCE", "config"),
           "Provide a read-only file at TARGET. SOURCE is @FILE, $VARIABLE, text:TEXT, - (stdin) or "
           "stored:SECRET. Example: /etc/app.toml=@app.toml.",
           "A job can have up to 128 config files.", needs=("files", "configs"), fast=RANGE, defines=True),
    Option("root-size", "files.root_bytes", SIZE,
        "Maximum amount of data that a task can write to its root file system and its work directory together.",
           "The minimum is 8 MiB. Uploads, inputs and logs do not count. "
           "Like scratch space, the writable layer is a separate file system, whose metadata takes up to a tenth. "
           "It holds one file per 4 KiB of the limit, or per 16 KiB from 512 MiB on. "
           "With a volume at /, as in a system container, the limit applies to all files in that volume. Writes then "
           "do not fail. The node stops a task that exceeds the limit, and does not start it again.",
           default="the node's `files.root_bytes`",
           needs=("files", "root-size")),
    Option("shm-size", "files.shm_bytes", SIZE, "Size of /dev/shm. Its files count toward the task's memory.",
           "PyTorch data loaders and PostgreSQL use it for shared memory.", default="half of the task's memory",
           needs=("files", "shm-size"), compose="shm_size", fast=TEMPLATE),
    Option("free-disk", "files.free_bytes", SIZE,
        "Start a task only on a node with at least this much free disk space.",
           "Nodes with a smaller disk are excluded, and nodes whose disk is too full are retried later. "
           "The space is not reserved.",
           needs=("files", "free-space"), slurm="tmp", fast=TEMPLATE),
    Option("read-only-root", "files.read_only_root", FLAG, "Make the root file system read-only.",
           "Mounts stay writable, including `/tmp` and `/dev/shm`.", needs=("files", "read-only-root"),
           docker="read-only", fast=TEMPLATE),
)  # fmt: skip

SECURITY = (
    Option("user", "security.user", text("USER[:GROUP]"), "Run as this user of the image, given by name or ID.",
           "Without GROUP, the user has all groups that the image's `/etc/group` lists for it.",
           default="the image's user",
           needs=("security", "user"), compose="user", fast=TEMPLATE, defines=True),
    Option("group-add", "security.groups", many("GROUP"),
        "Add a supplementary group of the image, given by name or ID.",
           "A job can add up to 32 groups. A command that runs as root needs the `setgid` capability for this.",
           needs=("processes", "groups"), compose="group_add", fast=TEMPLATE),
    Option("seccomp", "security.seccomp", text("NAME"),
           "Use a seccomp profile that an operator has installed, instead of the default profile.",
           "The profiles are in `security.seccomp_directory` (see [Configuration](configuration.md)). "
           "The default profile blocks 32-bit programs on x86-64.", fast=TEMPLATE),
    Option("cap-add", "security.capabilities_add", many("NAME", "capability"),
           "Add a Linux capability, such as net_raw. An operator must allow it.",
           "The node's `security.capabilities` lists the allowed capabilities.",
           compose="cap_add", fast=TEMPLATE),
    Option("cap-drop", "security.capabilities_drop", many("NAME", "capability"),
        "Drop a Linux capability, such as chown. Use 'all' to drop every capability.",
           "The default capabilities are chown, dac_override, fowner, fsetid, kill, net_bind_service, setfcap, setgid, "
           "setpcap, setuid and sys_chroot.", needs=("security", "capabilities"), compose="cap_drop", fast=TEMPLATE),
    Option("mask", "security.masked_paths", many("PATH"), "Hide a path under /proc or /sys.",
           "The path appears empty. A job can mask up to 32 paths.", needs=("security", "masks"), fast=TEMPLATE),
    Option("sandbox", "security.sandbox", FLAG, "Confine a job on the host's file system like a job in an image.",
           "Otherwise the node's `host.isolation` decides. See [Isolation profiles](../operations/local-accounts.md).",
           fast=TEMPLATE),
    Option("api-access", "security.api_access", FLAG, "Let each task use the API as you while it runs."),
    Option("nesting", "security.nesting", FLAG, "Allow user and mount namespaces in the container, as for Buildah.",
           "This exposes more of the kernel, so `nesting` in `policy/default` must allow it. Network namespaces stay "
           "forbidden."),
)  # fmt: skip

SIGNALS = (
    "The supported signals are `TERM`, `INT`, `QUIT`, `HUP`, `ABRT`, `USR1`, `USR2`, `ALRM`, `WINCH`, `URG`, `XCPU` "
    "and `CONT`."
)
LIFE = (
    Option("restart", "life.restart", choice("always", "on-failure", "never"),
        "When to restart a service after its process exits.",
           "A task that failed to start, or whose node failed, is always restarted.",
           live=True, fast=TEMPLATE),
    Option("restart-backoff", "life.backoff_s", TIME,
        "Initial delay before a restart. The delay doubles with each restart.",
           "It is reset after an attempt has run for some time.", default="the cluster's setting", live=True,
           fast=TEMPLATE),
    Option("restart-backoff-max", "life.backoff_max_s", TIME, "Maximum delay before a restart.",
           default="the cluster's setting", live=True, fast=TEMPLATE),
    Option("", "life.retry_exit_code", API_ONLY, "The only exit code for which `retries` applies.",
           "Signals, time limits and running out of memory still cause a retry. The task's log then has the "
           "output of all its attempts. Gangs ignore this code.",
           default="any code", fast=TEMPLATE),
    Option("stop-signal", "life.stop_signal", Value("signal", "NAME"), "Signal that is sent to stop a task.",
           f"It is sent when the task is cancelled, is moved, becomes unhealthy or reaches its time limit. {SIGNALS}",
           default="the image's stop signal, or TERM", compose="stop_signal", fast=TEMPLATE),
    Option("stop-grace", "stop_grace_s", TIME, "Time to wait after the stop signal before sending SIGKILL.",
           default="5s", compose="stop_grace_period", docker="stop-timeout", fast=TEMPLATE),
    Option("init", "life.init", FLAG,
        "Run an init process as PID 1, which starts the command and reaps orphaned processes.",
           "Scripts, gangs, jobs of host users and arrays with `reuse` always have an init process.",
           compose="init", docker="init", fast=TEMPLATE),
    Option("systemd", "life.systemd", FLAG,
        "Prepare the container for systemd. Use this if the command is a script that finally executes systemd.",
           "A command that is systemd itself is detected automatically. "
           "See [systemd](../guides/images.md#run-systemd-in-a-container).",
           needs=("processes", "systemd"), fast=RANGE),
    Option("terminal", "life.terminal", FLAG, "Allocate a pseudo-TTY. It receives no input.",
           "Everything written to the terminal is logged as standard output, with `\\r\\n` line endings.",
           needs=("processes", "terminal"), compose="tty", docker="tty"),
    Option("stdin-open", "life.stdin_open", FLAG,
        "Keep standard input open, so that reads block instead of returning end of file.",
           "Use this for programs that exit at the end of their input. `fofoca run` sets it for redirected input, and "
           "closes the input at its end.", needs=("processes", "stdin"),
           compose="stdin_open"),
    Option("signal", "life.warn_signal", Value("warning", "[B:]NAME[@TIME]"),
           "Send signal NAME to a task TIME before its time limit (60s by default). "
           "With B:, signal only the main process.",
           f"Most signals terminate a process that does not handle them. {SIGNALS}", fast=TEMPLATE),
    Option("signal", "life.warn_s", SAME_OPTION,
        "How long before the time limit the signal is sent. All jobs except scripts must set a time limit.",
           "A frozen task receives the signal when it is thawed.", fast=TEMPLATE),
    Option("signal", "life.warn_alone", SAME_OPTION, "Send the signal only to the main process, not to its children.",
           "By default, a script's child processes receive the signal but its shell does not (see `steps` under "
           "[signal](http-api.md#post-v1jobsidsignal)). A shell handles a signal after its foreground command exits, "
           "or immediately during `wait`.", fast=TEMPLATE),
    Option("", "life.health", API_ONLY, "Health check for running tasks.", "See [health](#health).",
           live=True),
    Option("", "life.image_health", API_ONLY,
        "Overrides for the image's built-in health check, used instead of `health`.",
           "See [imagehealth](#imagehealth).", needs=("checks", "image")),
)  # fmt: skip

HEALTH = (
    Option("no-healthcheck", "life.image_health.off", FLAG,
        "Disable health checks, including the image's check and the check of a published port."),
    Option("health-command", "life.health.command", Value("words", "WORDS"),
           "Check health by running a command inside the task. Exit code 0 means healthy.",
           "The command runs with the task's user and environment. On timeout, the command and its children are "
           "killed, but children that have daemonized may survive. "
           "The node must be able to enter containers, which `process` nodes cannot.",
           live=True),
    Option("health-tcp", "life.health.tcp", number(1, 65_535, "PORT"),
        "Check health by connecting to this TCP port of the task.",
           live=True),
    Option("health-http", "life.health.http", Value("http", "PORT[/PATH]"),
        "Check health by sending an HTTP GET request to the task.",
           "See [httpcheck](#httpcheck).", live=True),
    Option("health-host", "life.health.http.host", text("NAME"), "Host header for the HTTP health check.", live=True),
    Option("health-status", "life.health.http.status_min", Value("statuses", "MIN-MAX"),
           "HTTP status codes that count as healthy (200-399 by default).", live=True),
    Option("health-status", "life.health.http.status_max", SAME_OPTION,
        "Highest HTTP status code that counts as healthy.",
        live=True),
    Option("health-interval", "life.health.interval_s", TIME, "Time between health checks (10s by default).",
           "It is measured from the start of one check to the start of the next. The range is 0.1 to 86400 seconds.",
           live=True),
    Option("health-timeout", "life.health.timeout_s", TIME, "Time after which a health check fails (3s by default).",
           "The range is 0.1 to 86400 seconds.", live=True),
    Option("health-start", "life.health.start_period_s", TIME,
        "Startup period in which failed health checks do not count (10s by default).",
           "During this period, a failed check is retried every second. "
           "The period ends when the task first becomes healthy, and starts again if the node's agent restarts.",
           live=True),
    Option("health-failures", "life.health.failures_max", number(metavar="N"),
           "Consecutive failed checks that make a task unhealthy (3 by default).", live=True),
    Option("health-successes", "life.health.successes_min", number(metavar="N"),
           "Consecutive successful checks that make a task healthy (1 by default).", live=True),
    Option("unhealthy", "life.health.unhealthy", choice("restart", "report"),
           "Action to take when a task becomes unhealthy (restart by default).",
           "With `restart`, the task is stopped and counts as failed, regardless of its exit code. A service is then "
           "restarted according to its restart policy and backoff, a `batch` task is retried up to `attempts_max`, and "
           "a gang fails. With `report`, the task keeps running and becomes healthy again when its checks pass.",
           live=True),
)  # fmt: skip

QUEUEING = (
    Option("dependency", "queueing.after", Value("dependencies", "KIND:ID,..."),
           "Wait for other jobs. Examples: afterok:1001, afterany:1001:2001, after:1001+5m. "
           "Join conditions with ',' to require all of them, or with '?' to require any.",
           "A job can have up to 10,000 dependencies, and `0` means none. See [dependency](#dependency).", live=True,
           fast=TEMPLATE),
    Option("dependency", "queueing.after_any", SAME_OPTION,
        "Start when any one dependency is satisfied, instead of all of them.", live=True, fast=TEMPLATE),
    Option("dependency", "queueing.singleton", SAME_OPTION, "Run only one job with this name and owner at a time.",
           "The jobs run in submission order, across all reachable home nodes (`--dependency singleton`).", live=True,
           fast=TEMPLATE),
    Option("begin", "queueing.begin_unix_s", Value("moment", "WHEN"),
           "Earliest start time, such as now+1h, 16:30 or 2027-01-31T16:30.",
           "The API field is a Unix timestamp, which is compared with the clock of the job's home node.", live=True,
           fast=TEMPLATE),
    Option("", "queueing.deadline_unix_s", API_ONLY, "Unix timestamp by which a batch job must finish.",
           "A waiting task is cancelled when less than its time limit remains.", live=True),
    Option("", "queueing.time_min_s", API_ONLY, "Lowest value to which a deadline may shorten a task's time limit.",
           live=True),
    Option("nice", "queueing.nice", number(), "Lower the job's priority by this amount.",
           "The range is -1000000 to 1000000. Only operators can set a negative value.", fast=TEMPLATE),
    Option("account", "queueing.account", text("NAME"), "Account whose fair share and limits apply to the job.",
        default="the user's default account", live=True, fast=TEMPLATE),
    Option("partition", "queueing.partition", text("NAME"),
           "Run in this partition, a group of nodes with its own limits and defaults. "
           "With a list such as gpu,long, a batch job starts in whichever can run it first. "
           "List partitions with `fofoca settings show`.",
           "See [Scheduling policy](../operations/scheduling-policy.md).",
           default="the default partition", live=True, fast=TEMPLATE),
    Option("", "queueing.partitions", API_ONLY, "Partitions in which the job may start.",
           "The agent sets it from a [list](../operations/scheduling-policy.md#several-partitions) in `partition`.",
           fast=TEMPLATE),
    Option("", "queueing.has_default_time", API_ONLY, "Whether the time limit is a default that can still change.",
           "The agent sets it for a job without a time limit that has several partitions or a budget.",
           fast=TEMPLATE),
    Option("", "queueing.inherited", API_ONLY, "Constraints and priority that the partition has added to the job.",
           "The agent sets it, and removes these values when the job moves to another partition.",
           fast=TEMPLATE),
    Option("qos", "queueing.qos", text("NAME"), "Quality of service, whose priority and limits apply to the job.",
           "See [Accounts, QOS and limits](../operations/accounting.md).", default="the account's default QOS",
           live=True, fast=TEMPLATE),
    Option("reservation", "queueing.reservation", text("NAME"), "Run on the nodes of this reservation.",
           "The job runs only during the reservation's time window.", live=True, fast=TEMPLATE),
    Option("licence", "queueing.licences", many("NAME[:COUNT]", "counts"),
        "Request cluster-wide licences for each task or script, such as matlab:2.",
           'In the API, use `{"matlab": 2}`.', slurm="licenses", fast=TEMPLATE),
    Option("exclusive", "queueing.exclusive", FLAG, "Give each task a whole node, on which no other task runs.",
           "A task starts only on an idle node.", fast=TEMPLATE),
    Option("", "queueing.worker_pool", API_ONLY, "Name of the pool of long-lived workers that the job belongs to.",
           "The command receives SIGWINCH every second while it should "
           "[yield](../operations/scheduling-policy.md#worker-pools)."),
    Option("hold", "queueing.hold", FLAG, "Submit the job in a held state. Run `fofoca job release` to let it start.",
           fast=TEMPLATE),
    Option("kill-on-invalid-dep", "queueing.unmet", Value("cancel"),
           "Cancel the job if its dependencies can never be satisfied.",
           "In the API, use `cancel`, or `keep` to leave the job pending with that reason.", fast=TEMPLATE),
)  # fmt: skip

PLACEMENT = (
    Option("job-label", "placement.labels", many("LABEL"),
        "Add a label that placement rules such as --near can refer to, for example tier=db.",
        'In the API, use `["tier=db"]`.'),
    Option("near", "placement.near", many("JOB"),
        "Run only on nodes where JOB is running. Examples: id:1001, name:db, label:tier=db.",
           "If several jobs are given, all of them must run on the node."),
    Option("apart", "placement.apart", many("JOB"),
        "Run only on nodes where JOB is not running. Use 'self' to put this job's tasks on different nodes.",
           "If several jobs are given, none of them may run on the node. `self` is equivalent to a `per_node` of 1."),
    Option("prefer-near", "placement.prefer_near", many("JOB"),
        "Like --near, but ignored if no matching node has capacity.",
           "The last preference is dropped first."),
    Option("prefer-apart", "placement.prefer_apart", many("JOB"),
        "Like --apart for another job, but ignored if no matching node has capacity.",
           "These preferences are dropped before those of `prefer_near`."),
    Option("per-node", "placement.per_node", number(1), "Maximum number of this job's tasks on one node.",
           "0 means no limit."),
    Option("spread", "placement.spread", text("LABEL"),
           "Spread tasks evenly across the values of a node label, such as rack.",
           "The number of live tasks differs by at most one between label values. Only nodes that could run a task are "
           "considered. A task waits if the nodes of the least-used values have no capacity."),
    Option("prefer-spread", "placement.prefer_spread", text("LABEL"),
        "Like --spread, but ignored if no matching node has capacity."),
)  # fmt: skip

NOTIFY = (
    Option("notify", "notify.url", text("URL"), "Send a JSON webhook to this URL when the job finishes.",
           "The POST request contains `occasion`, `cluster`, `job` (as in the job list) and `text`, a message for chat "
           "services. In `text`, `&`, `<` and `>` are escaped as `&amp;`, `&lt;` and `&gt;`.", fast=TEMPLATE),
    Option("mail-user", "notify.mail", text("ADDRESS"), "Send an email to this address when the job finishes.",
           "Give a comma-separated list of addresses, or of users on the job's home node. "
           "That node sends the email with `sendmail`.", fast=TEMPLATE),
    Option("mail-type", "notify.on", Value("occasions", "WORD,..."),
           "Events that trigger a notification: BEGIN, END, FAIL, REQUEUE, ALL or NONE.",
           "In the API, use `begin`, `end` (finished with any result), `fail` (finished unsuccessfully) or `requeue`.",
           fast=TEMPLATE),
)  # fmt: skip

SCRIPT = (
    Option("chdir", "script.directory", Value("folder", "DIRECTORY"), "Working directory of the task.",
           "If a node lacks the directory, another is tried, and then the task fails. For users without an account on "
           "the node, this sets the working directory of a command (a job without `text`), which defaults to the "
           "image's.", default="the current directory, unless a command has an image", short="D",
           compose="working_dir", docker="workdir", fast=TEMPLATE, defines=True),
    Option("output", "script.stdout", text("FILE"),
        "Also write standard output to this file. The name can contain %j (job ID), %A (array ID), %a (array index), "
        "%x (job name), %u (user), %N (node) and %t (task).",
           "The file is written while the task runs. `fofoca logs` still shows the output.",
           default="slurm-%j.out for scripts, slurm-%A_%a.out for script arrays", short="o", fast=TEMPLATE,
           defines=True),
    Option("error", "script.stderr", Value("error-file", "FILE"), "Write standard error to this file.",
           "If both streams go to the same file, their order is preserved.", default="the --output file", short="e",
           fast=TEMPLATE, defines=True),
    Option("input", "script.stdin", text("FILE"), "Read standard input from this file.", default="nothing",
           fast=TEMPLATE, defines=True),
    Option("open-mode", "script.append", Value("open-mode", choices=("truncate", "append")),
           "Whether to truncate or append to existing output files.", "In the API, `true` means append.",
           fast=TEMPLATE),
    Option("", "script.text", API_ONLY, "Text of the script. It must start with `#!` and can be up to 4 MiB.",
           "A job with a script has no `argv`. Inside the task, the script is at `/run/job/script`.",
           fast=RANGE, defines=True),
    Option("", "script.text_at_home", API_ONLY,
        "Internal flag that marks a script whose text nodes fetch from the job's home node.",
           "A submission that sets it is rejected.", fast=RANGE),
    Option("", "script.arguments", API_ONLY, "Arguments for the script.", fast=TEMPLATE, defines=True),
    Option("", "script.umask", API_ONLY, "Umask of the command.", "The value is decimal, so 18 means octal 022.",
           fast=TEMPLATE),
    Option("", "script.tasks", API_ONLY, "Number of tasks that the script may start.",
        "The script receives it as `SLURM_NTASKS`.", live=True, fast=TEMPLATE, defines=True),
    Option("", "script.components", API_ONLY, "Components that the Slurm commands list separately.",
           "Each has `nodes`, `tasks` and `memory_per_cpu_bytes`. The home node sets its `id`."),
    Option("", "script.title", API_ONLY, "Original job name, if it is not a valid Fofoca job name.",
           "It appears in `SLURM_JOB_NAME`, in `%x` and in the output of the Slurm commands.", default="the job's name",
           live=True, fast=TEMPLATE),
    Option("", "script.file", API_ONLY, "Path that the script was read from, for display only.",
           fast=TEMPLATE),
    Option("", "script.comment", API_ONLY, "Free-form comment, for finding or annotating the job.", live=True,
           fast=TEMPLATE),
    Option("", "sizing.memory_per", API_ONLY, "Unit for which the memory was requested.",
           "`memory_bytes` is always the amount per node. `all` requests all memory of exclusive nodes.", live=True,
           fast=TEMPLATE),
    *(Option("", f"sizing.{field}", API_ONLY, text, fast=TEMPLATE) for field, text in (
        ("only_memory", "Whether an exclusive job gets only its nodes' memory, as with `--mem=0`."),
        ("memory_bytes_max", "Most memory of an exclusive job per node. The home node sets it from the partition."),
        ("has_task_count", "Whether `script.tasks` was requested, and is not just one task per node."),
        ("tasks_per_node", "Number of tasks that were requested per node."),
        ("tasks_per_gpu", "Number of tasks that were requested per GPU."),
        ("cpus_per_task", "Number of cores that were requested per task."),
        ("cpus_per_gpu", "Number of cores that were requested per GPU."),
        ("total_gpus", "Number of GPUs that were requested for the whole job."),
        ("has_task_gpus", "Whether the GPUs were requested per task."),
        ("overcommit", "Whether a node's tasks share the cores of one task."),
        ("one_thread_per_core", "Whether the script uses one hardware thread of each dedicated core."),
        ("is_heterogeneous", "Whether the script has several components."),
    )),
)  # fmt: skip

SERVICE_OPTIONS = (
    Option("alias", "deploy.aliases", many("NAME"), "Add a DNS name for the service within its project."),
    Option("global", "deploy.is_global", FLAG, "Run one instance on every node that can run it."),
    Option("may-complete", "deploy.may_complete", FLAG, "Do not restart an instance that exits with code 0."),
    Option("no-restart", "deploy.no_restart", FLAG, "Do not restart an instance that exits, even if it fails."),
    Option("stop-first", "deploy.stop_first", FLAG, "In an update, stop each instance before its replacement starts."),
    Option("monitor", "deploy.monitor_s", TIME,
           "Wait until a new version has run for this long. The update fails if an instance fails meanwhile.",
           default="30 seconds, without waiting"),
    Option("failure-action", "deploy.failure_action", choice("rollback", "pause", "continue"),
           "Response to a failed update. Like --monitor, it makes the update wait for the monitoring period.",
           default="`rollback`, until all instances are healthy"),
    Option("pull", "deploy.pull", choice("always", "missing", "never"),
           "When to follow the image's tag in its registry. missing: only if the image's name changes."),
    Option("ingress", "deploy.ingress", many("HOST[/PATH]:PORT"), "Send HTTPS requests for a host name to PORT."),
    Option("instance-volume", "deploy.volumes", many("PATH"),
           "Give each instance a private volume at PATH, which survives its restarts."),
    Option("", "deploy.image_volumes", API_ONLY,
           "The image's `VOLUME` paths at which each instance has a private volume.",
           "Each deployment sets this field."),
)  # fmt: skip
"""The options that only `fofoca service deploy` has."""

GROUPS = {
    "General": GENERAL,
    "Limits": LIMITS,
    "Network": NETWORKING,
    "Files": FILES,
    "Security": SECURITY,
    "Restarts, signals and health checks": (*LIFE, *HEALTH),
    "Multi-node jobs (gangs)": GANG,
    "Queueing": QUEUEING,
    "Placement": PLACEMENT,
    "Notifications": NOTIFY,
    "Scripts": SCRIPT,
}
"""All rows grouped by topic. The keys are the headings of `fofoca submit --help`."""
OPTIONS = tuple(option for group in GROUPS.values() for option in group)


def option_for_field(field: str) -> str:
    """Return the name of the option that sets an API field or its closest parent, or "" if there is none."""
    if field.startswith("rows.resources."):
        return field.rpartition(".")[2].replace("_", "-")
    while field:
        for option in (*OPTIONS, *SERVICE_OPTIONS):
            if option.field == field and option.name:
                return option.name
        field = field.rpartition(".")[0]
    return ""
