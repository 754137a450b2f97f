"""`fofoca cluster enable-ha` and `recover`, and the summary of a cluster's fault tolerance."""

import time
from collections.abc import Sized
from contextlib import suppress
from pathlib import Path
from typing import cast

import click
lazy import trio

from fofoca.documents import ClusterDocument
from fofoca.local_system import require_linux
from fofoca_cli import output
from fofoca_cli.base.high_availability import set_high_availability
from fofoca_cli.names import NODE
from fofoca_cli.support import connect
from node.base.errors import ApiProblem, ClientError, Conflict
lazy from fofoca.transport.agents import Agents
lazy from node.config import agent
lazy from node.config.node_address import with_node_address
lazy from node.ledger.managed_etcd.local_member import LocalMember

HOSTS_MIN = 3
ATTEMPTS = 3
RETRY_INTERVAL_S = 2.0


@click.command("enable-ha", short_help="Make the cluster highly available.")
@click.argument("hosts", nargs=-1, type=NODE, metavar="[HOST]...")
@click.option("--off", is_flag=True, help="Turn replication off, so that each host stores only its own jobs.")
@output.json_option(lambda status: click.echo(short_summary(status)))
@connect.connection_options
def protect(hosts: tuple[str, ...], off: bool) -> ClusterDocument:
    """Make the cluster highly available, so that jobs survive the loss of their home node (the node that accepted
    them).

    Three hosts replicate all job records in an etcd cluster that the agents manage. With ten or more hosts, five do.
    Jobs keep running during the change.

    To choose the etcd members yourself, list three to five HOSTs. `fofoca cluster join` runs this command automatically
    when the third host joins.
    """
    if off and hosts:
        raise click.UsageError("Cannot specify hosts with --off.")
    return set_high_availability(connect.agents(), protected=not off, hosts=hosts)


@click.command("recover", short_help="Recover after etcd has permanently lost quorum.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@click.option(
    "--here",
    "config",
    metavar="CONFIG",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Recover from this host's records, using the agent configuration CONFIG. "
    "Use this if no agent accepts the command.",
)
@output.json_option(lambda status: click.echo(summary(status)))
@connect.connection_options
def recover(yes: bool, config: Path | None) -> ClusterDocument:
    """Recover after a majority of the etcd members has been lost permanently.

    The cluster continues with the job records of one surviving member, and new hosts then replace the lost members. A
    lost member that returns later starts without its data.

    Never run this command while the lost hosts may still be running behind a network partition. Jobs that they accept
    would be lost.
    """
    if config is not None:
        return _recover_here(config, yes)
    agents = connect.agents()
    if not yes:
        click.confirm(_recovery_question(agents), abort=True, err=True)
    return agents.post_cluster_recovery().json()


def _recovery_question(agents: Agents) -> str:
    try:
        lost = agents.get_cluster_recovery().json()["lost"]
    except ApiProblem as problem:
        if problem.type.endswith("starting"):
            return f"{problem}\nAre the unreachable hosts permanently gone?"
        raise
    return f"Are these hosts permanently gone: {', '.join(lost) or '(none)'}?"


def _recover_here(path: Path, yes: bool) -> ClusterDocument:
    require_linux("--config")
    config = with_node_address(agent.load(path))
    local_member = LocalMember(config, config.data_dir)
    members = dict(local_member.place.now.members)
    if config.node_name not in members:
        raise Conflict(
            "Cannot recover from this host: it is not an etcd member. "
            f"The job records are on {', '.join(members) or 'the individual hosts, without replication'}."
        )
    others = ", ".join(name for name in members if name != config.node_name)
    if not yes:
        click.confirm(f"Are these hosts permanently gone: {others}?", abort=True, err=True)
    trio.run(local_member.recover)
    member = {"node": config.node_name, "well": True, "away": False}
    status = {
        "name": config.cluster.name,
        "protected": True,
        "hosts_that_may_be_lost": 0,
        "members": [member],
        "unprotected": [],
        "own_etcd": [],
    }
    return cast("ClusterDocument", status)  # The other fields are unknown while the agent is stopped.


def enable_ha_if_undecided(agents: Agents) -> str:
    """Enable high availability if the cluster has at least three hosts and no operator has chosen a mode.

    Returns a message for the user, or "" if there was nothing to do.
    """
    status = None
    with suppress(ClientError):  # the node may still be starting
        status = agents.get_cluster().json()
    if not status or status["decided"] or len(agents.list_nodes().json()) < HOSTS_MIN:
        return ""
    for attempt in range(ATTEMPTS):
        try:
            return short_summary(set_high_availability(agents, protected=True))
        except ClientError as error:
            last_error = error
        if attempt < ATTEMPTS - 1:  # the node may not have discovered all other nodes yet
            time.sleep(RETRY_INTERVAL_S)
    return (
        f"The cluster is not highly available yet: {str(last_error).rstrip('.')}. Run `fofoca cluster enable-ha` later."
    )


