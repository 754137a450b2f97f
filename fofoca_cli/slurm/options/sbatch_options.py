"""The option tables of sbatch, srun and salloc, which state whether each option is supported, ignored or rejected.

`sizes.py` computes a job's resources from the options, `request.py` the rest of the job, and `steps.py` a step.
"""

from collections.abc import Mapping

from fofoca_cli.slurm.options.option_parser import (
    HELP,
    Option,
    OptionError,
    OptionSupport,
    OptionTable,
    ValueMode,
    ignored,
    refused,
    used,
)


def _inherent(explanation: str, *names: str, value: ValueMode = ValueMode.NONE) -> list[Option]:
    return [option._replace(meaning=OptionSupport.INHERENT, why=explanation) for option in used(*names, value=value)]


SIZES = [
    Option("ntasks", "n", why="number of tasks that srun can start, on as many nodes as needed"),
    Option("nodes", "N", why="number of nodes, or a range (the most that are free)"),
    Option("spread-job", value=ValueMode.NONE, why="use as many nodes as possible"),
    Option("use-min-nodes", value=ValueMode.NONE, why="use the fewest nodes of a range"),
    Option("ntasks-per-node", why="number of tasks per node (default: 1)"),
    Option("cpus-per-task", "c", why="number of cores per task"),
    Option("mem", why="memory per node (0: all memory)"),
    Option("mem-per-cpu", why="memory per core (default: 512M)"),
    Option("gres", why="generic resources per node, such as gpu:a100:2"),
    Option("gpus", "G", why="number of GPUs for the whole job"),
]

# The resource request options that sbatch, srun and salloc share.
REQUEST = (
    SIZES
    + used(
        "account/A", "begin/b", "chdir/D", "comment", "constraint/C", "cpus-per-gpu", "dependency/d", "exclude/x",
        "gpus-per-node", "gpus-per-socket", "gpus-per-task", "job-name/J", "licenses/L", "mail-type", "mail-user",
        "mem-per-gpu", "mincpus", "nodefile/F", "nodelist/w", "ntasks-per-gpu", "network", "partition/p", "priority",
        "reservation", "signal", "time/t", "tmp", "tres-per-task", "distribution/m", "gpu-bind", "hint", "switches",
        "threads-per-core", "qos/q",
    )
    + used("exclusive", "nice", "propagate", value=ValueMode.OPTIONAL)
    + used("hold/H", "overcommit/O", "quiet/Q", "verbose/v", "version/V", "help/h", "usage", value=ValueMode.NONE)
    + [
        Option("requeue", value=ValueMode.NONE, implied_value="yes"),
        Option("no-requeue", value=ValueMode.NONE, same_as="requeue", implied_value="no"),
        Option("oom-kill-step", value=ValueMode.OPTIONAL, why="stop the job if a process is killed for lack of memory"),
        Option("tasks-per-node", same_as="ntasks-per-node"),
        Option("deadline", why="remove the job once it can no longer finish by this time"),
        Option("time-min", why="shortest time limit to accept in order to meet --deadline"),
        Option("clusters", "M", why="name of this cluster, or all"),
        Option("cluster", same_as="clusters"),
    ]
    + ignored("Fofoca has no such setting", "core-spec/S", "cpu-freq", "gpu-freq", "gres-flags", "mem-bind",
              "power", "sockets-per-node", "thread-spec", "extra-node-info/B", "segment")
    + ignored("the node chooses the job's cores", "cores-per-socket", "ntasks-per-core", "ntasks-per-socket")
    + ignored("it is only a preference", "prefer")
    + ignored("nodes are chosen by switch, not by name", "contiguous", value=ValueMode.NONE)
    + ignored("Fofoca has no such setting", "consolidate-segments", "spread-segments", value=ValueMode.NONE)
    + ignored("it only affects Slurm's accounting records", "wckey", "profile", "acctg-freq", "extra", "mcs-label")
    + ignored("capacity is shared according to resource requests", "oversubscribe/s", value=ValueMode.NONE)
    + ignored("nodes need no preparation", "reboot", "stepmgr", value=ValueMode.NONE)
    + ignored("jobs find free ports themselves", "resv-ports", value=ValueMode.OPTIONAL)
    + ignored("a job starts when all its nodes are ready", "delay-boot", "wait-all-nodes")
    + ignored("tasks on a failed node are stopped or requeued", "no-kill/k", value=ValueMode.OPTIONAL)
    + refused("there are no burst buffers", "bb", "bbf")
    + refused("use --image with an image of this cluster", "container", "container-id")
    + refused("jobs run as the submitting user", "uid", "gid")
    + refused("there is only one cluster, so omit it", "cluster-constraint")
    + refused("jobs get no SELinux context of their own. Use --sandbox", "context")
    + refused("use --gpu-bind", "tres-bind")
    + refused("use --ntasks", "ntasks-per-tres")
)  # fmt: skip

NO_LOGIN = ignored("--export selects the job's variables", "get-user-env", value=ValueMode.OPTIONAL)
IMAGE = used("image") + used("sandbox", value=ValueMode.NONE)
"""Fofoca's extensions. They run the job in an image instead of on the node's own software, or confine it as in one."""

