"""The decision when the cluster version rises."""

import random

import pytest

from cluster.version import UNDECIDED, AgentVersion, Blocker, Step, VersionView

OLD = AgentVersion(4, 4)
UPGRADED = AgentVersion(5, 4)
RISEN = AgentVersion(5, 5)
NEW = AgentVersion(5, UNDECIDED)


def view(hosts="", me="a", **fields):
    agents = {name: fields.pop(name) for name in "abcd" if name in fields}
    return VersionView(me=me, agents=agents, hosts=set(hosts), **fields)


@pytest.mark.parametrize(
    ("seen", "step"),
    [
        (view("ab", a=UPGRADED, b=UPGRADED), Step.PROPOSE),
        (view("ab", "b", a=UPGRADED, b=UPGRADED), Step.WAIT),
        (view("ab", a=UPGRADED, b=UPGRADED, held=True), Step.WAIT),
        (view("ab", a=UPGRADED, b=OLD), Step.WAIT),
        (view("a", a=UPGRADED, b=OLD), Step.WAIT),
        (view("ab", a=UPGRADED), Step.WAIT),
        (view("abc", a=UPGRADED, b=RISEN, held=True), Step.RISE),
        (view("abc", a=UPGRADED, recorded=5), Step.RISE),
        (view("abc", a=UPGRADED, b=RISEN, c=OLD), Step.WAIT),
        (view("ab", a=UPGRADED, b=RISEN, c=OLD), Step.RISE),
        (view(a=NEW, is_founder=True), Step.RISE),
        (view(a=NEW), Step.WAIT),
        (view(a=NEW, b=NEW), Step.RISE),
        (view(a=NEW, b=NEW, c=OLD, is_founder=True), Step.JOIN),
        (view(a=NEW, b=AgentVersion(4, UNDECIDED)), Step.JOIN),
        (view(a=NEW, b=UPGRADED), Step.JOIN),
        (view(a=NEW, b=RISEN), Step.RISE),
        (view("ab", a=RISEN, b=UPGRADED), Step.WAIT),
    ],
)
def test_next_step(seen, step):
    assert seen.next_step() is step


def test_blockers_name_each_host_and_its_reason():
    assert view("abc", a=UPGRADED, b=OLD).blockers() == {"b": Blocker.NOT_UPGRADED, "c": Blocker.UNREACHABLE}


class Cluster:
    """Hosts that decide with outdated gossip, while an operator upgrades, rolls back, stops and holds them."""

    def __init__(self, rng):
        self.rng = rng
        self.agents = dict.fromkeys("abcd", OLD)
        self.running = set(self.agents)
        self.holding = set()
        self.gossip = {name: dict(self.agents) for name in self.agents}

    def disturb(self):
        name = self.rng.choice(sorted(self.agents))
        match self.rng.choice(["upgrade", "upgrade", "upgrade", "roll back", "stop", "start", "start", "hold"]):
            case "upgrade" if self.agents[name] == OLD:
                self.agents[name] = UPGRADED
            case "roll back" if RISEN not in self.agents.values():
                self.agents[name] = OLD
            case "stop":
                self.running.discard(name)
            case "start":
                self.running.add(name)
            case "hold":
                self.holding = set() if self.holding else {name}

    def synchronize(self, name):
        self.gossip[name] = {node: self.agents[node] for node in self.running}

    def consents(self, name):
        return name in self.running and self.agents[name] != OLD and name not in self.holding

    def decide(self, name):
        if name not in self.running or self.agents[name] == OLD:
            return
        agents = {**self.gossip[name], name: self.agents[name]}
        step = VersionView(me=name, agents=agents, hosts=self.agents, held=name in self.holding).next_step()
        if step is Step.RISE or (step is Step.PROPOSE and all(map(self.consents, agents))):
            assert OLD not in self.agents.values()
            assert RISEN in self.agents.values() or not self.holding
            self.agents[name] = RISEN


@pytest.mark.parametrize("seed", range(50))
def test_version_rises_only_without_old_hosts_and_holds_and_then_reaches_every_host(seed):
    rng = random.Random(seed)
    cluster = Cluster(rng)
    for _ in range(500):
        cluster.disturb()
        cluster.synchronize(rng.choice("abcd"))
        cluster.decide(rng.choice("abcd"))

    cluster.running = set("abcd")
    cluster.holding = set()
    cluster.agents = {name: UPGRADED if agent == OLD else agent for name, agent in cluster.agents.items()}
    for name in "abcd" * 2:
        cluster.synchronize(name)
        cluster.decide(name)

    assert set(cluster.agents.values()) == {RISEN}
