"""The host check tries the network rules, a volume and etcd."""

import os
import subprocess

import pytest

from node.agent.host_trials import run_trials, try_etcd, try_network_rules, try_volume
from node.config.agent import AgentConfig, from_tables
from node.config.sections import FilesSection
from node.host.mounts import mount_calls
from node.host.preflight.host_view import HostView
from node.network import packet_queue, rules


def test_etcd_that_cannot_run_is_a_warning(tmp_path, monkeypatch):
    (tmp_path / "etcd").touch(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    finding = try_etcd()
    assert finding.severity == "warning"
    assert "fails to run" in finding.found


@pytest.mark.root
def test_rules_are_loaded_without_changing_the_host(monkeypatch):
    assert try_network_rules(AgentConfig()).severity == "ok"
    all_rules = rules.all_rules
    monkeypatch.setattr(rules, "all_rules", lambda *parts: f"{all_rules(*parts)}\nadd table inet trial_marker")
    assert try_network_rules(AgentConfig()).severity == "ok"
    assert b"trial_marker" not in subprocess.check_output(["nft", "list", "tables"])
    monkeypatch.setattr(rules, "all_rules", lambda *_: "syntax of a later release")
    assert try_network_rules(AgentConfig()).severity == "error"


@pytest.mark.root
@pytest.mark.parametrize(("mode", "severity"), [("routed", "error"), ("nat", "ok")])
def test_only_routed_mode_needs_a_packet_queue(monkeypatch, mode, severity):
    config = from_tables({"network": {"mode": mode}})
    assert try_network_rules(config).severity == "ok"
    monkeypatch.setattr(packet_queue, "NETFILTER", 30)  # The kernel has no such protocol.
    finding = try_network_rules(config)
    assert finding.severity == severity
    assert ("nfnetlink_queue" in finding.found) == (mode == "routed")


@pytest.mark.root
def test_volumes_on_a_file_system_without_idmapped_mounts_are_reported(tmp_path):
    host = HostView(data_directory=str(tmp_path))
    assert try_volume(host).severity == "ok"
    volumes = tmp_path / "volumes"
    volumes.mkdir()
    mount_calls.mount("ramfs", volumes)
    try:
        assert f"cannot idmap {volumes}" in try_volume(host).found
    finally:
        mount_calls.detach(volumes)


@pytest.mark.parametrize(("name", "severities"), [("own", ["warning"]), ("mine", [])])
def test_volume_root_that_hides_user_volumes_is_a_warning(tmp_path, name, severities):
    config = AgentConfig(files=FilesSection(volumes={name: str(tmp_path)}))
    findings = run_trials(HostView(root=tmp_path), config)
    assert [finding.severity for finding in findings if finding.name == "volume roots"] == severities
