"""`fofoca node check` lists the new defaults that affect a host, until its cluster version has risen."""

import os

import pytest

from node.agent import new_defaults
from node.config.agent import from_tables

UNAFFECTED = {
    "cluster": {"key_file": "/key"},
    "network": {"proxy_accounts": ["www-data"]},
    "notify": {"urls": False},
}


@pytest.fixture
def meanings(tmp_path, monkeypatch):
    """Return a function that checks a host of root with LXC, some settings and a cluster version."""
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(new_defaults, "lxc_problems", list)

    def check(version=10, **tables):
        if version:
            (tmp_path / "ledger.db").touch()
            (tmp_path / "cluster-version").write_text(f"{version}\n")
        config = from_tables({"node": {"data_dir": str(tmp_path)}, **UNAFFECTED, **tables})
        return [finding.meaning for finding in new_defaults.check_new_defaults(config)]

    return check


@pytest.mark.parametrize(
    ("tables", "expected"),
    [
        ({}, []),
        ({"cluster": {}}, ["need a token"]),
        ({"api": {"host": "10.0.0.1"}}, ["need TLS"]),
        ({"api": {"host": "10.0.0.1", "allow_plain_text": True}}, []),
        ({"api": {"host": "10.0.0.1", "tls_cert": "/c", "tls_key": "/k"}}, []),
        ({"network": {}}, ["their own containers"]),
        ({"runtime": {"kind": "process"}}, ["has an image", "regular user"]),
        ({"notify": {}}, ["published ports"]),
        ({"notify": {"use_proxy": True}}, ["published ports", "CONNECT"]),
        ({"notify": {"use_proxy": True, "proxy_hosts": ["hooks.example"]}}, ["published ports"]),
    ],
)
def test_only_the_changes_that_affect_a_host_are_listed(meanings, tables, expected):
    assert meanings(version=0, **tables) == []
    assert all(text in meaning for text, meaning in zip(expected, meanings(**tables), strict=True))
    assert meanings(version=11, **tables) == []


def test_host_without_lxc_is_warned_that_its_agent_will_not_start(meanings, monkeypatch):
    monkeypatch.setattr(new_defaults, "lxc_problems", lambda: ["lxc-execute is not installed"])
    assert meanings()[0] == "from cluster version 11, its agent does not start"
