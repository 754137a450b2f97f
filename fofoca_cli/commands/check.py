"""`fofoca node check` and `shutdown`: check this host's prerequisites, and stop its containers."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path
lazy from ipaddress import ip_address

import click
lazy import trio

from fofoca.local_system import require_linux
from fofoca.warning_kinds import as_advice, as_cost
from fofoca_cli import output
from fofoca_cli.commands.backup import backup, repair, restore
from fofoca_cli.local_config import config_option, find_local_config, load_local_config
from fofoca_cli.support.exit_codes import TASK_FAILED, CommandError
from fofoca_cli.support.risk_prompt import TERMINAL, print_warning
from node.base.errors import InvalidConfig
from node.base.plain_text import printable
from scheduler.model.formatting import abbreviate_list
lazy from node.agent import departure, removal
lazy from node.agent.data_directory import DataDirectory
lazy from node.agent.host_trials import run_trials
lazy from node.agent.new_defaults import check_new_defaults
lazy from node.config.agent import AgentConfig
lazy from node.config.ledger import LedgerSection
lazy from node.config.node_address import with_node_address
lazy from node.containers.runtime import shutdown as runtime
lazy from node.containers.runtime.smoke_test import try_container
lazy from node.host.devices.device_check import check_devices
lazy from node.host.devices.device_instances import offers_gpus
lazy from node.host.devices.nvidia_driver import read_driver
lazy from node.host.preflight import checks, sysctls
lazy from node.host.preflight.checks import Finding, Severity
lazy from node.host.preflight.firewall import check_firewall
lazy from node.host.preflight.host_view import HostView
lazy from node.ledger import factory
lazy from node.ledger.etcd import check as etcd_check
lazy from node.ledger.factory import in_use
lazy from node.ledger.managed_etcd.local_member import LocalMember
lazy from node.ledger.managed_etcd.retirement import hand_over
lazy from node.network.bridges import NetworkError
lazy from node.network.host_networks import host_routes
lazy from node.volumes.directories import volume_paths
lazy from scheduler.model.risk import Risk, RiskCode


@click.group()
def node() -> None:
    """Manage nodes. `check`, `backup`, `restore`, `repair` and `shutdown` apply to this host."""


for command in (backup, restore, repair):
    node.add_command(command)


@node.command("check", short_help="Check that this host can run containers.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
@click.option("--all", "everything", is_flag=True, help="Also print the checks that passed.")
@config_option
def check(as_json: bool, everything: bool, config: Path | None) -> None:
    """Check that this host can run containers. Print each problem, its effect, and the command that fixes it.

    The check covers the data directory, user IDs and etcd in the agent's configuration. It starts one test container,
    tries the network rules, a volume mount and the etcd program, and leaves nothing behind. During an upgrade, it also
    lists the new defaults that affect this host.

    An error prevents containers from running. A warning will cause problems eventually. A note is informational. The
    exit code is 1 if there is an error.
    """
    require_linux("`fofoca node check`")
    settings = load_local_config(config) if config or find_local_config() else None
    host = HostView() if settings is None else build_host_view(settings)
    findings = [*check_containers(host), *check_firewall(host), *sysctls.check_sysctls(host)]
    findings += run_trials(host, settings or AgentConfig())
    if settings:
        findings += check_new_defaults(settings)
        findings += _check_etcd_members(settings.ledger)
    resources = (settings or AgentConfig()).resources
    find = resources.cpu_milli is None
    driver = read_driver() if offers_gpus(resources.extra, find=find) else None
    findings += check_devices(resources.extra, find=find, driver=driver)
    if as_json:
        output.print_json([asdict(finding) for finding in findings])
    else:
        _print(findings, everything)
    if checks.worst_severity(findings) is checks.Severity.ERROR:
        raise click.exceptions.Exit(TASK_FAILED)


@node.command("shutdown", short_help="Stop this host's containers before a shutdown.")
@config_option
@click.option(
    "--for-good", is_flag=True, help="Also remove everything that the node created outside its data directory."
)
@click.option("--force", is_flag=True, help="With --for-good, do not hand over this host's etcd membership.")
@click.option("--leave-volumes", is_flag=True, help="With --for-good, continue although this host stores user volumes.")
def shutdown(config: Path | None, for_good: bool, force: bool, leave_volumes: bool) -> None:
    """Stop all containers on this host before it shuts down. Stop the agent first.

    Each container gets its own grace period. Unfinished tasks count as lost and run again according to their job's
    policy. The systemd unit fofoca-containers.service runs this command. To empty a node that stays up, use
    `fofoca node drain`.

    In a highly available cluster, --for-good first hands over this host's etcd membership. It refuses if the other
    nodes would lose their quorum or their job records.

    If this host stores user volumes or system containers, which exist nowhere else, --for-good asks for confirmation
    on a terminal, and otherwise requires --leave-volumes.
    """
    require_linux("`fofoca node shutdown`")
    if (force or leave_volumes) and not for_good:
        option = "--force" if force else "--leave-volumes"
        raise click.UsageError(f"{option} requires --for-good.")
    settings = load_local_config(config)
    if for_good and in_use(settings.data_dir):
        raise CommandError(
            "Cannot remove this node from the host (--for-good) while its agent is running. "
            "Stop and disable the agent first."
        )
    if for_good:
        _check_volumes(settings.data_dir, leave=leave_volumes)
    containers = runtime.running_containers(DataDirectory(settings.data_dir).containers)
    if hidden := runtime.invisible_containers(containers):
        raise CommandError(
            f"Cannot access these containers from here: {', '.join(hidden)}. "
            "Run this command as root where the agent runs."
        )
    if for_good:
        trio.run(hand_over, settings, click.echo, force)
    click.echo(f"Stopping {len(containers)} container{'' if len(containers) == 1 else 's'}")
    trio.run(runtime.stop_all, containers)
    if for_good:
        had_etcd = LocalMember(settings, settings.data_dir).place.etcd is not None
        removal.remove_from_host(settings)
        if not trio.run(departure.announce_departure, settings):
            click.echo(
                "No other node confirmed the removal. They will wait ten minutes for this node's jobs and tasks, "
                f"unless you run `fofoca node rm {settings.node_name}`."
            )
        elif had_etcd:
            click.echo("If this node has unfinished jobs, a failover node manages them until they have finished.")


def _check_volumes(data_dir: Path, *, leave: bool) -> None:
    """Ask or refuse if this host stores user volumes. With `leave`, only print a warning."""
    data = DataDirectory(data_dir)
    directory = data.user_volumes
    if count := len(list(data.backups.glob("*/config"))):
        advice = "To move them, start the agent and run `fofoca node drain NODE --move-volumes`."
        print_warning(as_advice(f"{data.backups} has backups of {count} of the volumes. {advice}"))
    volume_names = sorted(str(path.relative_to(directory)) for path in volume_paths(directory))
    if not volume_names:
        return
    names = printable(abbreviate_list(volume_names, 5))
    if leave:
        print_warning(as_cost(f"The only copy of these volumes stays in {directory}: {names}."))
        return
    danger = f"This host holds the only copy of these volumes: {names}. No task can use their files in {directory}."
    remedy = "Start the agent, and move them with `fofoca node drain NODE --move-volumes`."
    risk = Risk(RiskCode.ABANDONED_VOLUMES, danger, remedy, "--leave-volumes")
    TERMINAL.check_risks(risk)


def check_containers(host: HostView) -> list[Finding]:
    """Check the prerequisites for containers, and start a test container if there are no errors."""
    findings = list(checks.check_host(host))
    if checks.worst_severity(findings) is checks.Severity.ERROR:
        return findings
    return [*findings, try_container(host)]


def build_host_view(settings: AgentConfig) -> HostView:
    """Return a `HostView` of this host that uses the agent's configuration."""
    runtime = settings.runtime
    ledger = settings.ledger
    with suppress(InvalidConfig):  # Without an address, the node has no peers that a firewall could block.
        settings = with_node_address(settings)
    network, link = _find_node_network(settings.node.address or settings.gossip.host)
    ports = [("tcp", range(settings.api.port, settings.api.port + 1))]
    if ledger.kind != "etcd":
        ports.append(("tcp", range(ledger.member_port, ledger.member_port + 2)))
    if ledger.failover:
        ports += [("tcp", ledger.failover_port_range), ("udp", ledger.failover_port_range)]
    return HostView(
        data_directory=str(settings.data_dir),
        first_user_id=runtime.first_user_id,
        selinux_context=settings.security.selinux_context,
        selinux_host_accounts=settings.security.selinux_host_accounts,
        bridge=runtime.bridge,
        nodes_network=network,
        nodes_link=link,
        nodes_port=settings.gossip.port,
        other_ports=tuple(ports),
    )


