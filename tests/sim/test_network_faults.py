"""Test delivery, loss, refusal and request failures in the simulated network."""

from collections.abc import Hashable
from typing import Any

import pytest

from sim.kernel import Kernel
from sim.network import REFUSED, SILENT, UNREACHABLE, Link, Network


class Pair:
    """Two endpoints that record what they receive. Endpoint b responds to requests."""

    def __init__(self, link: Link | None = None) -> None:
        self.kernel = Kernel(1)
        self.network = Network(self.kernel, link)
        self.received: list[tuple[Hashable, Any]] = []
        self.refused: list[Hashable] = []
        self.responses: list[Any] = []
        self.network.attach("a", on_refused=self.refused.append)
        self.network.attach("b", on_datagram=lambda *datagram: self.received.append(datagram), on_request=self.serve)
        self.mute = False

    def serve(self, source: Hashable, payload: Any, reply: Any) -> None:
        if not self.mute:
            reply(("answer", payload))

    def send_request(self, timeout_s: float = 1.0) -> list[Any]:
        self.responses.clear()
        self.network.request("a", "b", "x", self.responses.append, self.responses.append, timeout_s=timeout_s)
        self.kernel.run_until(self.kernel.now + 2)
        return self.responses

    def send(self, count: int = 1) -> int:
        self.received.clear()
        for number in range(count):
            self.network.send("a", "b", number)
        self.kernel.run_until(self.kernel.now + 1)
        return len(self.received)


def test_healthy_link_delivers_within_its_delay_bounds() -> None:
    pair = Pair(Link(0.01, 0.02))
    pair.network.send("a", "b", "x")
    pair.kernel.run_until(0.0099)
    assert not pair.received
    pair.kernel.run_until(0.02)
    assert pair.received == [("a", "x")]


def test_loss_duplication_and_reordering_follow_their_probabilities() -> None:
    assert 600 < Pair(Link(loss=0.3)).send(1000) < 800
    assert 1200 < Pair(Link(duplicate=0.3)).send(1000) < 1400
    pair = Pair(Link(reorder=0.5))
    pair.send(100)
    assert [number for _, number in pair.received] != sorted(number for _, number in pair.received)


def test_closed_endpoint_refuses_and_dead_host_is_unreachable() -> None:
    pair = Pair()
    pair.network.detach("b")
    assert pair.send() == 0
    assert pair.refused == ["b"]
    assert pair.send_request() == [REFUSED]
    pair.network.set_host("b", up=False)
    assert pair.send() == 0
    assert pair.refused == ["b"]
    assert pair.send_request() == [UNREACHABLE]


def test_request_succeeds_once_or_fails_once_with_reason() -> None:
    pair = Pair(Link(loss=0.2))
    for _ in range(50):
        assert pair.send_request() in ([("answer", "x")], [SILENT], [UNREACHABLE])
    pair.network.set_default(Link())
    assert pair.send_request() == [("answer", "x")]
    pair.mute = True
    assert pair.send_request() == [SILENT]


def test_cut_is_one_way_and_drops_messages_in_flight() -> None:
    pair = Pair(Link(0.5, 0.5))
    pair.network.send("a", "b", "under way")
    pair.kernel.run_until(0.1)
    pair.network.cut("a", "b")
    pair.kernel.run_until(1)
    assert not pair.received
    assert pair.network.reachable("b", "a")
    pair.network.restore_link("a", "b")
    assert pair.send() == 1


def test_partition_separates_only_its_groups_and_heals() -> None:
    pair = Pair()
    pair.network.partition(["a"], ["b"])
    assert pair.send() == 0
    assert pair.send_request() == [UNREACHABLE]
    assert pair.network.reachable("a", "in no group")
    pair.network.heal()
    assert pair.send() == 1


def test_cancelled_request_invokes_no_callback() -> None:
    pair = Pair()
    pair.network.request("a", "b", "x", pair.responses.append, pair.responses.append, timeout_s=1).cancel()
    pair.kernel.run_until(5)
    assert pair.responses == []


@pytest.mark.parametrize("wrong", [{"loss": 1.5}, {"delay_min_s": 2.0}, {"reorder": -0.1}])
def test_invalid_link_parameters_are_rejected(wrong: dict[str, float]) -> None:
    with pytest.raises(ValueError, match=r"must|probability"):
        Link(**wrong)
