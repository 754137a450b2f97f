"""The grammar of the command line: `fofoca NOUN VERB`, a few shortcuts, and the other spellings that work too.

A command is written as `module:function`, for a module in `commands/`. The summaries are here, so that `fofoca --help`
imports none of those modules.
"""

from typing import NamedTuple


class Entry(NamedTuple):
    """A word that the top-level help shows. `source` is its group or command. A noun needs no group of its own."""

    source: str
    summary: str


SECTIONS: dict[str, dict[str, Entry]] = {
    "Shortcuts": {
        "run": Entry("run:run", "Run a job, show its output"),
        "submit": Entry("submit:submit", "Queue a job, print its ID"),
        "logs": Entry("logs:logs", "Print a workload's output"),
        "exec": Entry("exec:exec", "Run a command in a task"),
        "port-forward": Entry("port_forward:port_forward", "Reach a task's port"),
        "top": Entry("queue:top", "Monitor the cluster"),
        "events": Entry("events:events", "Show or follow events"),
    },
    "Workloads": {
        "job": Entry("", "Batch jobs and arrays"),
        "schedule": Entry("schedule:schedule", "Cron jobs"),
        "service": Entry("service:service", "Replicated services"),
        "compose": Entry("compose:compose", "Compose projects"),
        "container": Entry("container:container", "System containers"),
        "operation": Entry("operation:operation", "Deployments and moves"),
        "ingress": Entry("ingress:ingress", "HTTPS by host name"),
        "site": Entry("site:site", "Sites that scale to zero"),
    },
    "Data": {
        "image": Entry("image:image", "Container images"),
        "registry": Entry("registry:registry", "Allowed image registries"),
        "volume": Entry("volume:volume", "Persistent volumes"),
        "secret": Entry("secret:secret", "Stored secrets"),
        "file": Entry("files:files", "Uploads and artifacts"),
        "app": Entry("app:app", "Applications of sites"),
    },
    "Administration": {
        "node": Entry("check:node", "Hosts and their state"),
        "cluster": Entry("cluster:cluster", "Set-up, HA and backups"),
        "settings": Entry("settings:settings", "Partitions and limits"),
        "user": Entry("users:user", "Users and their usage"),
        "token": Entry("access:token", "API tokens"),
        "key": Entry("access:keys", "Cluster keys"),
        "agent": Entry("agent:agent", "Run this host's agent"),
    },
    "Tools": {
        "console": Entry("console:console", "Log in to the web console"),
        "login": Entry("login:login", "Store a cluster's token"),
        "logout": Entry("login:logout", "Remove a stored login"),
        "whoami": Entry("login:whoami", "Show your user and role"),
        "lab": Entry("lab:lab", "A local test cluster"),
        "sim": Entry("sim:sim", "Simulation and planning"),
        "slurm": Entry("slurm:slurm", "Slurm compatibility"),
        "completion": Entry("shell:completion", "Shell completion"),
        "version": Entry("shell:version", "Print the version"),
    },
}
ENTRIES = {name: entry for section in SECTIONS.values() for name, entry in section.items()}

STANDARD_VERBS = "ls", "show", "create", "rm", "logs"
VERBS: dict[str, dict[str, str]] = {
    "job": {
        "ls": "job_lists:jobs", "show": "jobs:job", "create": "submit:submit", "rm": "jobs:cancel", "logs": "logs:logs",
        "cancel": "jobs:cancel", "wait": "wait:wait", "explain": "jobs:explain", "update": "update:update",
        "hold": "control:hold", "release": "control:release", "pause": "control:freeze", "unpause": "control:thaw",
        "requeue": "control:requeue", "rerun": "files:rerun", "download": "files:download", "exec": "exec:exec",
        "cp": "cp:cp", "queue": "queue:queue", "history": "history:history", "advise": "advise:advise",
        "workflows": "job_lists:workflows", "results": "results:results", "port-forward": "port_forward:port_forward",
    },
    "schedule": {"create": "schedule_creation:create"},
    "service": {
        "create": "service:deploy", "deploy": "service:deploy", "logs": "logs:logs", "exec": "exec:exec",
        "history": "service_versions:history", "diff": "service_versions:diff", "export": "service_versions:export",
        "port-forward": "port_forward:port_forward",
    },
    "compose": {"show": "compose ps", "ps": "compose ps", "create": "compose up", "up": "compose up",
                "rm": "compose down", "down": "compose down"},
    "container": {"show": "inspection:container", "logs": "logs:logs", "exec": "exec:exec", "cp": "cp:cp"},
    "site": {"logs": "logs:logs"},
    "app": {"ls": "app list"},
    "image": {"create": "image import", "import": "image import", "restore": "image_backup:restore"},
    "registry": {"show": "inspection:registry", "create": "registry allow", "allow": "registry allow"},
    "volume": {"show": "inspection:volume"},
    "secret": {"show": "inspection:secret"},
    "file": {"show": "inspection:file"},
    "node": {
        "ls": "nodes:nodes", "show": "nodes:nodes", "rm": "cluster:remove", "cordon": "control:cordon",
        "uncordon": "control:uncordon", "drain": "control:drain", "reserve": "settings:reserve",
        "members": "nodes:members", "sleep": "power:sleep", "wake": "power:wake", "reboot": "power:reboot",
        "power": "power:power", "who": "holders:who",
    },
    "settings": {"ls": "settings show", "show": "settings show", "create": "settings set", "set": "settings set",
                 "rm": "settings remove"},
    "user": {"ls": "queue:usage"},
    "token": {"ls": "token list", "show": "inspection:token", "rm": "token revoke", "revoke": "token revoke"},
    "key": {"ls": "key list", "rm": "key remove"},
    "lab": {"ls": "lab status", "show": "lab status", "create": "lab up", "up": "lab up", "rm": "lab down",
            "down": "lab down", "logs": "lab log"},
}  # fmt: skip
"""The verbs of a noun in addition to those of its group. `NOUN VERB` refers to a command of a group, and replaces that
command's name in the help. If a command has several verbs, the manual describes it under the last."""

VERB_ALIASES = {
    "list": "ls", "ps": "ls", "status": "show", "inspect": "show", "describe": "show", "get": "show", "remove": "rm",
    "delete": "rm", "add": "create", "log": "logs",
}  # fmt: skip
"""These apply to every noun that has no verb of that name."""

_OF_JOBS = "cancel wait explain update hold release requeue rerun download cp queue history advise pause unpause rm"
ALIASES = {
    # Short forms.
    **{verb: f"job {verb}" for verb in _OF_JOBS.split()},
    **{verb: f"node {verb}" for verb in ("cordon", "uncordon", "drain", "reserve", "members")},
    "usage": "user ls",
    # The spellings of Docker, kubectl and Nomad.
    **{f"{noun}s": f"{noun} ls" for noun in ("job", "node", "service", "container", "image", "volume", "secret")},
    "ps": "job ls", "ls": "job ls", "inspect": "job show", "status": "job show", "stop": "job cancel",
    "kill": "job cancel", "build": "image build", "rmi": "image rm", "load": "image import", "save": "image export",
    "stats": "top", "info": "cluster show", "setting": "settings", "project": "compose", "cronjob": "schedule",
    "job submit": "submit", "job run": "run", "job stop": "job cancel", "job kill": "job cancel",
    "service update": "service deploy", "service ps": "service show", "service undo": "service rollback",
    "schedule suspend": "schedule pause", "schedule trigger": "schedule run", "pull": "image pull",
    "image load": "image import", "image save": "image export", "node ps": "node show", "node undrain": "node uncordon",
}  # fmt: skip
"""Spellings that the help does not show."""
