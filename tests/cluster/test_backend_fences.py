"""A former instance's address and ports stay fenced until every host has dropped its routes to them."""

from cluster.address_book import AddressBook, Misrouted, TaskAddresses
from cluster.backend_fences import BackendFences, FenceState

ADDRESS = "10.77.1.2"
PORT = ("tcp", 20000)


def after_reboot() -> BackendFences:
    fences = BackendFences(FenceState(can_confirm=True), containers=())
    fences.hold("1.0.1", {ADDRESS: "ana/shop", PORT: "ana/shop:80"})
    return BackendFences(fences.state, containers=())


def test_port_is_reserved_until_the_last_host_confirms():
    fences = after_reboot()
    version = fences.state.version

    fences.on_routes("n1", version, [])
    fences.on_routes("n3", version, [(PORT, "ana/shop:80")])
    assert not fences.lift(["n1", "n3"])
    assert fences.reserved_ports() == {PORT: "ana/shop:80"}

    fences.on_routes("n3", version, [])
    assert fences.lift(["n1", "n3"])
    assert not fences.reserved_ports()


def test_port_is_fenced_when_the_next_agent_finds_its_instance_without_it():
    stored = FenceState(held={"1.0.1": {ADDRESS: "ana/shop", PORT: "ana/shop:80"}}, can_confirm=True)
    fences = BackendFences(stored, containers=["1.0.1"])

    fences.hold("1.0.1", {ADDRESS: "ana/shop"})

    assert fences.reserved_ports() == {PORT: "ana/shop:80"}
    assert fences.stale_addresses("n1") == []


def test_response_to_an_earlier_request_lifts_no_later_fence():
    fences = after_reboot()
    version = fences.state.version
    fences.hold("2.0.1", {ADDRESS: "bob/blog"})
    fences.release("2.0.1")

    fences.on_routes("n1", version, [])

    assert fences.stale_addresses("n1") == [ADDRESS]


def test_address_that_two_services_have_used_is_fenced_for_both():
    fences = after_reboot()
    fences.hold("2.0.1", {ADDRESS: "bob/blog"})
    fences.release("2.0.1")

    fences.hold("3.0.1", {ADDRESS: "bob/blog"})

    assert fences.stale_addresses("n1") == [ADDRESS]


def test_exchange_in_a_healing_partition_does_not_admit_a_host_with_a_stale_route():
    fences = after_reboot()
    book = AddressBook(("10.77.1.0/24",), 0, {}, fences.stale_addresses)
    peer = AddressBook(("10.77.2.0/24",), 0, {})
    book.attach("2.0.1", 7, (TaskAddresses("bob", 2, 0, (ADDRESS,)),), 0.0)
    book.set_peer("n1", ("10.77.2.0/24",), is_polled=False)
    book.set_host("n1", "192.0.2.1")
    peer.set_peer("n2", ("10.77.1.0/24",), is_polled=False)

    request = book.request("n1")
    assert book.on_response("n1", request, peer.on_request("n2", request))
    assert Misrouted("192.0.2.1", ADDRESS) in book.entries()

    fences.on_routes("n1", fences.state.version, [])
    book.update_misrouted(["n1"])
    assert Misrouted("192.0.2.1", ADDRESS) not in book.entries()
