"""`scontrol reboot`, `scontrol cancel_reboot`, and the power states of `scontrol update`."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from fofoca.warning_kinds import relayed
from fofoca_cli.slurm.agent_client import AgentClient, warn
from fofoca_cli.slurm.options.option_parser import OptionError
from node.base.errors import ApiProblem
from node.base.notation.host_lists import expand_hosts
lazy from fofoca.documents import SwitchedHostsDocument

POWER_STATES = ("power_down", "power_down_asap", "power_down_force", "power_up", "cancel_reboot")


class ServiceAtRisk(OptionError):
    """A change of a node's state would take a service down."""


@contextmanager
def refusing_risks(command: str) -> Iterator[None]:
    """Raise ServiceAtRisk for a request that needs consent. `fofoca node COMMAND` has the option for that."""
    try:
        yield
    except ApiProblem as problem:
        if problem.code != "in-use":
            raise
        advice = f"To stop them, run `fofoca node {command}` with --accept-risk in-use."
        raise ServiceAtRisk(" ".join(["error:", *problem.document["warnings"], advice])) from None


def set_power_state(names: str, state: str, reason: str) -> int:
    """Apply one of `POWER_STATES`. A host always drains before it powers down, as with POWER_DOWN_ASAP."""
    if state == "power_down_force":
        raise OptionError("error: POWER_DOWN_FORCE is not supported. Use State=POWER_DOWN, which waits for any jobs.")
    if state.startswith("power_down"):
        with refusing_risks(f"sleep {names}"):
            _print_warnings(AgentClient().sleep_hosts({"nodes": expand_hosts(names), "reason": reason}))
    else:
        AgentClient().wake_hosts({"nodes": expand_hosts(names)})
    return 0


def reboot(words: Sequence[str]) -> int:
    """Run `reboot [ASAP] [nextstate=RESUME] [reason=TEXT] ALL|NODES`. As in Slurm, all idle hosts reboot at once."""
    options = {word.partition("=")[0].lower(): word.partition("=")[2] for word in words if "=" in word}
    lists = [word for word in words if "=" not in word and word.lower() != "asap"]
    next_state = options.pop("nextstate", "").lower()
    reason = options.pop("reason", "")
    if next_state == "down":
        raise OptionError("error: nextstate=DOWN is not supported. Drain the nodes first, and they stay drained.")
    if len(lists) != 1 or options or next_state not in ("", "resume"):
        raise OptionError("error: use `reboot [ASAP] [nextstate=RESUME] [reason=TEXT] ALL|NODELIST`")
    agent = AgentClient()
    running = [node["name"] for node in agent.list_nodes() if node["state"] == "alive"]
    names = running if lists[0].lower() == "all" else expand_hosts(lists[0])
    with refusing_risks(f"reboot {','.join(names)}"):
        _print_warnings(agent.reboot_hosts({"nodes": names, "reason": reason, "at_once": len(names)}))
    if next_state:
        for name in set(names).intersection(running):
            agent.control_node(name, "uncordon")
    return 0


def _print_warnings(response: SwitchedHostsDocument) -> None:
    for warning in response.get("warnings", ()):
        warn(relayed(f"warning: {warning}"))


def cancel_reboot(words: Sequence[str]) -> int:
    if len(words) != 1:
        raise OptionError("error: use `cancel_reboot NODELIST`")
    return set_power_state(words[0], "cancel_reboot", reason="")
