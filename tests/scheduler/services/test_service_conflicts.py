"""Services that compete for an address or a published port."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from scheduler.model.errors import OperationNotAllowed
from scheduler.model.events import PinServiceAddress
from scheduler.model.spec.networking import Networking, Publish
from tests.scheduler.services.test_services import KEY, ServiceCluster, version


def test_service_address_choice_is_replicated_and_survives_updates() -> None:
    cluster = ServiceCluster()
    cluster.deploy(1)
    cluster.world.hosts["n2"].post(PinServiceAddress(KEY, 2))
    cluster.world.hosts["n1"].post(PinServiceAddress(KEY, 1))
    cluster.deploy(2)
    cluster.advance(1.0)
    assert [cluster.agent(each).service_address_steps() for each in cluster.world.hosts] == [{KEY: 1}] * 3


def test_port_conflict_names_the_other_service_only_to_its_owner_and_to_operators() -> None:
    cluster = ServiceCluster(1)
    first = cluster.deploy_event(
        replace(version(1), networking=Networking(publish=(Publish(port=80, host_port=8088),)))
    )
    cluster.request(first)
    for owner, operator, named in (
        ("ana", False, "service web[.]"),
        ("bob", False, "another user's service[.]"),
        ("bob", True, "service web of user ana[.]"),
    ):
        with pytest.raises(OperationNotAllowed, match=f"Port 8088/tcp is already published by {named}"):
            cluster.handle_directly(replace(first, owner=owner, name="second", operator=operator))
