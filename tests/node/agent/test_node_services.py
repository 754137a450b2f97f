"""Tests that a node never gives a service a port on which a host program listens."""

from typing import Any

import pytest

from node.agent import services
from node.agent.services import NodeServices
from node.network.services.service_ports import ServiceRoute

SSH = ("tcp", 22)
WEB = ("tcp", 8088)
ROUTES = {SSH: ServiceRoute((("10.77.1.2", 22),)), WEB: ServiceRoute((("10.77.1.2", 80),))}


def test_service_does_not_take_port_used_by_host_program(monkeypatch: pytest.MonkeyPatch) -> None:
    listening = {SSH}
    monkeypatch.setattr(services, "listening_ports", lambda _gateways: frozenset(listening))
    driver: Any = type("Driver", (), {"machine": None, "post": None})
    node = NodeServices("n1", driver, control=driver, network=None)
    assert set(node._without_busy_ports(ROUTES)) == {WEB}
    listening.add(WEB)  # the agent itself listens on loopback
    assert set(node._without_busy_ports(ROUTES)) == {WEB}
    listening.remove(SSH)
    assert set(node._without_busy_ports(ROUTES)) == {SSH, WEB}
