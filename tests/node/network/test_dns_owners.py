"""The services of directory accounts have DNS names that resolvers accept."""

from node.network.dns.names import parse_service
from node.network.dns.service_names import ServiceNames


def test_requester_resolves_own_service_even_if_another_user_has_the_same_dns_name():
    owners = ("Ana@corp.example", "ana.corp.example")
    names = ServiceNames("n1", lambda name: [(owner, []) for owner in owners], lambda key: key)
    query = parse_service("web.ana.corp.example.fofoca")
    assert [names.addresses(query, owner) for owner in (*owners, "ben")] == [
        ["Ana@corp.example/web"],
        ["ana.corp.example/web"],
        [],
    ]
