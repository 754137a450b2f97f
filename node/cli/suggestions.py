"""Suggest the Fofoca equivalent when a user types a command or option of another tool."""

from __future__ import annotations

from collections.abc import Collection, Sequence

COMMANDS = {
    "ps": "fofoca jobs", "ls": "fofoca jobs", "list": "fofoca jobs", "get": "fofoca jobs", "status": "fofoca job",
    "describe": "fofoca job", "inspect": "fofoca job", "stop": "fofoca cancel", "kill": "fofoca cancel",
    "rm": "fofoca cancel", "delete": "fofoca cancel", "pause": "fofoca freeze", "unpause": "fofoca thaw",
    "attach": "fofoca logs -f", "stats": "fofoca top", "info": "fofoca nodes", "login": "fofoca registry login",
    "pull": "fofoca registry allow", "load": "fofoca image import", "images": "fofoca image ls",
    "build": "fofoca image build", "down": "fofoca compose down", "up": "fofoca service deploy --file",
    "apply": "fofoca service deploy --file",
    "stack": "fofoca service deploy --file", "deploy": "fofoca service deploy", "create": "fofoca service deploy",
    "scale": "fofoca service scale", "restart": "fofoca service restart", "rollout": "fofoca service restart",
    "rollback": "fofoca service rollback",
    "service create": "fofoca service deploy", "service update": "fofoca service deploy",
    "service ps": "fofoca service show", "service inspect": "fofoca service show",
    "service status": "fofoca service show", "service stop": "fofoca service scale NAME 0",
    "service logs": "fofoca logs", "service exec": "fofoca exec",
    "cronjob": "fofoca schedule", "cron": "fofoca schedule", "crontab": "fofoca schedule",
    "schedule create": "fofoca submit --every", "schedule add": "fofoca submit --every",
    "schedule list": "fofoca schedule ls", "schedule delete": "fofoca schedule rm",
    "schedule suspend": "fofoca schedule pause", "schedule trigger": "fofoca schedule run",
    "node ps": "fofoca nodes",
    "node ls": "fofoca nodes", "node list": "fofoca nodes", "node status": "fofoca nodes", "node drain": "fofoca drain",
    "image load": "fofoca image import", "image pull": "fofoca registry allow",
    "undrain": "fofoca uncordon", "node undrain": "fofoca uncordon", "node uncordon": "fofoca uncordon",
    "node cordon": "fofoca cordon",
    "rollout undo": "fofoca service rollback", "rollout status": "fofoca service show",
    "rollout history": "fofoca service show", "service undo": "fofoca service rollback",
    "get nodes": "fofoca nodes", "get node": "fofoca nodes", "describe node": "fofoca nodes",
    "get services": "fofoca service ls", "get svc": "fofoca service ls", "get deployments": "fofoca service ls",
    "get cronjobs": "fofoca schedule ls", "get events": "fofoca events", "get pvc": "fofoca volume ls",
    "describe service": "fofoca service show", "describe deployment": "fofoca service show",
    "delete service": "fofoca service rm", "delete deployment": "fofoca service rm",
    "delete cronjob": "fofoca schedule rm",
}  # fmt: skip
"""Fofoca equivalents of docker, kubectl and nomad commands."""
OPTIONS = {
    "--mount": "--volume", "-l": "--job-label", "--label": "--job-label", "--schedule": "--every", "--cron": "--every",
    "--concurrency-policy": "--overlap", "--user": "--owner", "-u": "--owner",
}  # fmt: skip
"""Fofoca equivalents of options of docker and kubectl. A hint applies only to commands that have the equivalent."""
JOB_OPTIONS = {
    "-d": "`fofoca submit` or `fofoca service deploy`", "--detach": "`fofoca submit` or `fofoca service deploy`",
    "--entrypoint": "`-- COMMAND` to set the command",
    "-u": "--user", "--suspend": "`fofoca schedule pause`",
    "--rm": "the command without it: a task's files are always removed with the task",
    "--cpus": "--cpu to reserve cores, or --limit-cpu to limit them",
}  # fmt: skip
"""Hints for commands that create a job. Each value completes the sentence "Use ..."."""


def for_command(args: Sequence[str]) -> str:
    """Return the Fofoca equivalent of the unknown command at the start of `args`, or "" if there is none."""
    command = COMMANDS.get(" ".join(args[:2])) or COMMANDS.get(args[0])
    return f"`{command}`" if command else ""


def for_option(word: str, available: Collection[str]) -> str:
    """Return the equivalent of an unknown option for a command with the `available` options, or "" if there is none."""
    from scheduler.model.options import OPTIONS as ROWS  # most commands do not need the table

    if word in JOB_OPTIONS and "--export" in available:
        return JOB_OPTIONS[word]
    foreign = {f"--{name}": f"--{row.name}" for row in ROWS for name in (row.docker, row.slurm) if name}
    equivalent = (foreign | OPTIONS).get(word, "")
    return equivalent if equivalent in available else ""
