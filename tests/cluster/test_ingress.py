"""The syntax, precedence and ownership of ingress rules."""

import pytest

from cluster.ingress import IngressSettings, Route, active_routes, allowed_domains, choose_issuer, is_within
from scheduler.model.spec.ingress import parse_rule


@pytest.mark.parametrize(
    "text",
    [
        *("shop.example", "shop:80", "Shop.example:80", "*.example:80", "10.0.0.1:80", "{env.HOME}.example:80"),
        *("a.example:0", "a.example:65536", "a.example/:80", "a.example/../b:80", "a.example/{x}:80", "a.example:80\n"),
        "a." * 200 + "example:80",
    ],
)
def test_invalid_rule_is_refused(text):
    assert parse_rule(text) is None


def test_rule_has_a_host_a_path_and_a_port():
    assert parse_rule("shop.example/api/v1:8000") == ("shop.example", "/api/v1", 8000)


def test_only_the_owner_routes_a_host_and_longer_paths_come_first():
    root = Route("a.example", "", 80, "ana", "web")
    api = Route("a.example", "/api", 80, "ana", "api")
    foreign = Route("a.example", "/x", 80, "bob", "web")
    duplicate = api._replace(service="newer")
    assert active_routes([foreign, root, api, duplicate], {"a.example": "ana"}.get) == [api, root]


def test_domains_apply_to_whole_labels_and_have_a_default():
    settings = IngressSettings(domains={"ana": ("a.example",), "*": ()})
    assert (allowed_domains(settings, "ana"), allowed_domains(settings, "bob")) == (("a.example",), ())
    assert allowed_domains(IngressSettings(), "ana") is None
    assert [is_within(host, ["a.example"]) for host in ("a.example", "x.a.example", "xa.example")] == [
        True,
        True,
        False,
    ]


def test_issuer_changes_only_after_a_long_outage():
    assert choose_issuer(["n1", "n2"], {"n1": 30}) == "n1"
    assert choose_issuer(["n1", "n2"], {"n1": 300}) == "n2"


def test_mistyped_international_name_removes_only_its_own_route() -> None:
    hosts = ("xn--bcher-kva.example", "xn--bcher-kv.example", "a.xn--0.example", "xn---abc.example", "xn--99999999.a")
    routes = [Route(host, "", 80, "ana", "web") for host in hosts]
    assert active_routes(routes, lambda _: "ana") == routes[:1]
