"""`fofoca agent`: run the agent on this host."""

from pathlib import Path

import click

from fofoca.local_system import require_linux
from fofoca.warning_kinds import as_advice
from fofoca_cli.local_config import DEFAULT_CONFIG_PATH
from fofoca_cli.run_agent import run_agent
from fofoca_cli.support.risk_prompt import print_warning
lazy from node.api.framework.tls import server_context
lazy from node.config import agent as config


@click.command()
@click.option(
    "--config", "path", metavar="FILE", default=DEFAULT_CONFIG_PATH, show_default=True,
    type=click.Path(dir_okay=False, path_type=Path),
        help="Configuration file. See docs/reference/configuration.md for all fields.",
)  # fmt: skip
@click.option("--check", is_flag=True, help="Validate the configuration and exit.")
@click.option(
    "--first-start", metavar="FILE", type=click.Path(dir_okay=False, path_type=Path), hidden=True,
    help="Marker file that exists until this node's first start, which removes it.",
)  # fmt: skip
def agent(path: Path, check: bool, first_start: Path | None) -> None:
    """Run the agent on this host until it receives SIGTERM. Containers keep running when the agent stops."""
    require_linux("`fofoca agent`")
    if not check:
        run_agent(path, first_start)
        return
    settings = config.load(path)
    if not settings.lacks_key():  # An image must not get a key.
        settings.cluster_keys()
    settings.node_labels()
    if settings.api.tls_cert:
        server_context(settings.api.tls_cert, settings.api.tls_key or "")
    if conflict := settings.files.name_conflict():
        print_warning(as_advice(f"{conflict}, so rename it"))
    print(f"{path} is valid: node {settings.node_name} of cluster {settings.cluster.name}")