SBATCH = OptionTable(
    REQUEST
    + IMAGE
    + used("array/a", "error/e", "export", "input/i", "open-mode", "output/o", "wrap")
    + used("kill-on-invalid-dep")
    + used("get-user-env", value=ValueMode.OPTIONAL)
    + used("parsable", "test-only", "wait/W", value=ValueMode.NONE)
    + refused("use --constraint, which applies to all nodes", "batch")
    + refused("list the variables in --export", "export-file")
    + [Option("ignore-pbs", value=ValueMode.NONE, why="treat #PBS and #BSUB lines as comments")]
)

SRUN = OptionTable(
    REQUEST
    + IMAGE
    + NO_LOGIN
    + used("cpu-bind", "epilog", "error/e", "export", "het-group", "input/i", "jobid", "mpi",
            "open-mode", "output/o", "prolog", "relative/r", "task-epilog", "task-prolog", "wait/W")
    + used("immediate/I", "kill-on-bad-exit/K", "overlap", "pty", value=ValueMode.OPTIONAL)
    + used("label/l", "multi-prog", "oversubscribe/s", "preserve-env/E", "quit-on-interrupt", "test-only", "whole",
            "exact", value=ValueMode.NONE)
    + [Option("cpu_bind", same_as="cpu-bind"), Option("mem_bind", same_as="mem-bind")]
    + used("disable-status/X", value=ValueMode.NONE)
    + used("bcast", value=ValueMode.OPTIONAL)
    + _inherent("srun always behaves this way", "interactive", "unbuffered/u", "external-launcher")
    + ignored("--bcast copies only the program, uncompressed", "bcast-exclude", "compress", value=ValueMode.OPTIONAL)
    + refused("--bcast copies only the program. Copy its libraries with sbcast", "send-libs", value=ValueMode.OPTIONAL)
    + ignored("messages use the nodes' existing connections", "accel-bind", "msg-timeout", "slurmd-debug",
              "threads/T", "treewidth")
    + refused("every step must belong to a job", "no-allocate/Z", value=ValueMode.NONE)
    + [Option("pack-group", same_as="het-group")]
    + refused("X11 forwarding is not available", "x11", value=ValueMode.OPTIONAL)
)  # fmt: skip

SALLOC = OptionTable(
    REQUEST
    + IMAGE
    + NO_LOGIN
    + used("bell", "no-shell", value=ValueMode.NONE)
    + used("immediate/I", "kill-command/K", value=ValueMode.OPTIONAL)
    + used("kill-on-invalid-dep")
    + [Option("wait", "W", same_as="immediate")]
    + _inherent("the bell only rings with --bell", "no-bell")
    + refused("X11 forwarding is not available", "x11", value=ValueMode.OPTIONAL)
)

HELP_SECTIONS = {
    "Parallel run options": "nodes ntasks ntasks-per-node tasks-per-node cpus-per-task distribution overcommit mpi "
    "multi-prog het-group relative cpu-bind hint threads-per-core",
    "Constraint options": "constraint contiguous exclude mincpus nodefile nodelist partition reservation switches tmp",
    "Consumable resources": "exclusive licenses mem mem-per-cpu mem-per-gpu gres gpus gpus-per-node gpus-per-socket "
    "oom-kill-step gpus-per-task cpus-per-gpu ntasks-per-gpu tres-per-task",
    "Scheduling options": "account begin deadline dependency hold nice priority qos time time-min",
}
"""The options that `--help` lists under each heading, before all others."""

_VARIABLES = {
    "JOB_NAME": "job-name", "TIMELIMIT": "time", "MEM_PER_NODE": "mem", "ACCOUNT": "account", "ARRAY_INX": "array",
    "DEBUG": "verbose", "EXPORT_ENV": "export", "BURST_BUFFER": "bb", "KILL_BAD_EXIT": "kill-on-bad-exit",
    "LABELIO": "label", "CPU_FREQ_REQ": "cpu-freq", "REQ_SWITCH": "switches", "NNODES": "nodes", "NPROCS": "ntasks",
    "STDOUTMODE": "output", "STDERRMODE": "error", "STDINMODE": "input", "WORKING_DIR": "chdir", "MPI_TYPE": "mpi",
    "SRUN_MULTI": "multi-prog",
}  # fmt: skip
"""Variables whose names differ from those of their options."""
_WITHOUT_VARIABLE = (*HELP, "uid", "gid")
"""Slurm reads no variable for these options. Installations use SLURM_UID for the account of its daemons."""


def from_environment(prefix: str, table: OptionTable, environment: Mapping[str, str]) -> dict[str, str]:
    """Return the options set by variables such as SBATCH_PARTITION. Raises OptionError for a rejected option."""
    options: dict[str, str] = {}
    for name, value in environment.items():
        if not name.startswith(f"{prefix}_"):
            continue
        if name == "SRUN_DEBUG" and value in ("0", "1", "2", "3"):
            continue  # Every step exports its log level, and only those above the default of 3 are verbose.
        suffix = name.removeprefix(f"{prefix}_")
        option = _VARIABLES.get(suffix, suffix.lower().replace("_", "-"))
        if option not in table.options or option in _WITHOUT_VARIABLE:
            continue
        if table.options[option].meaning is not OptionSupport.REFUSED:
            canonical_name, canonical_value = table.canonical(option, value)
            options[canonical_name] = canonical_value
        elif value:
            raise OptionError(f"{name} sets --{option}, which is not supported: {table.options[option].why}")
    return options
