"""`fofoca volume backup` and `fofoca volume restore`."""

import os
import shlex
import time

import click

from fofoca.documents import (
    BackupCredentialsDocument,
    BackupDocument,
    BackupPolicyBody,
    BackupPolicyDocument,
    BackupStorageBody,
    VolumeRestoreBody,
)
from fofoca.quantities import parse_duration
from fofoca.routes import API
from fofoca.timestamps import parse_since
from fofoca.warning_kinds import as_cost
from fofoca_cli import output
from fofoca_cli.field_errors import errors_named
from fofoca_cli.names import NODE
from fofoca_cli.operating import evaluate, operate
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import CommandError
from fofoca_cli.support.risk_prompt import print_warning
from node.base.notation.client_parsers import adapted
from node.operations.volumes import run_transfer
from scheduler.model.formatting import format_duration

OWNER = click.option("--owner", metavar="NAME", help="Owner of the volume (operators only).")
_OPTIONS = {"every_s": "--every", "keep": "--keep", "before": "--before", "auto_restore_s": "--auto-restore"}
_print_backups = output.Table[BackupDocument](
    BACKUP=lambda backup: backup["id"],
    TIME=lambda backup: time.strftime("%Y-%m-%dT%H:%M:%S", time.localtime(int(backup["unix_s"]) + 1)),
    AGE=lambda backup: output.age(backup["unix_s"]),
    PAUSE=lambda backup: f"{backup['pause_s']:.2f}s",
    NOTE=lambda backup: "damaged repository" if backup.get("is_damaged") else "",
)  # The time is rounded up, so that `--at` with the printed time selects this backup.
_print_policies = output.Table[BackupPolicyDocument](
    VOLUME=lambda policy: policy["name"],
    OWNER=lambda policy: policy["owner"],
    STATE=lambda policy: policy["state"],
    EVERY=lambda policy: _interval(policy),
    KEEP=lambda policy: policy["keep"],
    LATEST=lambda policy: policy["latest"] and output.age(policy["latest"]["unix_s"]),
    PAUSE=lambda policy: policy["latest"] and f"{policy['latest']['pause_s']:.2f}s",
    VERIFIED=lambda policy: _verified(policy.get("verified_unix_s")),
    REPOSITORY=lambda policy: ",".join(policy.get("nodes", ())) or policy["repository"],
    NOTE=lambda policy: policy["note"],
)


def _interval(policy: BackupPolicyDocument) -> str:
    if policy.get("is_automatic"):
        return "automatic"
    return format_duration(policy["every_s"]) if policy["every_s"] else "on request"


def _verified(unix_s: float | None) -> str:
    return output.age(unix_s) if unix_s else "never"


def _seconds(text: str | None, option: str) -> float | None:
    if text is None:
        return None
    if text in ("0", "never"):
        return 0.0
    return adapted(parse_duration)(text, option)


@click.group()
def backup() -> None:
    """Back up volumes to another node or to S3.

    With two or more hosts, every volume is backed up daily, unless it has its own schedule. The volume of the system
    container NAME is container.NAME.
    """


@backup.command("set", short_help="Schedule the backups of a volume.")
@click.argument("name")
@click.option("--every", metavar="TIME", help="Interval, or `never` to opt out of regular backups. At first, 1h.")
@click.option("--keep", metavar="RULE", help="Retention in hours, days, weeks and months. At first, 24h,7d,4w.")
@click.option("--before", metavar="COMMAND", help="Run this shell command in a task of the volume before each backup.")
@click.option("--auto-restore", metavar="TIME", help="Restore elsewhere once the host has failed for TIME, or `never`.")
@OWNER
@connect.connection_options
@output.json_option(lambda policy: _print_policies([policy]))
def set_(
    name: str, every: str | None, keep: str | None, before: str | None, auto_restore: str | None, owner: str | None
) -> BackupPolicyDocument:
    """Give a volume its own schedule, or change the given options. The first backup starts at once."""
    body: BackupPolicyBody = {
        "keep": keep,
        "before": before,
        "every_s": _seconds(every, "--every"),
        "auto_restore_s": _seconds(auto_restore, "--auto-restore"),
    }
    with errors_named(_OPTIONS):
        policy = connect.agents().update_volume_backups(name, body, owner=owner).json()
    if keep and "h" not in keep:
        advice = f"To retain the recent backups too, use --keep 24h,{keep}."
        print_warning(as_cost(f"Each backup now deletes the earlier ones of the same day. {advice}"))
    return policy


@backup.command("ls", short_help="List backup schedules, or a volume's backups.")
@click.argument("name", required=False)
@OWNER
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
@connect.connection_options
def list_(name: str | None, owner: str | None, as_json: bool) -> None:
    """List the backups of the volume NAME. Without NAME, list the state of each volume that has backups."""
    agents = connect.agents()
    if name:
        backups = agents.list_volume_backups(name, owner=owner).json()
        if as_json:
            output.print_json(backups)
        else:
            _print_backups(backups)
    else:
        policies = agents.list_backup_policies(owner=owner).json()
        if as_json:
            output.print_json(policies)
        else:
            _print_policies(policies)


@backup.command("create", short_help="Back up a volume now.")
@click.argument("name")
@OWNER
@connect.connection_options
@output.json_option(lambda created: _print_backups([created]))
def create(name: str, owner: str | None) -> BackupDocument:
    """Back up a volume now, and wait for the result."""
    evaluate(run_transfer(name, owner, {"kind": "backup"}, {}))
    return connect.agents().list_volume_backups(name, owner=owner).json()[-1]


