"""Tests for the failover of a home node: which node takes over, when, and with which configuration."""

from collections.abc import Collection
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from cluster.replication.failover import DISCOVERY_S, STAGGER_S, FailoverPlanner
from node.agent.failover import FailoverManager, failover_config
from node.base.errors import InvalidConfig, NodeError
from node.config.agent import AgentConfig, from_tables
from node.ledger.factory import ConfiguredLocator
from node.ledger.protocol import LedgerLocked
from node.ledger.unowned import UnownedLedgers

AFTER_S = 60.0
NAMES = ("n1", "n2", "n3", "n4")


def make_config(directory: Path, name: str = "n1", **ledger: object) -> AgentConfig:
    settings = {"kind": "etcd", "etcd_urls": ["http://127.0.0.1:2379"], "failover_after_s": AFTER_S, **ledger}
    return from_tables({"node": {"name": name, "data_dir": str(directory)}, "ledger": settings})


@pytest.fixture(autouse=True)
def unowned(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """The homes that a search of etcd finds. These tests have no etcd."""
    homes: set[str] = set()

    async def search(_self: UnownedLedgers, known: Collection[str]) -> tuple[set[str], bool]:
        return homes - set(known), False

    monkeypatch.setattr(UnownedLedgers, "search", search)
    return homes


class Cluster:
    """Fake member states, and a record of the homes that one node took over.

    A test stops a takeover by setting its event in `stop_events`.
    """

    def __init__(self, directory: Path, name: str = "n1", **ledger: object) -> None:
        self.states = dict.fromkeys(NAMES, "alive")
        self.taken_over: list[str] = []
        self.stop_events: dict[str, trio.Event] = {}
        self.error: Exception | None = None
        config = make_config(directory, name, **ledger)
        location = ConfiguredLocator(config.ledger)
        self.failovers = FailoverManager(
            config, lambda: self.states, lambda: ("127.0.0.1", 7946), self.take_over, location
        )

    async def take_over(self, config: AgentConfig) -> None:
        self.taken_over.append(config.node_name)
        if self.error is not None:
            raise self.error
        self.stop_events[config.node_name] = trio.Event()
        await self.stop_events[config.node_name].wait()


@pytest.mark.parametrize("state", ["alive", "suspect", "down", "left"])
def test_only_failed_nodes_are_taken_over(tmp_path: Path, state: str) -> None:
    cluster = Cluster(tmp_path)
    cluster.states["n2"] = state
    assert cluster.failovers.due_homes(0.0) == []
    assert cluster.failovers.due_homes(1e6) == []


def test_failover_delay_restarts_if_member_comes_back(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    late = AFTER_S + STAGGER_S * len(NAMES)
    for now_s, state, due in ((0, "failed", []), (50, "alive", []), (51, "failed", []), (51 + late, "failed", ["n2"])):
        cluster.states["n2"] = state
        assert cluster.failovers.due_homes(now_s) == due
    assert cluster.failovers.due_homes(51 + late) == ["n2"]


def test_survivors_stagger_takeovers_and_split_the_failed_homes(tmp_path: Path) -> None:
    firsts = set()
    for lost in ("n1", "n2", "n3", "n4", "n5", "n6", "n7", "n8"):
        turns = []
        for name in ("n10", "n11", "n12"):
            cluster = Cluster(tmp_path, name)
            cluster.states = {"n10": "alive", "n11": "alive", "n12": "alive", lost: "failed", "n13": "suspect"}
            cluster.failovers.due_homes(0.0)
            times = [AFTER_S + STAGGER_S * turn for turn in range(4)]
            turns.append(next(time for time in times if cluster.failovers.due_homes(time)))
        assert sorted(turns) == [AFTER_S, AFTER_S + STAGGER_S, AFTER_S + 2 * STAGGER_S]
        firsts.add(turns.index(AFTER_S))
    assert firsts == {0, 1, 2}


async def test_home_is_taken_over_once_per_failure(tmp_path: Path, autojump_clock: MockClock) -> None:
    cluster = Cluster(tmp_path)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(cluster.failovers.run)
        cluster.states["n2"] = "failed"
        await trio.sleep(10 * AFTER_S)
        assert cluster.taken_over == ["n2"]
        cluster.states["n2"] = "alive"
        await trio.sleep(10)
        cluster.stop_events["n2"].set()
        await trio.sleep(10 * AFTER_S)
        assert cluster.taken_over == ["n2"]
        cluster.states["n2"] = "failed"
        await trio.sleep(3 * AFTER_S)
        assert cluster.taken_over == ["n2", "n2"]
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("error", [LedgerLocked("held"), NodeError("no"), OSError("no port"), ValueError("a bug")])
async def test_takeover_error_is_retried_and_does_not_stop_node(
    tmp_path: Path, autojump_clock: MockClock, error: Exception
) -> None:
    cluster = Cluster(tmp_path)
    cluster.error = ExceptionGroup("nursery", [error])
    cluster.states["n2"] = "failed"
    async with trio.open_nursery() as nursery:
        nursery.start_soon(cluster.failovers.run)
        await trio.sleep(5 * AFTER_S)
        assert 3 <= len(cluster.taken_over) <= 5
        cluster.error = None
        await trio.sleep(3 * AFTER_S)
        assert "n2" in cluster.stop_events
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("ledger", [{"failover": False}, {"kind": "sqlite"}])
async def test_no_takeover_if_failover_is_disabled(
    tmp_path: Path, autojump_clock: MockClock, ledger: dict[str, object]
) -> None:
    cluster = Cluster(tmp_path, **ledger)
    cluster.states["n2"] = "failed"
    with trio.move_on_after(10 * AFTER_S):
        await cluster.failovers.run()
    assert cluster.taken_over == []


async def test_unowned_ledger_is_taken_over_although_gossip_never_saw_its_host(
    tmp_path: Path, autojump_clock: MockClock, unowned: set[str]
) -> None:
    cluster = Cluster(tmp_path)
    unowned.add("n9")
    with trio.move_on_after(3 * AFTER_S):
        await cluster.failovers.run()
    assert cluster.taken_over == ["n9"]


def test_unowned_ledger_is_left_to_a_host_that_appears_in_time() -> None:
    planner = FailoverPlanner("n1", AFTER_S)
    assert planner.due_homes(0.0, {}, ["n2"]) == []
    assert planner.due_homes(AFTER_S + DISCOVERY_S, {"n2": "down"}, ["n2"]) == []


def test_failover_config_uses_home_name_and_separate_resources(tmp_path: Path) -> None:
    local_config = make_config(tmp_path)
    config = failover_config(local_config, "n2", ("127.0.0.1", 7946))
    assert config.node_name == "n2"
    assert config.data_dir == tmp_path / "stand_ins" / "n2"
    assert config.socket_path == tmp_path / "run" / "n2.sock"
    assert config.cluster.seeds == ("127.0.0.1:7946",)
    assert len({config.api.port, config.gossip.port, local_config.api.port, local_config.gossip.port}) == 4
    assert config.runtime.kind == "process"
    assert config.gateway.listen is None
    assert not config.ledger.failover
    assert config.ledger.kind == "etcd"


@pytest.mark.parametrize("name", ["../n2", "", "N2", "a/b"])
def test_invalid_node_name_gets_no_directory(tmp_path: Path, name: str) -> None:
    with pytest.raises(InvalidConfig):
        failover_config(make_config(tmp_path), name, ("127.0.0.1", 7946))


@pytest.mark.parametrize(
    ("settings", "field"),
    [
        ({"kind": "etcd", "etcd_urls": []}, "ledger.etcd_urls"),
        ({"etcd_urls": ["10.0.0.5:2379"]}, "ledger.etcd_urls"),
        ({"etcd_password_file": "/x"}, "ledger.etcd_password_file"),
        ({"etcd_key_file": "/x"}, "ledger.etcd_key_file"),
        ({"etcd_prefix": "fofoca"}, "ledger.etcd_prefix"),
    ],
)
def test_invalid_ledger_setting_error_names_the_field(settings: dict[str, object], field: str) -> None:
    with pytest.raises(InvalidConfig) as refused:
        from_tables({"ledger": settings})
    assert refused.value.field == field
