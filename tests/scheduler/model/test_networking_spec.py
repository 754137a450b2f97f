"""Tests for validating a job's network options, and for the node requirements that they imply."""

from typing import Any

import msgspec
import pytest

from fofoca.value_syntax import parse_port
from scheduler.model.errors import InvalidSpec
from scheduler.model.job import ArrayRange, JobSpec
from scheduler.model.resources import Resources
from scheduler.model.spec.gang import Gang
from scheduler.model.spec.networking import Networking, Publish, check
from scheduler.model.validate import validate
from scheduler.placement.requirements import requirements


@pytest.mark.parametrize(
    ("fields", "named"),
    [
        ({"publish": (Publish(port=0),)}, "networking.publish.port"),
        ({"hostname": "a.b"}, "networking.hostname"),
        ({"hostname": "-a"}, "networking.hostname"),
        ({"hostname": "a" * 64}, "networking.hostname"),
        ({"publish": (Publish(port=80, host_port=70_000),)}, "networking.publish.host_port"),
        (
            {"publish": (Publish(port=80, host_port=9000), Publish(port=81, host_port=9000))},
            "9000/tcp.* each host port only once",
        ),
        ({"publish": (Publish(port=80),) * 257}, "networking.publish"),
        ({"rate_in": 10}, "networking.rate_in"),
        ({"rate_out": -1}, "networking.rate_out"),
        ({"mac": "00:11:22:33:44:55"}, "networking.mac"),
        ({"mac": "03:11:22:33:44:55"}, "networking.mac"),
        ({"mtu": 500}, "networking.mtu"),
        ({"networks": ("a", "a")}, "networking.networks"),
        ({"networks": ("../x",)}, "networking.networks"),
        ({"traffic_class": "1:10"}, "networking.traffic_class"),
    ],
)
def test_invalid_field_is_named_in_error(fields: dict[str, Any], named: str) -> None:
    with pytest.raises(InvalidSpec, match=named):
        check(Networking(**fields))


def test_network_options_become_node_requirements() -> None:
    requested = Networking(
        publish=(Publish(port=80),),
        rate_in=5_000,
        networks=("storage",),
        traffic_class="bulk",
        ipv6=True,
        mac="02:00:00:00:00:01",
    )
    check(requested)
    job = JobSpec("a", ("true",), Resources(1, 1 << 20))
    assert [
        (requirement.label, *requirement.values)
        for requirement in requirements(msgspec.structs.replace(job, networking=requested))
    ] == [
        ("network", "publish"),
        ("network", "rates"),
        ("network", "mac"),
        ("network", "ipv6"),
        ("networks", "storage"),
        ("classes", "bulk"),
    ]
    assert requirements(job) == ()


def test_published_ports_use_docker_syntax() -> None:
    assert parse_port("8080:80") == {"port": 80, "host_port": 8080}
    assert parse_port("53/udp") == {"port": 53, "protocol": "udp"}


def test_shared_network_requires_gang_and_node_support() -> None:
    alone = JobSpec("a", ("true",), Resources(1, 1 << 20), network="shared")
    with pytest.raises(InvalidSpec, match="Only the tasks of a gang"):
        validate(alone)
    gang = msgspec.structs.replace(alone, gang=Gang(nodes=2, tasks_per_node=2))
    validate(gang)
    (requested,) = requirements(gang)
    assert (requested.label, requested.values) == ("network", ("shared",))
    assert requirements(msgspec.structs.replace(gang, network="bridge")) == ()


def test_container_reuse_requires_array_without_network() -> None:
    array = JobSpec("a", ("true",), Resources(1, 1 << 20), array=ArrayRange(0, 9), network="none", reuse=True)
    validate(array)
    for wrong in ({"array": None}, {"network": "bridge"}):
        with pytest.raises(InvalidSpec, match="an array with `--network none`"):
            validate(msgspec.structs.replace(array, **wrong))
