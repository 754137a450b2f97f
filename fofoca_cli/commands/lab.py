"""`fofoca lab`: run a complete test cluster on this machine."""

import os
import shutil
import sys
from contextlib import redirect_stdout, suppress
from pathlib import Path
from typing import Any

import click

from fofoca.local_system import require_linux
from fofoca_cli import output
from fofoca_cli.base.terminal.streams import unfiltered
from fofoca_cli.commands.protection import HOSTS_MIN
from fofoca_cli.names import NODE
from fofoca_cli.progress import progress_line
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import TASK_FAILED, CommandError
from node.base.errors import InvalidConfig
from node.base.notation.quantities import parse_cpu, parse_size
lazy from fofoca_cli.lab import administrator, control, host_process, layout, state
lazy from fofoca_cli.lab import demo as tour
lazy from fofoca_cli.lab import status as lab_status
lazy from fofoca_cli.lab.configuration import NodeShape
lazy from fofoca_cli.lab.errors import LabFailure
lazy from fofoca_cli.lab.hosts import LabPlan, has_etcd
lazy from fofoca_cli.lab.state import Lab, LabNode
lazy from node.gateway.proxy.catalogue import read_catalogue
lazy from node.host.public_programs import PROGRAMS_DIRECTORY, is_public

NODES_MAX = 200
SLOW_S = 5.0
SWITCH_USER_COMMANDS = ("runuser", "su", "sudo", "setpriv")
OVERCOMMIT_MAX = 10.0


class Ratio(click.FloatRange):
    """A click parameter type for an overcommit ratio.

    `auto` converts to None, which means that the nodes learn the ratio.
    """

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if value == "auto":
            return None
        try:
            return super().convert(value, param, ctx)
        except click.BadParameter:
            self.fail(f"{value!r} is not valid. Use a ratio from {self.min:g} to {self.max:g}, or auto.", param, ctx)


@click.group()
def lab() -> None:
    """Run a test cluster on this machine.

    If you run it as root, each node has its own namespaces. Otherwise the nodes are plain processes on loopback ports.
    """
    require_linux("`fofoca lab`")


@lab.command(short_help="Start a lab, which other commands then use.")
@click.option("--nodes", type=click.IntRange(1, NODES_MAX), default=3, show_default=True, help="Number of nodes.")
@click.option("--cpu", metavar="CORES", default="2", show_default=True, help="CPU capacity of each node.")
@click.option("--memory", metavar="SIZE", default="2G", show_default=True, help="Memory capacity of each node.")
@click.option(
    "--runtime",
    type=click.Choice(["auto", "lxc", "process"]),
    default="auto",
    show_default=True,
    help="Runtime for tasks.",
)
@click.option(
    "--overcommit", metavar="RATIO|auto", type=Ratio(1, OVERCOMMIT_MAX), default=1.0, show_default=True,
    help="Maximum ratio of committed to allocatable CPU and memory. With auto, the nodes learn the ratio.",
)  # fmt: skip
@click.option(
    "--catalogue", metavar="FILE", type=click.Path(dir_okay=False),
    help="Application catalogue for the gateway (docs/guides/sites.md).  [default: only the demo application]",
)  # fmt: skip
@click.option(
    "--ha/--no-ha", default=None, envvar="FOFOCA_LAB_HA",
    help="Replicate the job records, so that jobs survive the loss of any node. FOFOCA_LAB_HA=0 also turns this off.  "
    "[default: on with three or more nodes, if etcd is installed]",
)  # fmt: skip
@click.option("--protected", is_flag=True, help="Another name for --ha.")
@click.option(
    "--online", is_flag=True,
    help="Give nodes and containers this machine's outside access and DNS, and allow images from Docker Hub.",
)  # fmt: skip
@click.option("--power", is_flag=True, help="Let the agents switch nodes off and on, as `fofoca node sleep` does.")
@click.option(
    "--shared-files/--no-shared-files", default=True, envvar="FOFOCA_LAB_SHARED_FILES",
    help="Run your work without an image in your real directory, or treat it as a real cluster would. "
    "A lab without root always uses your directory.  [default: shared]",
)  # fmt: skip
def up(
    nodes: int,
    cpu: str,
    memory: str,
    runtime: str,
    overcommit: float | None,
    catalogue: str | None,
    ha: bool | None,
    protected: bool,
    online: bool,
    power: bool,
    shared_files: bool,
) -> None:
    """Start a lab and wait until all nodes can reach each other."""
    context = click.get_current_context()
    if protected and not ha and context.get_parameter_source("ha") is click.core.ParameterSource.COMMANDLINE:
        raise click.UsageError("Cannot use --protected with --no-ha.", context)
    if ha is not None:
        protected = protected or ha
    elif not protected:
        protected = nodes >= HOSTS_MIN and has_etcd()
    if catalogue is not None:
        read_catalogue(catalogue)  # Reject an invalid file before any node starts.
        catalogue = str(Path(catalogue).resolve())
    shape = NodeShape(parse_cpu(cpu, "cpu"), parse_size(memory, "memory"), overcommit, overcommit, catalogue, power)
    with progress_line(SLOW_S) as progress:
        plan = LabPlan(nodes, runtime, shape, protected=protected, online=online, shared_files=shared_files)
        started_lab = control.up(plan, progress)
    count = "1 node is up" if nodes == 1 else f"{nodes} nodes are up"
    ha_note = "The lab is highly available. " if protected else ""
    print(f"{count}. {description(started_lab)} {ha_note}Try: fofoca node ls")
    if ha is None and not protected and nodes >= HOSTS_MIN:
        print("The lab is not highly available, because etcd is not installed (on Debian: etcd-server).")


