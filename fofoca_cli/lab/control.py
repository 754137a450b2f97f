"""Operations on a lab: start and remove it, power nodes off and on, and cut and heal links.

Each operation takes the lab's lock, so only one runs at a time. Progress is reported to a callback. Failures raise
LabFailure with a one-line message for the user.
"""

import ctypes
import os
import re
import shutil
import signal
import time
from collections.abc import Sequence
from pathlib import Path

from fofoca.documents import ImageDocument
from fofoca.routes import API
from fofoca_cli.base import high_availability
from fofoca_cli.lab import administrator, cleanup, configuration, hosts, layout, network, state, uplink
from fofoca_cli.lab.errors import LabFailure, LabMisuse
from fofoca_cli.lab.hosts import LabPlan
from fofoca_cli.lab.lock import locked
from fofoca_cli.lab.state import Lab
from fofoca_cli.lab.status import (
    POLL_S,
    Progress,
    agent_pid,
    agents,
    node_of,
    require_agents,
    require_on,
    running,
    wait_until_joined,
    wait_until_responsive,
)
from node.base.errors import ClientError
from node.host import privileges
from node.host.errors import HostError
from node.images import upload
from node.images.reference import HUB
lazy from node.images.busybox import build_busybox_rootfs

JOIN_TIMEOUT_S = 90.0
KILL_TIMEOUT_S = 5.0
START_TIMEOUT_S = 20.0
IMPORT_TIMEOUT_S = 60.0
IMAGE = "busybox"


def up(plan: LabPlan, progress: Progress) -> Lab:
    """Start a lab and wait until all nodes see each other. On failure, everything is removed again."""
    with locked():
        refuse_second_lab()
        if list(cleanup.leftovers()):
            progress("removing the leftovers of an earlier lab")
            _clean()
        try:
            return _build(plan, progress)
        except BaseException:
            cleanup.remove_all()
            raise


def down(progress: Progress) -> bool:
    """Remove the lab completely. Return False if there was none."""
    with locked():
        if not list(cleanup.leftovers()):
            return False
        lab = state.load()
        if lab is not None:
            progress("stopping the agents")
            _stop_agents(lab)
        progress("removing containers, namespaces and files")
        _clean()
        return True


def add_node(progress: Progress) -> state.LabNode:
    """Add a node with the size of the first one, and wait until it has joined."""
    with locked():
        lab = running()
        first = lab.nodes[0]
        number = len(lab.nodes) + 1
        try:
            shape = configuration.shape_of(first)
        except (OSError, ValueError, KeyError) as error:
            raise LabFailure(f"Cannot copy the size of {first.name} from {first.config}: {error!r}") from None
        nodes_max = layout.LARGE_POOLS_MAX if shape.cpu_milli >= layout.LARGE_NODE_CPU_MILLI else layout.NODES_MAX
        peers = [node for node in lab.nodes if agent_pid(node)]
        if number == nodes_max + 1 or number > layout.NODES_MAX or not peers:
            reason = "the lab has no addresses left" if peers else "no agent is running. Run `fofoca lab start n1`"
            raise LabMisuse(f"Cannot add a node, because {reason}.")
        endpoint = configuration.endpoints(number, lab.isolated)[-1]
        node = hosts.describe_node(number, endpoint, lab.isolated)
        if lab.isolated and first.loopback:
            node = node._replace(loopback=f"{first.loopback.rpartition('.')[0]}.{number}")
        lab = lab._replace(nodes=(*lab.nodes, node))
        state.store(lab)
        if lab.isolated:
            configuration.write_hosts(lab.nodes)
        seeds = [configuration.NodeEndpoint(peer.host, peer.api_port, peer.gossip_port, 0, 0) for peer in peers]
        # The list's length is the lab's size, which determines the timeouts.
        endpoints = [seeds[position % len(seeds)] for position in range(number - 1)]
        configuration.write(node, endpoint, [*endpoints, endpoint], shape, lab.runtime, layout.key_path())
    node = power_on(node.name)
    if len(peers) == number - 1:
        wait_until_joined(running(), JOIN_TIMEOUT_S, progress)
    elif not wait_until_responsive(running(), node, START_TIMEOUT_S):
        raise LabFailure(f"{node.name} does not respond. Run `fofoca lab logs {node.name}` to see its log.")
    return node


def kill_agent(name: str) -> None:
    """Kill a node's agent with SIGKILL. Its containers keep running."""
    with locked():
        node = node_of(running(), name)
        require_on(node)
        os.kill(node.keeper_pid, signal.SIGUSR2)  # makes the host process kill the agent
        deadline_s = time.monotonic() + KILL_TIMEOUT_S
        while agent_pid(node) and time.monotonic() < deadline_s:  # it cannot be restarted until it has exited
            time.sleep(POLL_S)


def kill_host(name: str) -> None:
    """Power off a node by removing its link, agent and containers at once. Its disk is preserved."""
    with locked():
        lab = running()
        node = node_of(lab, name)
        require_on(node)
        if lab.isolated:
            # Remove the link first, so that peers receive no final packets or connection refusals from the node.
            network.unplug(node.number)
        cleanup.stop_processes([node.keeper_pid], name)
        cleanup.kill_containers(f"{layout.cgroup_root()}/{name}")
        cleanup.remove_cgroups(f"{layout.cgroup_root()}/{name}")
        if lab.isolated:
            network.remove_node(node.number)
        else:
            hosts.start_blackhole(node)
        Path(node.api_socket).unlink(missing_ok=True)
        state.store(lab.with_node(node._replace(keeper_pid=0, keeper_start_ticks=0)))


