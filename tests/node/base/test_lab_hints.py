"""Tests for the hints about a lab's network."""

import pytest

from node.base import lab_hints


@pytest.mark.parametrize("network", ["", lab_hints.ONLINE, lab_hints.SEALED])
@pytest.mark.parametrize(
    ("output", "needs_outside"),
    [
        ("wget: bad address 'example.org'", True),
        ("wget: bad address 'www.example.org:8080'", True),
        ("curl: (6) Could not resolve host: example.org", True),
        ("wget: bad address 'db:8080'", False),
        ("wget: bad address 'web.ana.fofoca'", False),
        ("Connection refused", False),
    ],
)
def test_only_a_sealed_lab_is_blamed_and_only_for_outside_names(network, output, needs_outside, monkeypatch):
    monkeypatch.setenv(lab_hints.NETWORK_VARIABLE, network)
    assert ("--online" in lab_hints.output_hint(output)) == (needs_outside and network == lab_hints.SEALED)


def test_address_of_a_lab_node_needs_no_outside_access(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(lab_hints.NETWORK_VARIABLE, lab_hints.SEALED)
    assert not lab_hints.connection_hint("10.78.0.1")
    assert "--online" in lab_hints.connection_hint("registry.example")


def test_users_variable_shares_no_files_outside_a_lab(monkeypatch) -> None:
    monkeypatch.setenv(lab_hints.SHARED_FILES_VARIABLE, "0")
    monkeypatch.delenv(lab_hints.AGENT_VARIABLE, raising=False)
    assert not lab_hints.shares_files()
    monkeypatch.setenv(lab_hints.AGENT_VARIABLE, "1")
    assert lab_hints.shares_files()
