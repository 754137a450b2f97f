"""`fofoca node sleep`, `wake`, `reboot` and `power`: switch hosts off and on, and show their power state."""

import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress

import click

from fofoca.documents import HostPowerDocument
from fofoca.transport.agents import Agents
from fofoca_cli import output
from fofoca_cli.commands.control import NODES
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import CommandError
from node.base.errors import AgentUnreachable
from node.base.notation.host_lists import expand_hosts
from node.base.plain_text import printable

REASON = click.option("--reason", metavar="TEXT", default="", help="Reason to show in `fofoca node power`.")
WAIT = click.option("--wait", is_flag=True, help="Wait until all hosts have finished, or one has failed.")
POLL_INTERVAL_S = 1.0
REBOOT_S_MAX = 600.0


@click.command(short_help="Drain hosts and switch them off.")
@NODES
@REASON
@WAIT
@connect.connection_options
def sleep(names: tuple[str, ...], reason: str, wait: bool) -> None:
    """Drain hosts, such as n4 or n[4-9], and switch each one off when its batch tasks have finished.

    With automatic sleep, waiting work wakes a host again. To prevent that, cordon the host first.
    """
    agents = connect.agents()
    hosts = _expand(names)
    with _waiting(agents, hosts) if wait else nullcontext():
        agents.sleep_hosts({"nodes": hosts, "reason": reason})


@click.command(short_help="Switch hosts on.")
@NODES
@WAIT
@connect.connection_options
def wake(names: tuple[str, ...], wait: bool) -> None:
    """Switch sleeping hosts on. This also cancels a pending sleep or reboot, and retries a failed start."""
    agents = connect.agents()
    hosts = _expand(names)
    with _waiting(agents, hosts) if wait else nullcontext():
        agents.wake_hosts({"nodes": hosts})


@click.command(short_help="Reboot hosts, a few at a time.")
@NODES
@click.option("--at-once", type=click.IntRange(min=1), default=1, show_default=True, help="Hosts to reboot at a time.")
@REASON
@WAIT
@connect.connection_options
def reboot(names: tuple[str, ...], at_once: int, reason: str, wait: bool) -> None:
    """Drain hosts, and switch each one off and on when its batch tasks have finished.

    An unreachable host is skipped with an error. If a host does not return, the remaining ones wait for it. Run
    `fofoca node wake` to cancel their reboot.
    """
    agents = connect.agents()
    hosts = _expand(names)
    with _waiting(agents, hosts) if wait else nullcontext():
        agents.reboot_hosts({"nodes": hosts, "reason": reason, "at_once": at_once})


@click.command(short_help="Show which hosts sleep, and the host-hours saved.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
@connect.connection_options
def power(as_json: bool) -> None:
    """Show each host's power state, what keeps it awake, and how long it has slept."""
    hosts = connect.agents().list_power().json()
    if as_json:
        output.print_json(hosts)
        return
    _print_hosts(hosts)
    print(f"{sum(host['slept_s'] for host in hosts) / 3600:,.1f} host-hours saved.", file=sys.stderr)


def _note(host: HostPowerDocument) -> str:
    request = f"{host['request']} requested" if host["request"] else ""
    reason = host["reason"] if host["request"] or host["state"] != "awake" else ""
    return ", ".join(filter(None, (request, reason, host["blocker"], host["error"])))


_print_hosts = output.Table[HostPowerDocument](
    NODE=lambda host: host["name"],
    STATE=lambda host: host["state"],
    FOR=lambda host: output.duration(max(0, time.time() - host["since_unix_s"])) if host["since_unix_s"] else "-",
    BOOT=lambda host: output.duration(host["boot_s"]) if host["boot_s"] else "-",
    SLEPT=lambda host: output.duration(host["slept_s"]) if host["slept_s"] else "-",
    NOTE=_note,
)


def _expand(names: Sequence[str]) -> list[str]:
    return expand_hosts(",".join(names), "NODE")


@contextmanager
def _waiting(agents: Agents, names: list[str]) -> Iterator[None]:
    """After the block, print the hosts' progress until their requests are complete. Raises CommandError on failure."""
    earlier = {host["name"]: host["since_unix_s"] for host in agents.list_power().json() if host["state"] == "failed"}
    yield
    printed: dict[str, str] = {}
    while True:
        hosts = [host for host in _poll(agents) if host["name"] in names]
        for host in hosts:
            name = host["name"]
            is_over = not host["request"] or host["state"] == "failed"
            is_over = is_over or (host["state"], host["request"]) == ("asleep", "reboot")
            if is_over and host["error"] and earlier.get(name) != host["since_unix_s"]:
                raise CommandError(f"Cannot switch {name}: {host['error']}. Fix that, and repeat the command.")
            waits_for = host["blocker"] if host["state"] == "draining" else ""
            line = f"{name}: {host['state']}" + (f" ({waits_for})" if waits_for else "")
            if printed.get(name) != line:
                print(printable(line), file=sys.stderr)
                printed[name] = line
        if not any(host["request"] or host["state"] == "starting" for host in hosts):
            return
        time.sleep(POLL_INTERVAL_S)


def _poll(agents: Agents) -> list[HostPowerDocument]:
    """List the hosts. This retries for a while, because the command may be connected to a host that reboots."""
    deadline_s = time.monotonic() + REBOOT_S_MAX
    while time.monotonic() < deadline_s:
        with suppress(AgentUnreachable):
            return agents.list_power().json()
        time.sleep(POLL_INTERVAL_S)
    return agents.list_power().json()