def start(name: str) -> bool:
    """Restart a node's agent, and its host if that is powered off. Return whether the agent responds."""
    node = power_on(name)
    return wait_until_responsive(running(), node, START_TIMEOUT_S)


def power_on(name: str) -> state.LabNode:
    """Like `start`, but do not wait for the agent."""
    with locked():
        lab = running()
        node = node_of(lab, name)
        hosts.renew_power_switch()
        if state.is_on(node):
            os.kill(node.keeper_pid, signal.SIGUSR1)  # makes the host process start the agent
        else:
            cleanup.stop_processes(cleanup.node_pids(name), name)
            if lab.isolated:
                network.remove_node(node.number)
                network.make_node(node.number, len(lab.nodes))
            Path(node.data).mkdir(mode=0o711, exist_ok=True)  # its disk may have been deleted
            node = hosts.switch_on(node)
            state.store(lab.with_node(node))
    return node


def cut(name: str, others: Sequence[str]) -> list[str]:
    """Cut the links between a node and `others`, by default all other nodes. Return the names of those nodes."""
    with locked():
        lab = _isolated_lab()
        node = node_of(lab, name)
        if others:
            peers = [node_of(lab, peer_name) for peer_name in others]
        else:
            peers = [peer for peer in lab.nodes if peer != node]
        if node in peers:
            raise LabMisuse(f"Cannot cut {name} off from itself.")
        network.cut([(node.number, other.number) for other in peers])
        return [other.name for other in peers]


def heal() -> None:
    with locked():
        _isolated_lab()
        network.heal()


def import_busybox(lab: Lab) -> ImageDocument | None:
    """Build and import the `busybox` image from this machine's static busybox. Return None if there is none."""
    directory = layout.state_directory() / IMAGE
    try:
        build_busybox_rootfs(directory)
    except HostError:
        return None
    try:
        response = agents(lab).put_stream(API.put_image(IMAGE), upload.read(directory), IMPORT_TIMEOUT_S)
    finally:
        shutil.rmtree(directory, ignore_errors=True)
    stored: ImageDocument = response.json()
    return stored


def refuse_second_lab() -> None:
    lab = state.load()
    if lab is not None and any(state.is_on(node) for node in lab.nodes):
        raise LabMisuse(
            f"A lab is already running ({', '.join(node.name for node in lab.nodes)}). "
            "To change its nodes or options, remove it with `fofoca lab down` first."
        )


def _clean() -> None:
    leftovers = cleanup.remove_all()
    if leftovers:
        raise LabFailure("Could not remove these parts of the lab:", leftovers)


def _build(plan: LabPlan, progress: Progress) -> Lab:
    isolated = privileges.probe().can_isolate
    lab, endpoints = hosts.describe(plan, isolated)
    state.store(lab)
    if plan.shared_files and lab.runtime == "lxc":
        _require_set_id_filter()
        layout.shared_files_marker().touch()
    progress(f"creating {plan.nodes} nodes")
    if isolated:
        network.make_fabric()
        if plan.online:
            uplink.connect()
        for node in lab.nodes:
            network.make_node(node.number, len(lab.nodes))
        lab = hosts.start_relay(lab)
        configuration.write_hosts(lab.nodes)
    configuration.create_key()
    if plan.shape.has_power_switch:
        hosts.start_power_switch()
    lab = lab._replace(token=administrator.new_token())
    for node, endpoint in zip(lab.nodes, endpoints, strict=True):
        Path(node.data).mkdir(mode=0o711, parents=True)  # unprivileged containers must traverse it
        configuration.write(node, endpoint, endpoints, plan.shape, lab.runtime, layout.key_path())
    lab = hosts.switch_on_all(lab)
    state.store(lab)
    wait_until_joined(lab, JOIN_TIMEOUT_S + plan.nodes, progress)
    if plan.online:
        agents(lab).put_registry(HUB, {})
    if plan.protected:
        progress("enabling high availability")
        _protect(lab)
    if plan.image:
        progress(f"importing the image {IMAGE}")
        import_busybox(lab)
    return lab


def _require_set_id_filter() -> None:
    """Raise LabFailure if tasks could create set-user-ID files, because LXC skips the calls that it cannot name."""
    kernel = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2]))
    if kernel >= (6, 6) and ctypes.CDLL("libseccomp.so.2").seccomp_syscall_resolve_name(b"fchmodat2") < 0:
        raise LabFailure(
            "Cannot share your files with the lab, because libseccomp is too old for this kernel. "
            "Upgrade it, or add --no-shared-files."
        )


def _protect(lab: Lab) -> None:
    try:
        high_availability.set_high_availability(agents(lab), protected=True, on_poll=lambda: require_agents(lab.nodes))
    except ClientError as error:
        require_agents(lab.nodes)
        raise LabFailure(f"Cannot enable high availability in the lab: {error}") from None


def _stop_agents(lab: Lab) -> None:
    """Stop the agents gracefully. The host processes must stay, because cleanup finds orphaned tasks below them."""
    cleanup.thaw(layout.cgroup_root())
    pids = {agent_pid(node) for node in lab.nodes if state.is_on(node)}
    cleanup.terminate(pids - {0}, hosts.STOP_TIMEOUT_S)


def _isolated_lab() -> Lab:
    lab = running()
    if not lab.isolated:
        reason = privileges.probe().problem or "this lab was started without them"
        raise LabMisuse(f"Cutting links requires network namespaces, but {reason}.")
    return lab
