"""Suggest the Fofoca equivalent when a user types a command or option of another tool."""

from __future__ import annotations

COMMANDS = {
    "ps": "fofoca jobs", "ls": "fofoca jobs", "list": "fofoca jobs", "get": "fofoca jobs", "status": "fofoca job",
    "describe": "fofoca job", "inspect": "fofoca job", "stop": "fofoca cancel", "kill": "fofoca cancel",
    "rm": "fofoca cancel", "delete": "fofoca cancel", "pause": "fofoca freeze", "unpause": "fofoca thaw",
    "attach": "fofoca logs -f", "stats": "fofoca top", "info": "fofoca nodes", "login": "fofoca registry login",
    "pull": "fofoca registry allow", "load": "fofoca image import", "images": "fofoca image ls",
    "build": "fofoca image build", "up": "fofoca service deploy --file", "apply": "fofoca service deploy --file",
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
}  # fmt: skip
"""Fofoca equivalents of docker, kubectl and nomad commands."""
OPTIONS = {
    "-v": "--volume", "--mount": "--volume", "-m": "--memory", "-w": "--chdir", "--workdir": "--chdir",
    "--gpus": "--extra gpu:1", "--ulimit": "--rlimit", "-l": "--job-label", "--label": "--job-label",
    "-d": "`fofoca submit` or `fofoca service deploy`", "--detach": "`fofoca submit` or `fofoca service deploy`",
    "--entrypoint": "`-- COMMAND` to set the command", "--user": "an image that sets the user",
    "-u": "an image that sets the user",
    "--schedule": "--every", "--cron": "--every", "--suspend": "`fofoca schedule pause`",
    "--concurrency-policy": "--overlap skip, queue or replace",
    "--rm": "the command without it: a task's files are always removed with the task",
}  # fmt: skip
"""Fofoca equivalents of options of `docker run` and of kubectl's CronJob.

Each value completes the sentence "Use ...".
"""


def find_equivalent(path: str, word: str) -> str:
    """Return the Fofoca equivalent of a command or option typed after the command `path`, or "" if there is none."""
    if word.startswith("-"):
        return OPTIONS.get(word, "")
    command = COMMANDS.get(" ".join([*path.split()[1:], word]))
    return f"`{command}`" if command else ""