@backup.command("verify", short_help="Check the backups of a volume now.")
@click.argument("name")
@OWNER
@connect.connection_options
def verify(name: str, owner: str | None) -> None:
    """Read all data in a volume's repository, and repair damage from its second copy. This also runs regularly."""
    evaluate(run_transfer(name, owner, {"kind": "verify"}, {}))
    print(f"The current repository of {name} is intact.")


def _print_credentials(document: BackupCredentialsDocument) -> None:
    for repository in document["repositories"]:
        if repository["nodes"]:
            nodes = f" in the data directory of {', '.join(repository['nodes'])}"
        else:
            nodes = ""
        print(f"# {repository['location']}{nodes}{' (damaged)' if repository['is_damaged'] else ''}")
    env = {"RESTIC_REPOSITORY": document["repositories"][0]["location"], **document["env"]}
    for variable, value in env.items():
        print(f"export {variable}={shlex.quote(value)}")


@backup.command("credentials", short_help="Print the secrets for a restore with restic.")
@click.argument("name")
@OWNER
@connect.connection_options
@output.json_option(_print_credentials)
def credentials(name: str, owner: str | None) -> BackupCredentialsDocument:
    """Print the location and password of a volume's repository as shell commands (administrators only)."""
    return connect.agents().get_volume_backups_credentials(name, owner=owner).json()


@backup.command("rm", short_help="Delete all backups of a volume.")
@click.argument("name")
@click.option("--force", is_flag=True, help="Confirm that all backups of the volume are deleted.")
@OWNER
@connect.connection_options
def remove(name: str, force: bool, owner: str | None) -> None:
    """Delete the schedule and all backups of a volume. The volume remains, and its automatic backups start again."""
    if not force:
        raise CommandError(
            f"This would delete all backups of {name}. Add --force to confirm. To only stop the schedule, run "
            f"`fofoca volume backup set {name} --every never`."
        )
    policy = connect.agents().remove_volume_backups(name, owner=owner).json()
    if "://" in policy["repository"]:
        print(f"The backups are now unreadable. Delete the files at {policy['repository']}/{policy['repository_id']}.")


@backup.command("storage", short_help="Choose S3 or other nodes for new backups.")
@click.argument("url", metavar="URL|nodes")
@click.option("--region", metavar="NAME", help="Region of the bucket, if the server does not report it.")
@connect.connection_options
def storage(url: str, region: str | None) -> None:
    """Store new backup repositories in the S3 bucket https://HOST/BUCKET, or on other nodes (operators only).

    The bucket's keys are read from AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN. Existing
    repositories do not move.
    """
    key_id = os.environ.get("AWS_ACCESS_KEY_ID", "")
    secret_key = os.environ.get("AWS_SECRET_ACCESS_KEY", "")
    if url != "nodes" and not (key_id and secret_key):
        raise CommandError("The bucket's keys are missing. Set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.")
    body: BackupStorageBody = {}
    if url != "nodes":
        body = {"s3_url": url, "access_key_id": key_id, "secret_access_key": secret_key}
        if region:
            body["region"] = region
        if token := os.environ.get("AWS_SESSION_TOKEN"):
            body["session_token"] = token
    elif region:
        raise click.UsageError("Only an S3 bucket has a region. Omit --region.")
    connect.agents().put_backup_storage(body)


@click.command("restore", short_help="Restore volumes from their backups.")
@click.argument("names", nargs=-1, metavar="[NAME]...")
@click.option("--lost-host", metavar="NODE", default="", help="Restore all unavailable volumes of this host.")
@click.option("--at", metavar="TIME", help="Use the last backup up to this time or age, such as 2h.")
@click.option("--backup", "backup_id", metavar="ID", help="Use this backup from `fofoca volume backup ls NAME`.")
@click.option("--as", "new_name", metavar="NAME", help="Restore into a new volume, and stop no service.")
@click.option("--partial", is_flag=True, help="If the backup is damaged, restore its intact files.")
@click.option("--node", type=NODE, metavar="NODE", default="", help="Restore onto this node.")
@OWNER
@connect.connection_options
def restore(
    names: tuple[str, ...],
    lost_host: str,
    at: str | None,
    backup_id: str | None,
    new_name: str | None,
    partial: bool,
    node: str,
    owner: str | None,
) -> None:
    """Restore volumes from their backups, and restart the services that mount them.

    No files are deleted. The earlier files of a volume become the volume NAME-on-NODE.
    """
    if bool(names) == bool(lost_host):
        raise click.UsageError("Specify either the names of volumes or --lost-host.")
    at_unix_s = None if at is None else adapted(parse_since)(at, time.time(), "--at")
    body: VolumeRestoreBody = {"volumes": names, "lost_host": lost_host, "at_unix_s": at_unix_s, "node": node}
    if "" in (backup_id, new_name):  # An unset shell variable must not turn a drill into a restore of production.
        raise click.UsageError("The value of --backup or --as is empty.")
    if backup_id:
        body["backup"] = backup_id
    if new_name:
        body["to"] = new_name
    if partial:
        body["partial"] = True
    with errors_named({"backup": "--backup", "to": "--as"}):
        operate(API.post_volume_restores(body, owner=owner))
