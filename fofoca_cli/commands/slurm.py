"""`fofoca slurm`: install Slurm-compatible commands, and import a Slurm site's configuration."""

import json
import os
import sys
from pathlib import Path
lazy import tempfile

import click

from fofoca.local_system import require_linux
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import CommandError
from fofoca_cli.support.repeated_commands import MODE_VARIABLE
from node.base.plain_text import printable
from node.host.slurm_commands import SLURM_COMMANDS
lazy from fofoca_cli.commands.settings import format_fields
lazy from fofoca_cli.slurm import settings_writer
lazy from fofoca_cli.slurm.associations import AccountTree
lazy from fofoca_cli.slurm.site_settings import Site
lazy from fofoca_cli.slurm_import import (
    format_differences,
    import_risks,
    import_warnings,
    site_settings,
)
lazy from fofoca_cli.support.risk_prompt import TERMINAL
lazy from fofoca_cli.workflow_file import script_step_body
lazy from node.containers.runtime import command_launcher
lazy from node.host import public_programs
lazy from scheduler.migrations.settings import without_dropped_behaviours

PROGRAM = "fofoca-slurm"
MODULES = ".fofoca-slurm"


@click.group()
def slurm() -> None:
    """Provide sbatch, squeue, srun and other commands for scripts and tools that were written for Slurm."""


@slurm.command("read-scripts", hidden=True)
def read_scripts() -> None:
    """Convert the batch scripts of a workflow into jobs, for the Python client (see fofoca/step_scripts.py)."""
    try:
        request = json.load(sys.stdin.buffer)
    except ValueError:
        raise CommandError("This command is only for the Python client. Use `fofoca submit --file`.") from None
    site = Site(lambda _method, path, _body: request["responses"][path])
    warnings: list[str] = []
    jobs = {
        name: script_step_body(f"jobs.{name}", step["words"], step["job"], site, warn=warnings.append)
        for name, step in request["steps"].items()
    }
    print(json.dumps({"jobs": jobs, "warnings": warnings}))


@slurm.command()
@click.argument("directory", metavar="DIR", type=click.Path(file_okay=False, path_type=Path))
def install(directory: Path) -> None:
    """Install Slurm-compatible commands in DIR.

    The commands are links to one small program. Add DIR to your PATH. Existing commands that Fofoca did not install are
    reported and left unchanged.
    """
    require_linux("`fofoca slurm install`", or_macos=True)
    try:
        directory.mkdir(parents=True, exist_ok=True)
        launchers = {PROGRAM: _install_launcher(directory.absolute())}
        public_programs.write(directory, directory.resolve() / MODULES, {PROGRAM: public_programs.SLURM}, launchers)
        foreign = [name for name in SLURM_COMMANDS if not _link(directory / name)]
    except OSError as error:
        raise CommandError(f"{error.filename or directory}: {error.strerror}") from None
    print(f"Installed in {directory}: {', '.join(name for name in SLURM_COMMANDS if name not in foreign)}")
    if foreign:
        raise CommandError(
            f"Cannot install {', '.join(foreign)} in {directory}: other files with these names exist. "
            "Remove them first, or use another directory."
        )


def _install_launcher(directory: Path) -> Path | None:
    if os.environ.get(MODE_VARIABLE) == "off":
        return None
    if command_launcher.PACKAGED.exists():
        return command_launcher.PACKAGED
    with tempfile.TemporaryDirectory(dir=directory) as cache:  # /tmp may forbid programs.
        return command_launcher.install(directory / f".{command_launcher.FILE_NAME}", Path(cache))


@slurm.command("import", short_help="Apply a Slurm site's partitions, accounts and limits.")
@click.argument("conf", metavar="SLURM.CONF")
@click.option("--sacctmgr-dump", "dump", metavar="FILE", help="Output of `sacctmgr dump`, for accounts and limits.")
@click.option("--qos", metavar="FILE", help="Output of `sacctmgr --parsable2 show qos`, which older dumps lack.")
@click.option("--plan", is_flag=True, help="Print the changes without making them.")
@connect.connection_options
def import_site(conf: str, dump: str | None, qos: str | None, plan: bool) -> None:
    """Apply the partitions, defaults, accounts, QOS and limits of a Slurm site to this cluster.

    Each directive that cannot be honoured is listed. A partition with an access rule that Fofoca lacks is closed.
    If a difference can kill or repeat jobs, the command asks on a terminal, and otherwise requires
    `--accept-risk slurm-differences`. Nothing is removed, and the command can be repeated.
    """
    agents = connect.agents()
    tree = AccountTree(map(without_dropped_behaviours, agents.list_settings().json()))
    settings, skipped = site_settings(conf, dump, qos, tree, agents.list_nodes().json())
    changes = list(settings_writer.changes(settings, tree.settings))
    settings_writer.require_merged_limits(agents, dict(changes))
    for line in (*format_differences(skipped), *import_warnings(settings)):
        print(printable(line), file=sys.stderr)
    if not plan:
        TERMINAL.check_risks(*import_risks(skipped))
        settings_writer.replace_all(agents, changes)
    for key, fields in changes:
        is_reopened = fields.get("open") is True and tree.fields(*key).get("open") is False
        reopened = " (it was closed)" if is_reopened else ""
        verb = "change" if tree.has(*key) else "create"
        print(printable(f"{verb} {'/'.join(key)} {format_fields(fields)}{reopened}"))
    print(f"{len(changes)} of {len(settings)} settings {'would be' if plan else 'were'} changed.")


def _link(link: Path) -> bool:
    """Create a link to `PROGRAM`. Return False if a different file with that name exists."""
    if link.is_symlink() and os.readlink(link) == PROGRAM:
        return True
    if link.is_symlink() or link.exists():
        return False
    link.symlink_to(PROGRAM)
    return True