def short_summary(status: ClusterDocument) -> str:
    """Describe in one line whether the cluster is highly available and which hosts store the job records."""
    if not status["protected"]:
        return "Each host stores only its own jobs. Run `fofoca cluster` for details."
    count = status["hosts_that_may_be_lost"]
    member_names = ", ".join(member["node"] for member in status["members"])
    if unprotected := ", ".join(status["unprotected"]):
        warning = f"Jobs submitted through {unprotected} are not replicated and would be lost with their host."
        return f"Job records are stored on {member_names}. {warning}"
    hosts = "host" if count == 1 else "hosts"
    return f"Jobs survive the loss of any {count} {hosts}. Job records are stored on {member_names}."


def summary(status: ClusterDocument) -> str:
    """Describe in a few lines which failures the cluster tolerates and what their effect would be.

    The faults and their remedies are in the list of problems.
    """
    return "\n".join(_ha_summary(status) if status["protected"] else _non_ha_summary(status))


def _summary_prefix(status: ClusterDocument) -> str:
    """Return the start of the summary, with the cluster name and the unreachable hosts."""
    prefix = f"Cluster {status['name']}: "
    if unreachable := status.get("away"):
        prefix += f"{', '.join(unreachable)} {_are(unreachable)} unreachable; "
    return prefix


def _are(names: Sized) -> str:
    return "is" if len(names) == 1 else "are"


def _is_majority_healthy(status: ClusterDocument) -> bool:
    healthy = [member for member in status["members"] if member["well"]]
    return 2 * len(healthy) > len(status["members"])


def _has_leader(status: ClusterDocument) -> bool:
    """Return whether any etcd member reports a leader, which implies a quorum.

    Counting healthy members is not enough. A member whose agent is stopped keeps running, but is not reported.
    """
    return any(member["well"] for member in status["members"])


def describe_fault_tolerance(status: ClusterDocument) -> str:
    """Describe how many more host failures a highly available cluster tolerates."""
    count = status["hosts_that_may_be_lost"]
    if not _has_leader(status):
        return "etcd has no quorum, so the cluster is paused"
    if not _is_majority_healthy(status):
        return "the state of most etcd members is unknown"
    if not count and not status.get("unprotected"):
        return "the failure of one more etcd member would pause the cluster"
    hosts = "host" if count == 1 else "hosts"
    return f"{count or 'no'} more {hosts} can fail without losing a job"


def _ha_summary(status: ClusterDocument) -> list[str]:
    members = status["members"]
    healthy = sum(member["well"] for member in members)
    lines = [
        f"{_summary_prefix(status)}{describe_fault_tolerance(status)}.",
        f"Job records are stored on {', '.join(member['node'] for member in members)}.",
    ]
    if not _has_leader(status):
        return [*lines, "Running tasks continue. The cluster resumes when a majority of these hosts responds."]
    if not _is_majority_healthy(status):
        return [*lines, "If only their agents are stopped, etcd keeps its quorum and jobs continue."]
    if status["hosts_that_may_be_lost"]:
        lines.append(
            "The cluster is highly available. If a host fails, its pending jobs keep their queue positions, and its "
            "tasks restart on nodes with free capacity."
        )
    fatal = healthy - len(members) // 2
    failure = "one more of these hosts fails" if fatal == 1 else f"{fatal} of these hosts fail at once"
    return [*lines, f"If {failure}, no new tasks start until one of them returns."]


def _non_ha_summary(status: ClusterDocument) -> list[str]:
    if status["own_etcd"] and not status["unprotected"]:
        return [
            f"{_summary_prefix(status)}job records are stored in the external etcd from the nodes' configuration.",
            "If a host fails, its pending jobs keep their queue positions, and its tasks restart on other nodes.",
            "Fault tolerance depends on that etcd. To check it, run: fofoca node check",
        ]
    return [
        f"{_summary_prefix(status)}it is not highly available, so each host stores the jobs submitted through it.",
        "While a host is unreachable, the running tasks of its jobs continue and the rest wait. "
        "If its disk is lost, its jobs are lost.",
        "Jobs submitted through other hosts continue. Their tasks on the failed host restart elsewhere.",
        "Three hosts can replicate all jobs. To enable this, run: fofoca cluster enable-ha",
    ]
