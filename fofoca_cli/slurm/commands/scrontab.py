"""scrontab: install, edit, list and remove cron jobs. Each crontab entry becomes a schedule."""

import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from fofoca.documents import ScheduleDocument
from fofoca.warning_kinds import as_advice, relayed
from fofoca_cli.base.login_environment import login_environment
from fofoca_cli.base.terminal.streams import print_file
from fofoca_cli.base.timezone import local_timezone
from fofoca_cli.slurm.agent_client import AgentClient, current_user, warn
from fofoca_cli.slurm.cluster_name import cluster_name
from fofoca_cli.slurm.commands.own_cluster import require_own_cluster
from fofoca_cli.slurm.commands.submission import print_warnings, with_default_memory, with_default_requeue
from fofoca_cli.slurm.options.clusters import check_cluster_names
from fofoca_cli.slurm.options.command_line import effective_options
from fofoca_cli.slurm.options.crontab import CrontabEntry, entries
from fofoca_cli.slurm.options.option_parser import OptionError, table_of
from fofoca_cli.slurm.options.option_warnings import ignored_options
from fofoca_cli.slurm.options.request import Submission, job_body
from fofoca_cli.slurm.options.sbatch_options import SBATCH
from fofoca_cli.slurm.site_settings import Site
from node.base.errors import ApiProblem, InvalidValue

OPTIONS = table_of(values="user/u", flags="edit/e list/l remove/r verbose/v help usage version/V")
PREFIX = "scrontab-"
"""The name prefix of schedules that are crontab entries. The entry's number follows it."""
EXAMPLE = (
    "# Each entry is a recurring job. It uses the options of the #SCRON lines directly above it:\n#\n# #SCRON "
    "--time=1:00:00 --mem=1G\n# 0 3 * * * $HOME/backup.sh\n"
)


def main(arguments: Sequence[str]) -> int:
    """Install, edit, list or remove the user's crontab. Operators can list and remove other users' crontabs."""
    parsed = OPTIONS.parse(arguments, anywhere=True)
    require_own_cluster(parsed.values)
    agent = AgentClient()
    user = parsed.get("user") or current_user()
    owner = user if "user" in parsed else None
    installed = _installed(agent, user)
    if "list" in parsed:
        if not installed:
            print(f"no crontab for {user}")
            return 1
        print_file("".join(schedule["source"] for schedule in installed))
    elif "remove" in parsed:
        _remove(agent, installed, owner)
    elif owner:
        raise OptionError(
            "error: Another user's crontab can only be listed or removed, because jobs run as the submitting user."
        )
    elif parsed.words:
        text = sys.stdin.read() if parsed.words == ["-"] else _read(parsed.words[0])
        _install(agent, text, installed)
    else:
        return _edit(agent, installed)
    return 0


def _installed(agent: AgentClient, user: str) -> list[ScheduleDocument]:
    """Return the schedules of the user's crontab, in entry order."""
    entries = [schedule for schedule in agent.list_schedules(owner=user) if schedule["name"].startswith(PREFIX)]
    return sorted(entries, key=lambda schedule: int(schedule["name"].removeprefix(PREFIX)))


def _remove(agent: AgentClient, installed: Sequence[ScheduleDocument], owner: str | None = None) -> None:
    for schedule in installed:
        agent.remove_schedule(schedule["name"], owner=owner)


def _read(path: str) -> str:
    try:
        return Path(path).read_text()
    except OSError as error:
        raise OptionError(f"error: {path}: {error.strerror}") from None
    except UnicodeDecodeError:
        raise OptionError(f"error: {path} is not valid UTF-8") from None


def _install(agent: AgentClient, text: str, installed: Sequence[ScheduleDocument]) -> None:
    """Replace the installed entries with those in `text`. If any entry is invalid, nothing changes."""
    bodies = [(entry, _body(agent, entry)) for entry in entries(text)]
    for test in (1, None):  # The first pass only validates the entries.
        for number, (entry, body) in enumerate(bodies, 1):
            try:
                Site(agent.request).put_schedule(f"{PREFIX}{number}", body, test=test)
            except ApiProblem as problem:
                raise OptionError(f"error: line {entry.line}: {problem}") from None
    _remove(agent, [schedule for schedule in installed if int(schedule["name"].removeprefix(PREFIX)) > len(bodies)])
    if any(entry.variables.get("MAILTO") for entry, _ in bodies):
        warning = "MAILTO sends no mail. Each job writes its output to a file, which `#SCRON --output=FILE` selects."
        warn(relayed(f"warning: {warning}"))


def _body(agent: AgentClient, entry: CrontabEntry) -> dict[str, Any]:
    """Build the request for an entry: a batch job in the user's home directory with a login environment."""
    home = os.path.expanduser("~")
    name = os.path.basename(entry.command.split()[0])
    submission = Submission(entry.script(), name, home, login=login_environment)
    site = Site(agent.request)
    try:
        (parsed,) = effective_options(SBATCH, [], {}, [entry.options])
        check_cluster_names(parsed.get("clusters"), "--clusters", cluster_name)
        print_warnings("scrontab", map(as_advice, ignored_options(parsed.values, SBATCH)), parsed.values)
        options = with_default_memory(site, {"export": "NONE", **parsed.values})
        body = job_body(with_default_requeue(site, options), submission)
    except (InvalidValue, OptionError) as error:
        raise OptionError(f"error: line {entry.line}: {str(error).removeprefix('error: ')}") from None
    timezone = entry.variables.get("CRON_TZ") or local_timezone()
    return {**body, "every": entry.every, "timezone": timezone, "source": entry.source}


def _edit(agent: AgentClient, installed: Sequence[ScheduleDocument]) -> int:
    """Open the crontab in the user's editor, repeating until it is valid or the user gives up."""
    editor = os.environ.get("VISUAL") or os.environ.get("EDITOR") or "vi"
    with tempfile.NamedTemporaryFile("w+", prefix="scrontab-") as file:
        file.write("".join(schedule["source"] for schedule in installed) or EXAMPLE)
        file.flush()
        while True:
            if subprocess.run(["sh", "-c", f'{editor} "$1"', "sh", file.name], check=False).returncode:
                raise OptionError("error: editor returned non-zero exit code")
            try:
                _install(agent, _read(file.name), installed)
            except OptionError as error:
                print(f"scrontab: {error}\nDo you want to retry the edit? (y/n) ", end="", file=sys.stderr, flush=True)
                if not sys.stdin.readline().lower().startswith("y"):
                    return 1
            else:
                return 0
