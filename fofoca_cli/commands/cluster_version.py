"""`fofoca cluster version`: show the cluster version, and hold or release it."""

import click

from fofoca.documents import VersionStatusDocument
from fofoca_cli import output
from fofoca_cli.support import connect
from scheduler.model.formatting import abbreviate_list

NAMES_MAX = 10
_BLOCKER_ADVICE = {
    "not_upgraded": "Not upgraded yet: {}.",
    "unreachable": "Unreachable: {}. Start these hosts, or run `fofoca node rm` if they are permanently gone.",
}


@click.command("version", short_help="Show, hold or release the cluster version.")
@click.option("--hold", is_flag=True, help="Stop the version from rising, so that you can still roll back.")
@click.option("--release", is_flag=True, help="Let the version rise once every host is upgraded.")
@output.json_option(lambda version: click.echo("\n".join(describe(version))))
@connect.connection_options
def cluster_version(hold: bool, release: bool) -> VersionStatusDocument:
    """Show the cluster version and what keeps it from rising.

    The version rises automatically when every host runs the new release. From then on, the new features are available,
    and you can no longer roll back. A hold lasts until you release it.
    """
    if hold and release:
        raise click.UsageError("Cannot specify both --hold and --release.")
    agents = connect.agents()
    if hold or release:
        return agents.post_cluster_version({"held": hold}).json()
    return agents.get_cluster_version().json()


def describe(version: VersionStatusDocument | None) -> list[str]:
    """Describe the version and what keeps it from rising. `version` is None if the agent is not upgraded yet."""
    if version is None:
        return []
    lines = [_summary(version)]
    for reason, advice in _BLOCKER_ADVICE.items():
        if names := [name for name, blocker in version["blockers"].items() if blocker == reason]:
            lines.append(advice.format(abbreviate_list(names, NAMES_MAX)))
    if version["held"]:
        lines.append("An administrator holds the version. To let it rise, run: fofoca cluster version --release")
    if version["excluded"]:
        hosts = abbreviate_list(version["excluded"], NAMES_MAX)
        lines.append(f"Excluded because of an unsupported release: {hosts}. Install the other hosts' release there.")
    return lines


def _summary(version: VersionStatusDocument) -> str:
    active = version["active"]
    supported = version["supported"]
    if active >= supported:
        return f"The cluster version is {active}."
    if not (version["held"] or version["blockers"]):
        return f"The cluster version is {active} and is about to rise to {supported}."
    return f"The cluster version is {active} and has not risen to {supported} yet, so you can still roll back."