@lab.command("add-node", short_help="Add a node to the running lab.")
def add_node() -> None:
    """Add a node with the size of the first one, and wait until it has joined the lab."""
    with progress_line(SLOW_S) as progress:
        node = control.add_node(progress)
    print(f"Added {node.name}.")


@lab.command(short_help="Stop the lab and remove all its data.")
def down() -> None:
    """Stop the lab and remove everything that it created. This also cleans up after a crashed lab."""
    with progress_line() as progress:
        existed = control.down(progress)
    print("Removed the lab." if existed else "There is no lab to remove.")


@lab.command(short_help="Show the lab's nodes.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def status(as_json: bool) -> None:
    """Show the state of each lab node, and the addresses at which you can reach it from this machine."""
    running = lab_status.running()
    rows = [_status_of(running, node) for node in running.nodes]
    ports = state.relayed_ports()
    if as_json:
        access = {"online": layout.has_uplink() or not running.isolated, "ports": ports}
        output.print_json({"runtime": running.runtime, "isolated": running.isolated, **access, "nodes": rows})
        return
    print(description(running))
    output.print_table(
        [
            "NODE",
            "HOST",
            "AGENT",
            "MEMBERS",
            "API",
            "GATEWAY",
            "LOG",
            "DATA",
        ],
        [list(row.values()) for row in rows],
    )
    for port, address in ports.items():
        print(f"Port {port} is published at {address}")


@lab.command(short_help="Log in to the web console.")
@click.argument("name", metavar="[NODE]", required=False)
def console(name: str | None) -> None:
    """Print a link that logs you in to a node's web console as the lab's administrator.

    Anyone who has the link can use the lab for an hour. On a graphical desktop, the link also opens in a browser.
    """
    running = lab_status.running()
    node = lab_status.node_of(running, name) if name else lab_status.first_on(running)
    lab_status.require_on(node)
    if not node.outer_api_url:
        raise CommandError(
            f"Cannot reach {node.name} from here: its API port is already in use on this machine.", TASK_FAILED
        )
    link = f"{node.outer_api_url}/console/#login={administrator.new_token(administrator.SHORT_TOKEN_S)}"
    print(link)
    if os.environ.get("DISPLAY") or os.environ.get("WAYLAND_DISPLAY"):
        click.launch(link)


@lab.command("exec", context_settings={"allow_interspersed_args": False}, short_help="Run a command on a node.")
@click.argument("name", type=NODE, metavar="NODE")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
def execute(name: str, command: tuple[str, ...]) -> None:
    """Run a command on a node, in its network namespace and with its hostname.

    FOFOCA_API is set to the node's agent. FOFOCA_TOKEN is set to an administrator token if you can read the lab's key.
    A command that switches users (`runuser -u ana -- fofoca ...`, su, sudo, setpriv) gets no token, because the agent
    identifies local users by their account.

    FOFOCA_DOOR is set to the node's gateway. The command can act as that gateway's reverse proxy.
    """
    if command[0] == "--":
        command = command[1:]
    if not command:
        raise click.UsageError("No command to run. Add the command after --.")
    running = lab_status.running()
    node = lab_status.node_of(running, name)
    lab_status.require_on(node)
    if node.netns:
        try:
            host_process.enter_network(node.netns)
        except FileNotFoundError:
            raise LabFailure(f"Node {name} is starting or stopping. Try again in a moment.") from None
        host_process.set_node_identity(Path(node.data))
    environment = {**os.environ, "FOFOCA_API": node.api_url, connect.IN_LAB: name}
    users_socket = layout.users_socket(node.name)
    if users_socket.parent.is_dir():  # the socket itself is missing while the agent restarts
        environment[connect.LAB_USERS] = f"{running.owner_uid}:unix://{users_socket}"
    if Path(command[0]).name not in SWITCH_USER_COMMANDS and "FOFOCA_TOKEN" not in environment:
        with suppress(InvalidConfig):
            environment["FOFOCA_TOKEN"] = administrator.new_token()
    environment["FOFOCA_DOOR"] = node.gateway_url
    # The command must be able to find this `fofoca` on its PATH, regardless of how it was invoked.
    interpreter_directory = str(Path(sys.executable).parent)
    public_directory = str(users_socket.parent / PROGRAMS_DIRECTORY)
    # One of the two may be private to root and the other public.
    interpreter_is_public = is_public(interpreter_directory) and is_public(sys.executable)
    path = os.environ.get("PATH", os.defpath)
    search_path = [path, interpreter_directory]
    if not interpreter_is_public:
        search_path.insert(0, public_directory)
    environment["PATH"] = os.pathsep.join(search_path)
    # The launchers for other accounts can lack the agent's modules, which commands such as `node shutdown` import.
    program = shutil.which("fofoca", path=interpreter_directory) if command[0] == "fofoca" else None
    sys.stdout.flush()
    try:
        os.execvpe(program or command[0], command, environment)  # noqa: S606 - an argument list, no shell
    except OSError as error:
        exit_code = 127 if isinstance(error, FileNotFoundError) else 126  # as in a shell
        raise CommandError(f"{command[0]}: {error.strerror}", exit_code) from None


@lab.command(short_help="Kill a node's agent, or the whole node.")
@click.argument("name", type=NODE, metavar="NODE")
@click.option("--host", is_flag=True, help="Kill the whole node at once: its network link, agent and containers.")
def kill(name: str, host: bool) -> None:
    """Kill a node's agent with SIGKILL. Its containers keep running. With --host, kill the whole node."""
    if host:
        control.kill_host(name)
    else:
        control.kill_agent(name)


@lab.command(short_help="Restart a killed agent or node.")
@click.argument("name", type=NODE, metavar="NODE")
def start(name: str) -> None:
    """Restart a killed agent or node. Its disk is preserved."""
    if control.start(name):
        return
    node = lab_status.node_of(lab_status.running(), name)
    if lab_status.agent_pid(node):
        print(f"{name} is not responding yet. Run `fofoca lab logs {name}` to see its log.", file=sys.stderr)
        return
    advice = f"Fix the cause, and run `fofoca lab start {name}` again. Its configuration is {node.config}."
    raise LabFailure(f"The agent of {name} exited. {advice} Its log ends with:", lab_status.last_log_lines(node))


@lab.command(short_help="Cut the network links between nodes.")
@click.argument("name", type=NODE, metavar="NODE")
@click.argument("others", type=NODE, metavar="[OTHER]...", nargs=-1)
def cut(name: str, others: tuple[str, ...]) -> None:
    """Cut the network links between NODE and each OTHER node, in both directions. The default is all other nodes."""
    peers = control.cut(name, others)
    print(f"{name} can no longer reach {', '.join(peers)}. Run `fofoca lab heal` to restore the links.")


@lab.command(short_help="Restore all cut network links.")
def heal() -> None:
    """Restore all network links that `fofoca lab cut` has cut."""
    control.heal()


@lab.command(short_help="Print the last lines of an agent's log.")
@click.argument("name", type=NODE, metavar="NODE")
@click.option("--lines", type=click.IntRange(1), default=50, show_default=True, help="Number of lines.")
def log(name: str, lines: int) -> None:
    """Print the last lines of an agent's log."""
    node = lab_status.node_of(lab_status.running(), name)
    print("\n".join(lab_status.last_log_lines(node, lines)))


@lab.command(short_help="Run a guided demo in under a minute.")
@click.option(
    "--runtime",
    type=click.Choice(["auto", "lxc", "process"]),
    default="auto",
    show_default=True,
    help="Runtime for tasks.",
)
def demo(runtime: str) -> None:
    """Run a tour of a real program, bin-packing, overcommit, a host failure and a simulation.

    The tour prints each command that it runs, and cleans up afterwards.
    """
    with redirect_stdout(unfiltered(sys.stdout)):  # the tour draws on the terminal, and shows only its own jobs
        tour.run(runtime)


def description(running: Lab) -> str:
    """Describe the lab's isolation mode and task runtime."""
    isolation = "has its own namespaces" if running.isolated else "is a plain process on loopback"
    if running.runtime == "lxc":
        tasks = "run in LXC containers"
    else:
        tasks = f"use the {running.runtime} runtime"
    return f"Each node {isolation}. Tasks {tasks}."


def _status_of(running: Lab, node: LabNode) -> dict[str, str]:
    on = state.is_on(node)
    view = lab_status.view_of(running, node) if on else None
    alive = None if view is None else sum(member.get("state") == "alive" for member in view)
    return {
        "name": node.name,
        "host": "on" if on else "off",
        "agent": str(lab_status.agent_pid(node) or "-") if on else "-",
        "sees": "-" if alive is None else f"{alive} of {len(running.nodes)}",
        "api": node.outer_api_url,
        "door": node.outer_gateway_url,
        "log": node.log,
        "data": node.data,
    }
