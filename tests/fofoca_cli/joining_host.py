"""Fixtures for tests of the commands that create or join a cluster."""

import pytest

from fofoca.transport.agents import Agents, ApiResponse
from fofoca_cli.commands import host_start
from node.peers.joining import host_setup
from node.peers.joining.invitation import Invitation, Newcomer, Welcome

KEY = "MDEyMzQ1Njc4OTAxMjM0NTY3ODkwMTIzNDU2Nzg5MDE=\n"


@pytest.fixture
def welcoming(monkeypatch):
    """Fake a cluster that accepts one invitation, and a host that passes its checks and has no service manager."""
    invitation = Invitation.new()
    join_requests = []

    def respond(self, path, body, **query):
        join_requests.append(invitation.decrypt(body, Newcomer))
        welcome = Welcome("main", KEY, ("192.168.1.11:7946",), 7946, 8642, "10.77.2.0/24", routed=True)
        return ApiResponse(200, {}, invitation.encrypt(welcome))

    monkeypatch.setattr(Agents, "post_bytes", respond)
    monkeypatch.setattr(host_start, "check_host", lambda former, force: None)
    monkeypatch.setattr(host_setup, "has_service_manager", lambda: False)
    return invitation, join_requests
