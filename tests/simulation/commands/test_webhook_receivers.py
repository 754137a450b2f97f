"""In the cluster, a webhook may call only published ports, the ingress and its owner's tasks.

The tests evaluate the agents' policy, and open no connection.
"""

from ipaddress import ip_address

import pytest

from cluster.ingress import IngressSettings, NodeReport
from node.agent.notify.addresses import parse_address
from node.agent.notify.cluster_access import TIMEOUT_S
from node.agent.notify.errors import DeliveryError
from node.agent.notify.web import ADDRESS_TIMEOUT_S_MIN
from node.network.pools import QUARANTINE_MIN_S
from tests.simulation.cluster import IMAGE, HostSpec
from tests.simulation.commands.shell import with_shell
from tests.simulation.edges.process import current_host
from tests.simulation.task_network import address


def may_call(shell, owner, target, port, home="n1"):
    host = shell.cluster.hosts[home]
    policy = host.parts.notifier._address_policy
    receiver = parse_address(target)

    async def check():
        try:
            await policy.require_open(receiver, port, owner)
        except DeliveryError as error:
            if not error.retryable:
                raise
            return False
        return not policy.blocked_reason(receiver)

    return shell.call(host.call, check)


def start_task(shell, node, *options):
    job = shell.submit("--image", IMAGE, "--constraint", f"node={node}", *options, "serve")
    shell.advance(3)
    return address(shell.running(job)[0])


def other_addresses(monkeypatch):
    """Give each host a second address and an IPv6 address."""

    def addresses():
        number = current_host().name[1:]
        return [current_host().address, f"198.51.100.{number}", f"2001:db8::{number}"]

    for module in ("node.driver.host_list", "node.agent.notify.cluster_access"):
        monkeypatch.setattr(f"{module}.host_addresses", addresses)


@pytest.mark.parametrize("mode", ["routed", "nat"])
@with_shell
def test_only_the_owner_calls_a_container_or_service(shell, mode):
    shell.start_cluster([HostSpec(config={"network": {"mode": mode, "service_pool": "10.96.0.0/12"}})] * 2)
    ana = shell.with_token("ana")
    near, far = start_task(ana, "n1"), start_task(ana, "n2")
    ana.ok("service", "deploy", "db", "--image", IMAGE, "--", "serve")
    service = ana.api().get_service("db").json()["address"]

    assert [may_call(shell, "ana", target, 80) for target in (near, service, far)] == [True, True, mode == "routed"]
    for target in (near, far, service, f"::ffff:{far}"):
        assert not may_call(shell, "eve", target, 80), target
    for unused in (ip_address(far) + 100, ip_address(service) + 1):
        assert not may_call(shell, "ana", str(unused), 80), unused
    assert may_call(shell, "eve", "203.0.113.9", 80)


@with_shell
def test_nodes_offer_only_their_published_ports_and_the_ingress(shell, monkeypatch):
    with monkeypatch.context() as patch:
        other_addresses(patch)
        shell.start_cluster([HostSpec()] * 2)
        ana = shell.with_token("ana")
        start_task(ana, "n2", "--publish", "8001:80")
        ana.ok("service", "deploy", "web", "--image", IMAGE, "--publish", "8002:80", "--", "serve")
        ana.ok("service", "deploy", "db", "--image", IMAGE, "--publish", "8003:80:loopback", "--", "serve")
        ingress = shell.cluster.hosts["n2"].parts.cluster_access.ingress
        on_n2 = shell.cluster.hosts["n2"].call
        shell.call(on_n2, ingress.stored_settings.update, "default", lambda _: IngressSettings(nodes=("n2",)))
        shell.call(on_n2, ingress.reports.update, "n2", lambda _: NodeReport("192.0.2.2", True, {}))

        def open_ports(target):
            return [port for port in (22, 443, 8001, 8002, 8003, 8642) if may_call(shell, "eve", target, port)]

        assert open_ports("192.0.2.1") == open_ports("198.51.100.1") == [8002]
        assert open_ports("192.0.2.2") == open_ports("::ffff:198.51.100.2") == [443, 8001, 8002]
        assert open_ports("2001:db8::2") == [443], "the containers have no IPv6 addresses"
        for host in shell.cluster.hosts.values():
            backends = host.base.network.backend_ports()
            assert not any(may_call(shell, "eve", host.address, port) for _, port in backends)
        assert open_ports("10.129.0.1") == open_ports("10.130.0.1") == [], "the bridges' addresses"


@with_shell
def test_addresses_of_a_silent_node_stay_closed_after_a_restart(shell, monkeypatch):
    with monkeypatch.context() as patch:
        other_addresses(patch)
        networks = {"networks": {"storage": "fofoca1 10.90.2.0/24"}}
        shell.start_cluster([HostSpec(), HostSpec(config={"network": networks})])
        shell.advance(5)
        for host in shell.cluster.hosts.values():
            host.power_cut()
        shell.start_hosts("n1")
        for target in ("192.0.2.2", "198.51.100.2", "2001:db8::2", "10.130.0.7", "10.90.2.7"):
            assert not may_call(shell, "eve", target, 80), target


@with_shell
def test_other_nodes_are_not_asked_before_cluster_version_11(shell):
    shell.start_cluster([HostSpec()] * 2)
    far = start_task(shell.with_token("ana"), "n2")
    shell.cluster.hosts["n1"].parts.driver.machine.version._number = 10
    assert [may_call(shell, "eve", target, 80) for target in ("192.0.2.2", "192.0.2.1", far)] == [True, False, False]


def test_checked_address_cannot_get_a_new_owner_before_the_connection():
    assert TIMEOUT_S + ADDRESS_TIMEOUT_S_MIN <= QUARANTINE_MIN_S
