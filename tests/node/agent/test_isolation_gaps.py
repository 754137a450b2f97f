"""A node that lacks a protection accepts no new tasks, unless its operator has accepted that."""

import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from fofoca.discovery import IN_LAB
from node.agent import isolation_gaps
from node.agent.host_trials import run_trials
from node.agent.isolation_gaps import GapWatch, check_gaps
from node.base import lab_hints
from node.config.agent import AgentConfig
from node.config.host import HostSection
from node.config.resources import ResourcesSection
from node.config.sections import RuntimeSection, SecuritySection
from node.host.cgroups.devices import can_load_filter
from node.host.preflight.checks import Severity
from node.host.preflight.host_view import HostView
from scheduler.model.cluster_version import ActiveVersion
from scheduler.model.report import FAULT_CHARS_MAX

LOGIN = AgentConfig(host=HostSection(isolation="login"))
SWAP = {"proc/swaps": "Filename Type Size Used Priority\n/swap file 1 0 -2\n"}
V2 = {"sys/fs/cgroup/cgroup.controllers": "memory", "sys/fs/cgroup/init.scope/memory.max": "max"}
GPU = {"dev/nvidia0": ""}
SUB_IDS = {"etc/subgid": "ana:165536:65536\n# a comment\nbroken\nbo:x:1\n"}


def host_with(root: Path, files: dict[str, str]) -> HostView:
    for path, text in files.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(text)
    return HostView(root)


def accepting(*names: str) -> AgentConfig:
    return replace(LOGIN, security=SecuritySection(accept_missing=names))


def fault(host: HostView, config: AgentConfig, apparmor_error: str = "", version: int = 11) -> str:
    return GapWatch(host, config, apparmor_error, ActiveVersion(version)).fault()


@pytest.mark.parametrize(
    ("name", "files", "apparmor_error"),
    [
        ("apparmor", {}, "apparmor_parser is not installed"),
        ("device-filter", GPU, ""),
        ("swap-limit", SWAP, ""),
        ("swap-limit", SWAP | V2, ""),
        ("private-ids", SUB_IDS, ""),
        ("private-ids", {"etc/subuid": "ana:99999:2"}, ""),
    ],
)
def test_gap_stops_new_tasks_until_accepted(
    tmp_path: Path, name: str, files: dict[str, str], apparmor_error: str
) -> None:
    host = host_with(tmp_path, files)
    reason = fault(host, LOGIN, apparmor_error)
    assert f'add "{name}" to security.accept_missing' in reason
    assert len(reason) <= FAULT_CHARS_MAX
    assert fault(host, accepting(name), apparmor_error) == ""
    assert fault(host, LOGIN, apparmor_error, version=10) == "", "`node check` reports it before it applies"
    for config, severity in ((LOGIN, Severity.ERROR), (accepting(name), Severity.NOTE)):
        assert [(gap.name, gap.severity) for gap in check_gaps(host, config, apparmor_error)] == [(name, severity)]


@pytest.mark.parametrize(
    "files",
    [
        {"proc/swaps": "Filename Type Size Used Priority\n"},
        GPU | {"sys/fs/cgroup/devices/devices.list": ""},
        SWAP | {"sys/fs/cgroup/memory/memory.memsw.limit_in_bytes": ""},
        SWAP | V2 | {"sys/fs/cgroup/init.scope/memory.swap.max": "max"},
        {"etc/subuid": "root:100000:65536\nana:200000000:65536\nbo:99999:1\n"},
    ],
)
def test_host_without_gaps_accepts_tasks(tmp_path: Path, files: dict[str, str]) -> None:
    assert fault(host_with(tmp_path, files), LOGIN) == ""


def test_only_the_login_profile_with_assignable_devices_needs_the_device_filter(tmp_path: Path) -> None:
    host = HostView(tmp_path)
    assert fault(host, replace(LOGIN, resources=ResourcesSection(extra={"licence": "2"}))) == ""
    assert fault(host, replace(LOGIN, resources=ResourcesSection(extra={"fpga": "/dev/fpga0"})))
    assert fault(host_with(tmp_path, GPU), AgentConfig()) == ""
    assert bool(fault(host_with(tmp_path, V2), LOGIN)) != can_load_filter()


@pytest.mark.root
@pytest.mark.lxc
def test_device_filter_loads_for_root_but_not_in_a_user_namespace() -> None:
    if Path("/proc/self/uid_map").read_text().split() != ["0", "0", str(2**32 - 1)]:
        return
    descriptors = os.listdir("/proc/self/fd")
    assert can_load_filter()
    assert os.listdir("/proc/self/fd") == descriptors
    code = "from node.host.cgroups.devices import can_load_filter; print(can_load_filter())"
    assert subprocess.check_output(["unshare", "--map-root-user", sys.executable, "-c", code]) == b"False\n"


def test_gap_can_open_and_close_while_the_agent_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    watch = GapWatch(HostView(tmp_path), LOGIN, "", ActiveVersion(11))
    assert watch.fault() == ""
    host_with(tmp_path, SUB_IDS)
    assert watch.fault() == "", "the files are not read for every report"
    monkeypatch.setattr(isolation_gaps, "REFRESH_S", 0)
    assert "private-ids" in watch.fault()
    (tmp_path / "etc/subgid").unlink()
    assert watch.fault() == ""


@pytest.mark.parametrize("variable", [lab_hints.AGENT_VARIABLE, IN_LAB])
def test_lab_accepts_all_gaps_unless_it_lists_some(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, variable: str
) -> None:
    monkeypatch.setenv(variable, "1")
    host = host_with(tmp_path, SWAP | SUB_IDS)
    assert fault(host, LOGIN) == ""
    assert "private-ids" in fault(host, accepting("swap-limit"))


def test_node_check_only_warns_before_the_host_is_configured(tmp_path: Path) -> None:
    host = host_with(tmp_path, SUB_IDS)
    (gap,) = (finding for finding in run_trials(host, AgentConfig()) if finding.name == "private-ids")
    assert gap.severity is Severity.WARNING
    assert "ana" in gap.found
    assert "first_user_id" in gap.fix
    plain = AgentConfig(runtime=RuntimeSection(kind="process"))
    assert "private-ids" not in {finding.name for finding in run_trials(host, plain)}
