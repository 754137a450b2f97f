"""A simplified membership model that replaces gossip in simulations that focus on scheduling.

Each node polls the other nodes at its own interval, and declares a node dead only after a delay. Verdicts therefore
arrive late, at different times on different nodes, and can be temporarily wrong. Published values propagate within one
poll. Like real gossip, the model distinguishes a crashed agent, whose host still responds, from an unreachable host.
"""

from dataclasses import dataclass, field

from scheduler.model.events import MemberDown, MemberFailed, MemberForgotten, MemberLeft, MemberUp
from scheduler.model.gossip import to_gossip_event
from sim.faults.host import Host
from sim.faults.interfaces import WorldView

ALIVE = "alive"
FORGOTTEN = "forgotten"
FORGET_S = 900.0
"""A node that failed or left is forgotten after this time, as in real gossip.

It is longer than any temporary partition.
"""
_VERDICTS: dict[str, type[MemberLeft | MemberDown | MemberFailed]] = {
    "left": MemberLeft,
    "down": MemberDown,
    "failed": MemberFailed,
}


@dataclass(slots=True)
class _PeerView:
    """One node's view of another node. `suspected_s` is the time since which the other node has not appeared alive."""

    verdict: str = ""
    boot_epoch: int = 0
    suspected_s: float | None = None
    versions: dict[str, int] = field(default_factory=dict)


class Members:
    def __init__(self, world: WorldView[Host]) -> None:
        self._world = world
        self._views: dict[tuple[str, int], dict[str, _PeerView]] = {}
        for host in world.hosts.values():
            self.joined(host)

    def joined(self, host: Host) -> None:
        """Start polling on behalf of a new host. Polling stops when another host takes over its name."""
        rng = self._world.kernel.random("looks", host.name)
        interval_s = rng.uniform(0.1, 0.5)
        timeout_s = rng.uniform(0.5, 3.0)
        self._world.kernel.after(interval_s, self._poll, host, interval_s, timeout_s)

    def endpoint(self, name: str) -> str:
        """Return the network endpoint used for membership, which is the agent's own endpoint in this model."""
        return name

    def started(self, host: Host) -> None:
        """Do nothing. Other nodes detect the started agent at their next poll."""

    def stopped(self, host: Host) -> None:
        """Do nothing. Other nodes detect the stopped agent at their next poll."""

    def published(self, host: Host, key: str, value: bytes, load: bool) -> None:
        """Store a published value, which other nodes receive at their next poll."""
        host.published[key] = (self._world.count(), value)

    def accuse(self, accuser: str, accused: str) -> None:
        """Make `accuser` wrongly consider `accused` failed, until its next poll."""
        host = self._world.hosts[accuser]
        view = self._views_of(host).get(accused)
        if host.agent is not None and view is not None and view.verdict == ALIVE:
            view.verdict = "failed"
            host.post(MemberFailed(accused))

    def _views_of(self, host: Host) -> dict[str, _PeerView]:
        return self._views.setdefault((host.name, host.boot_epoch), {})

    def _poll(self, host: Host, interval_s: float, timeout_s: float) -> None:
        if self._world.hosts[host.name] is not host:
            return
        self._world.kernel.after(interval_s, self._poll, host, interval_s, timeout_s)
        for other in self._world.hosts.values():
            if host.agent is None:
                return
            if other is not host:
                self._update_view(host, other, self._views_of(host).setdefault(other.name, _PeerView()), timeout_s)

    def _update_view(self, host: Host, other: Host, view: _PeerView, timeout_s: float) -> None:
        observed_state = self._observed_state(host, other)
        if observed_state == ALIVE:
            if view.verdict != ALIVE or view.boot_epoch != other.boot_epoch:
                view.verdict = ALIVE
                view.boot_epoch = other.boot_epoch
                view.suspected_s = None
                host.post(MemberUp(other.name, other.number, other.boot_epoch, other.timelines()))
            view.suspected_s = None
            self._deliver_published(host, other, view)
            return
        now = self._world.kernel.now
        if view.suspected_s is None:
            view.suspected_s = now
        if view.verdict in ("failed", "left") and now - view.suspected_s >= FORGET_S:
            view.verdict = FORGOTTEN
            host.post(MemberForgotten(other.name))
        if view.verdict not in ("", FORGOTTEN, observed_state) and now - view.suspected_s >= timeout_s:
            view.verdict = observed_state
            host.post(_VERDICTS[observed_state](other.name))

    def _observed_state(self, host: Host, other: Host) -> str:
        network = self._world.network
        if not (network.reachable(host.name, other.name) and network.reachable(other.name, host.name)):
            return "left" if other.left else "failed"
        if other.agent is not None:
            return ALIVE
        return "left" if other.left else "down"

    def _deliver_published(self, host: Host, other: Host, view: _PeerView) -> None:
        for key, (version, value) in other.published.items():
            if view.versions.get(key) != version:
                view.versions[key] = version
                event = to_gossip_event(other.name, key, value)
                if event is not None:
                    host.post(event)
