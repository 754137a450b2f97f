"""Tests for the output of `fofoca node ls`, `fofoca node members` and `fofoca image`."""

import json
from collections.abc import Callable
from typing import Any

import pytest

from fofoca_cli.commands.nodes import print_overcommit

NODE = {
    "name": "n1", "number": 1, "state": "alive", "capacity": {"cpu_milli": 4000, "memory_bytes": 4 << 30},
    "allocatable": {"cpu_milli": 4000, "memory_bytes": 4 << 30}, "used": {"cpu_milli": 33, "memory_bytes": 64 << 20},
    "committed": {"cpu_milli": 1000, "memory_bytes": 1 << 30}, "containers": 3, "leader": True, "accepting": False,
    "labels": {"disk": "ssd", "gpu": ""},
}  # fmt: skip
MEMBER = {
    "name": "n2", "host": "10.0.0.2", "port": 7946, "state": "suspect", "incarnation": 4,
    "boot_epoch": 9, "since_s": 130.5,
}  # fmt: skip


def test_nodes_shows_utilization(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("GET", "/v1/nodes", [NODE])
    row = fofoca("nodes").out.splitlines()[1]
    for word in ("n1", "alive", "1/4", "1G/4G", "█▎···", "33m", "64M", "queue leader, cordoned, disk=ssd, gpu"):
        assert word in row
    assert json.loads(fofoca("nodes", "--json").out) == [NODE]
    agent.prepare("GET", f"/v1/nodes/{NODE['name']}", NODE)
    tasks = [{"index": index, "node": node, "state": "running"} for index, node in enumerate(["n9", NODE["name"]])]
    agent.prepare("GET", "/v1/jobs", [{"id": 1001, "name": "a", "owner": "ana", "asked": None, "listed": tasks}])
    shown = fofoca("nodes", str(NODE["name"])).out.splitlines()
    assert (shown[1], shown[4].split()) == (row, ["1001.1", "a", "ana"])


def test_nodes_marks_plain_process_and_failed_over_nodes(fofoca: Callable[..., Any], agent: Any) -> None:
    plain = {"runtime": "process"}
    failover = {"runtime": "process", "stand-in": "n1"}
    lost = {**NODE, "state": "failed", "labels": failover}
    nodes = [
        {**NODE, "labels": plain},
        {**lost, "stand_in": "n1", "leader": True},
        {**lost, "stand_in": "", "leader": False},
    ]
    agent.prepare("GET", "/v1/nodes", nodes)
    _, first, second, third = fofoca("nodes").out.splitlines()
    assert first.endswith("no containers")
    assert second.endswith("  queue leader (running on n1), n1 manages the records of its jobs")
    assert "/" not in second, "the amounts that a stand-in reports are not the host's"
    assert "n1" not in third.removeprefix(str(NODE["name"])), "its stand-in is lost, too"


def test_typical_node_row_fits_80_columns(fofoca: Callable[..., Any], agent: Any) -> None:
    committed = {"cpu_milli": 12_500, "memory_bytes": 123_456_789_012}
    allocatable = {"cpu_milli": 64_000, "memory_bytes": 270_000_000_000}
    used = {"cpu_milli": 12_345, "memory_bytes": 99_456_789_012}
    node = {**NODE, "allocatable": allocatable, "committed": committed, "used": used, "accepting": True, "labels": {}}
    agent.prepare("GET", "/v1/nodes", [node, {**node, "name": "n12", "containers": 1234, "leader": False}])
    lines = fofoca("nodes").out.splitlines()
    assert max(map(len, lines)) <= 80, lines


def test_feature_labels_are_shown_only_with_labels_option(fofoca: Callable[..., Any], agent: Any) -> None:
    labels = {"disk": "ssd", "limits": "rlimits,swap", "max.mtu": "1500", "network": "ipv6", "kernel": "6.1"}
    agent.prepare("GET", "/v1/nodes", [{**NODE, "labels": labels}, {**NODE, "name": "n2", "labels": labels}])
    (_, row, _) = fofoca("nodes").out.splitlines()
    assert row.endswith("queue leader, cordoned, disk=ssd")
    agent.prepare("GET", "/v1/nodes", [{**NODE, "labels": labels}, {**NODE, "name": "n2", "labels": labels}])
    rows = [line.split() for line in fofoca("nodes", "--labels").out.splitlines()[1:]]
    assert rows == [[label, value, "n1,n2"] for label, value in sorted(labels.items())]


def test_nodes_shows_version_if_reported(fofoca: Callable[..., Any], agent: Any) -> None:
    newer = {**NODE, "name": "n2", "leader": False, "labels": {"fofoca": "0.1.0+965.gc555c3f4"}}
    agent.prepare("GET", "/v1/nodes", [NODE, newer])
    _, older_row, row = fofoca("nodes").out.splitlines()
    assert older_row.endswith("disk=ssd, gpu")
    assert row.endswith("cordoned, 0.1.0+965")


def test_overcommit_is_shown_per_node_and_in_total_for_live_nodes(fofoca: Callable[..., Any], agent: Any) -> None:
    learns = {"permitted": {"cpu": 3.0, "memory": 1.0}, "learns": ["cpu"], "sure": 1.0}
    trained = {**NODE, **learns, "peak": {"cpu_milli": 500, "memory_bytes": 1 << 30}, "pressure": {"cpu": 0.2}}
    lost = {**trained, "name": "n3", "state": "failed"}
    agent.prepare("GET", "/v1/nodes", [trained, {**trained, "name": "n2", "pressure": {"cpu": 0.4}, "sure": 0.5}, lost])
    rows = [line.split() for line in fofoca("nodes", "--overcommit").out.splitlines()[1:]]
    assert rows[0] == ["n1", "cpu", "4", "12", "learned", "1", "33m", "500m", "100%", "20%"]
    assert rows[-2] == ["(all)", "cpu", "8", "24", "learned", "2", "66m", "1", "50%", "40%"]
    assert rows[-1] == ["(all)", "memory", "8G", "8G", "x1", "2G", "128M", "2G", "50%", "-"]


def test_headroom_is_shown_on_a_terminal(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    older = {**NODE, "permitted": {"cpu": 1.0, "memory": 2.0}}
    short_of_cpu = {**older, "headroom": {"cpu_milli": -500, "memory_bytes": 150 << 20}}
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    monkeypatch.setenv("NO_COLOR", "1")
    print_overcommit([short_of_cpu, older])
    column = [line.split()[-1] for line in capsys.readouterr().out.splitlines()]
    assert column == ["HEADROOM", "0", "150M", "-", "-", "0", "150M"]


def test_members_shows_address_state_and_age(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("GET", "/v1/members", [MEMBER, {**MEMBER, "name": "n1"}])
    lines = fofoca("members").out.splitlines()
    assert [line.split()[0] for line in lines] == ["NODE", "n1", "n2"]
    assert lines[2].split() == ["n2", "10.0.0.2:7946", "suspect", "2m", "4", "9"]


def test_directory_is_imported_as_tar(fofoca: Callable[..., Any], agent: Any, tmp_path: Any) -> None:
    (tmp_path / "bin").mkdir()
    stored = {"name": "x", "tag": "1", "digest": "sha256:b", "size_bytes": 10}
    agent.prepare("PUT", "/v1/images/x:1", stored)
    result = fofoca("image", "import", "x:1", str(tmp_path))
    assert (result.out, result.err) == ("x:1  sha256:b  10\n", "note: 10 is the image's size in bytes\n")
    assert agent.requests[0][2][257:262] == b"ustar"


def test_failed_export_leaves_no_file(fofoca: Callable[..., Any], agent: Any, tmp_path: Any) -> None:
    out = tmp_path / "x.tar"
    assert fofoca("image", "export", "x", "-o", str(out)).code == 2
    assert list(tmp_path.iterdir()) == []
