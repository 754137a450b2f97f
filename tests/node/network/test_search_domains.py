"""Tests for a container's DNS search domains and for detecting the uplink's MTU."""

from pathlib import Path

import pytest

from node.network.bridges import MTU_DEFAULT, uplink_mtu
from node.network.dns.search_domains import search_domains

CLUSTER_DOMAINS = ("job-1.fofoca", "fofoca")


@pytest.mark.parametrize(
    ("text", "further"),
    [
        ("nameserver 10.0.0.1\n", ""),
        ("search a.example b.example\nnameserver 10.0.0.1\n", " a.example b.example"),
        ("search old.example\ndomain new.example\n", " new.example"),
        ("search . fofoca c.example\n", " c.example"),
        ("search a b c d e f\n", " a b c d"),
        (f"search {'x' * 240} b\n", " b"),
    ],
)
def test_host_search_domains_follow_cluster_domains_within_libc_limits(tmp_path: Path, text: str, further: str) -> None:
    (tmp_path / "resolv.conf").write_text(text)
    assert search_domains(CLUSTER_DOMAINS, tmp_path / "resolv.conf") == " ".join(CLUSTER_DOMAINS) + further


def test_host_without_resolv_conf_adds_no_search_domains(tmp_path: Path) -> None:
    assert search_domains(CLUSTER_DOMAINS, tmp_path / "resolv.conf") == " ".join(CLUSTER_DOMAINS)


def test_mtu_comes_from_best_default_route(tmp_path: Path) -> None:
    head = "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT\n"
    (tmp_path / "route").write_text(
        f"{head}nosuch 00000000 010200C0 0003 0 0 9 00000000 0 0 0\nlo 00000000 010200C0 0003 0 0 1 00000000 0 0 0\n"
    )
    assert uplink_mtu(tmp_path / "route") == int(Path("/sys/class/net/lo/mtu").read_text())
    (tmp_path / "route").write_text(head)
    assert uplink_mtu(tmp_path / "route") == MTU_DEFAULT