def _find_node_network(address: str) -> tuple[str, str]:
    """Return the directly connected network that contains `address`, and its interface.

    Both are "" if there is none.
    """
    try:
        local_address = ip_address(address)
        routes = host_routes()
    except ValueError, NetworkError:
        return "", ""
    for route in routes:
        if route.connected and local_address in route.network and not local_address.is_loopback:
            return str(route.network), route.device
    return "", ""


def _check_etcd_members(settings: LedgerSection) -> Sequence[Finding]:
    """Check each etcd member that the configuration lists."""
    if settings.kind != "etcd":
        return []

    async def check_members() -> list[Finding]:
        findings: list[Finding] = []
        for url in settings.etcd_urls:
            etcd = factory.make_etcd_client(replace(settings, etcd_urls=(url,)))
            try:
                findings += [finding async for finding in etcd_check.check_etcd(etcd, url, settings.etcd_prefix)]
            finally:
                await etcd.close()
        return findings

    return trio.run(check_members)


def warn_about_firewall(settings: AgentConfig) -> None:
    """Print a warning for each firewall problem that affects containers or other nodes."""
    for finding in check_firewall(build_host_view(settings)):
        if finding.severity is not Severity.OK:
            click.echo(f"{finding.name}: {finding.found}; {finding.meaning}\n   {finding.fix}", err=True)


def _print(findings: Sequence[Finding], everything: bool) -> None:
    order = (Severity.ERROR, Severity.WARNING, Severity.NOTE, Severity.OK)
    shown = order if everything else order[:-1]
    for severity in shown:
        for finding in findings:
            if finding.severity is severity:
                meaning = f"; {finding.meaning}" if finding.meaning else ""
                click.echo(f"{severity.value:8} {finding.name}: {finding.found}{meaning}")
                if finding.fix:
                    click.echo(f"{'':8}   {finding.fix}")
    counts = {severity: sum(finding.severity is severity for finding in findings) for severity in order}
    click.echo(", ".join(f"{count} {severity.value}" for severity, count in counts.items()))
