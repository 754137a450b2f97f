"""Suggest the Fofoca equivalent when a user types a command or option of another tool."""

from collections.abc import Collection, Iterable, Sequence
lazy from difflib import get_close_matches

lazy from scheduler.model.options import OPTIONS as ROWS

COMMANDS = {
    "list": "fofoca job ls", "get": "fofoca job ls", "describe": "fofoca job show", "delete": "fofoca job cancel",
    "attach": "fofoca logs -f", "start": "fofoca container start",
    "up": "fofoca compose up", "down": "fofoca compose down",
    "apply": "fofoca compose up", "stack": "fofoca compose up", "deploy": "fofoca service deploy",
    "create": "fofoca service deploy", "scale": "fofoca service scale", "restart": "fofoca service restart",
    "rollback": "fofoca service rollback", "cron": "fofoca schedule", "crontab": "fofoca schedule",
    "undrain": "fofoca node uncordon", "rollout": "fofoca service restart", "rollout undo": "fofoca service rollback",
    "rollout status": "fofoca service show", "rollout history": "fofoca service show",
    "get nodes": "fofoca node ls", "get node": "fofoca node ls", "describe node": "fofoca node show",
    "get services": "fofoca service ls", "get svc": "fofoca service ls", "get deployments": "fofoca service ls",
    "get cronjobs": "fofoca schedule ls", "get events": "fofoca events", "get pvc": "fofoca volume ls",
    "describe service": "fofoca service show", "describe deployment": "fofoca service show",
    "delete service": "fofoca service rm", "delete deployment": "fofoca service rm",
    "delete cronjob": "fofoca schedule rm", "results": "fofoca job results",
}  # fmt: skip
"""Fofoca equivalents of likely guesses, and of the docker and kubectl commands that differ too much to be aliases."""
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
    "--privileged": "--cap-add or --device for what the task needs: Fofoca has no privileged containers",
    "--test-only": "`fofoca submit --test-only`", "--dry-run": "`fofoca submit --test-only`",
    "--every": "`fofoca submit --every`", "--file": "`fofoca submit --file`",
    "--wait": "the command without it: `fofoca run` and `fofoca service deploy` wait by default",
    "--each": "--each-line or --each-row", "--from-json": "--each-row with a CSV file",
}  # fmt: skip
"""Hints for commands that create a job. Each value completes the sentence "Use ..."."""
LARGER_LAB = "To add a node to a lab, run `fofoca lab add-node`."
NEW_HOST = f"To add a host, run `fofoca cluster invite`, and then run the printed command on that host. {LARGER_LAB}"
ADVICE = {
    **dict.fromkeys(("node add", "node create", "node join", "cluster add", "cluster add-node"), NEW_HOST),
    **dict.fromkeys(("lab add-node-node", "lab join", "lab scale", "lab resize"), LARGER_LAB),
}
"""Messages that replace the usage errors of commands that users guess."""
SIMILARITY_MIN = 0.7


def closest(word: str, candidates: Iterable[str]) -> str:
    """Return the command or option of which `word` is probably a misspelling or an abbreviation, or else "".

    Dashes do not count, because they would make all short names look similar.
    """
    by_name = {candidate.lstrip("-"): candidate for candidate in candidates}
    name = word.lstrip("-")
    matches = get_close_matches(name, by_name, n=1, cutoff=SIMILARITY_MIN)
    if not matches and len(name) > 2:
        matches = sorted(candidate for candidate in by_name if candidate.startswith(name))
    return by_name[matches[0]] if matches else ""


def for_command(args: Sequence[str]) -> str:
    """Return the Fofoca equivalent of the unknown command at the start of `args`, or "" if there is none."""
    command = COMMANDS.get(" ".join(args[:2])) or COMMANDS.get(args[0])
    return f"`{command}`" if command else ""


def for_option(word: str, available: Collection[str]) -> str:
    """Return the equivalent of an unknown option for a command with the `available` options, or "" if there is none."""
    creates_job = "--export" in available
    if word in JOB_OPTIONS and creates_job:
        return JOB_OPTIONS[word]
    foreign = {f"--{name}": f"--{row.name}" for row in ROWS for name in (row.docker, row.slurm) if name}
    equivalent = (foreign | OPTIONS).get(word, "")
    return equivalent if equivalent in available else ""
