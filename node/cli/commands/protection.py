"""What a cluster loses with a host, and `fofoca cluster protect`, which has its jobs survive that."""

from __future__ import annotations

import time
from collections.abc import Sized
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from node.base.client.high_availability import order
from node.base.errors import ClientError, NotNow
from node.cli import connect, output
from node.cli.names import NODE

if TYPE_CHECKING:
    from node.base.client.api_client import Agents

HOSTS_MIN = 3
ATTEMPTS, ATTEMPTS_APART_S = 3, 2.0


@click.command("protect", short_help="Have jobs survive the loss of their home.")
@click.argument("hosts", nargs=-1, type=NODE, metavar="[HOST]...")
@click.option("--off", is_flag=True, help="Have each host keep its own jobs alone again.")
@output.told(lambda told: click.echo(in_a_line(told)))
@connect.asks_node
def protect(hosts: tuple[str, ...], off: bool) -> Any:
    """Have jobs survive the loss of the host that they were submitted through: three hosts keep all records together,
    five where there are ten, in an etcd that the agents look after. Jobs go on meanwhile. HOSTs are three to five that
    should do it; otherwise they are chosen. `fofoca cluster join` does this on the third host by itself."""
    if off and hosts:
        raise click.UsageError("--off takes no hosts", click.get_current_context())
    return order(connect.agents(), protected=not off, hosts=hosts)


@click.command("recover", short_help="Go on after most hosts that keep the records are lost.")
@click.option("--yes", is_flag=True, help="Don't ask.")
@click.option(
    "--here",
    "config",
    metavar="CONFIG",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Where no agent can start: with this host's records, by its agent's configuration.",
)
@output.told(lambda told: click.echo(summary(told)))
@connect.asks_node
def recover(yes: bool, config: Path | None) -> Any:
    """Go on after most hosts that keep jobs' records were lost for good, with what one of the others has of them; new
    hosts then take the lost ones' places. Never while these may still run somewhere, cut off: what they take would be
    lost. One that comes back later begins anew."""
    if config is not None:
        return _recover_here(config, yes)
    agents = connect.agents()
    if not yes:
        away = [each["node"] for each in agents.get("/v1/cluster").json()["members"] if each["away"]]
        click.confirm(f"Gone for good: {', '.join(away) or 'nobody'}?", abort=True, err=True)
    return agents.post("/v1/cluster/recovery", {}).json()


def _recover_here(path: Path, yes: bool) -> Any:
    import trio

    from node.base.config import agent
    from node.base.config.node_address import with_node_address
    from node.ledger.managed_etcd.local_member import OwnPart

    config = with_node_address(agent.load(path))
    own = OwnPart(config, config.data_dir)
    members = dict(own.place.now.members)
    if config.node_name not in members:
        raise NotNow(f"this host has no records; they are on {', '.join(members) or 'none: each host keeps its own'}")
    others = ", ".join(name for name in members if name != config.node_name)
    if not yes:
        click.confirm(f"Gone for good: {others}?", abort=True, err=True)
    trio.run(own.recover)
    kept = {"node": config.node_name, "well": True, "away": False}
    return {"name": config.cluster.name, "protected": True, "hosts_that_may_be_lost": 0, "members": [kept],
            "unprotected": [], "own_etcd": []}  # fmt: skip


def protect_if_undecided(agents: Agents) -> str:
    """Protect a cluster of three hosts or more about which nobody has decided; return what to say, "" for nothing."""
    told: dict[str, Any] = {}
    with suppress(ClientError):  # the node that is asked may be older
        told = agents.get("/v1/cluster").json()
    if not told or told["decided"] or len(agents.get("/v1/nodes").json()) < HOSTS_MIN:
        return ""
    for attempt in range(ATTEMPTS):
        try:
            return in_a_line(order(agents, protected=True))
        except ClientError as error:
            why = error
        if attempt < ATTEMPTS - 1:  # it may not have heard all of the others yet
            time.sleep(ATTEMPTS_APART_S)
    return f"jobs don't survive the loss of their host yet: {why}; later: fofoca cluster protect"


def in_a_line(told: Any) -> str:
    """Say what is protected, and who keeps the records."""
    if not told["protected"]:
        return "each host keeps its own jobs alone: `fofoca cluster` says what that means"
    count = told["hosts_that_may_be_lost"]
    keepers = ", ".join(member["node"] for member in told["members"])
    if unprotected := ", ".join(told["unprotected"]):
        lost = f"those submitted through {unprotected} are still lost with their host"
        return f"the jobs' records are on {keepers}; {lost}"
    return f"jobs survive the loss of any {count} host{'s' * (count != 1)}: their records are on {keepers}"


def summary(told: Any) -> str:
    """Say in a few lines what may be lost, and what happens then."""
    return "\n".join(_protected(told) if told["protected"] else _unprotected(told))


def _begin(told: Any) -> str:
    """Name the cluster, and the hosts that are away just now."""
    away = told.get("away") or ()  # an older node doesn't say
    return f"Cluster {told['name']}: {', '.join(away)}{f' {_are(away)} away; ' if away else ''}"


def _are(names: Sized) -> str:
    return "is" if len(names) == 1 else "are"


def more_to_lose(told: Any) -> str:
    """Say how many more hosts a protected cluster may lose."""
    count = told["hosts_that_may_be_lost"]
    return f"{count or 'no'} more host{'s' * (count != 1)} may be lost without losing a job"


def _protected(told: Any) -> list[str]:
    members = told["members"]
    keepers = ", ".join(member["node"] for member in members)
    away = ", ".join(member["node"] for member in members if member["away"])
    many = len(members) // 2 + 1
    if sum(member["well"] for member in members) < many:
        return [
            f"Cluster {told['name']}: what runs goes on, but nothing new starts, for most records can't be reached.",
            f"The jobs' records are on {keepers}; away are {away or 'none of them'}.",
            "All goes on by itself when they are back.",
            "If they are gone for good: fofoca cluster recover",
        ]
    lines = [
        f"{_begin(told)}{more_to_lose(told)}.",
        "It is protected: a lost host's waiting jobs keep their places, and what ran there starts where there is room.",
        f"The jobs' records are on {keepers}.",
        f"If {many} of these were lost at once, nothing new would start until `fofoca cluster recover`.",
    ]
    if len(members) < HOSTS_MIN:
        lines[3] = "Others with etcd begin to keep them as well, as soon as there are any."
    if away:
        lines[2] = f"The jobs' records are on {keepers}; {away} is away, and replaced if that lasts."
    if told["unprotected"]:
        lines.append(f"Lost with their host are still jobs submitted through {', '.join(told['unprotected'])}.")
    return lines


def _unprotected(told: Any) -> list[str]:
    if told["own_etcd"] and not told["unprotected"]:
        return [
            f"{_begin(told)}its jobs' records are in an etcd that the nodes' configuration names.",
            "A lost host's waiting jobs keep their places, and what ran there starts again elsewhere.",
            "How many hosts may be lost is up to that etcd: fofoca node check",
        ]
    return [
        f"{_begin(told)}it is not protected, so each host keeps the jobs submitted through it.",
        "While a host is away, what runs of these goes on and the rest waits; if its disk is gone, they are gone.",
        "Jobs submitted through others go on: what ran on the lost host starts again elsewhere.",
        "Three hosts with etcd (on Debian: apt-get install etcd-server) can keep all jobs together.",
        "To have them do it: fofoca cluster protect",
    ]
