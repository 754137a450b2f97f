"""Tests for the URLs that a deployment in a lab prints."""

from fofoca_cli import lab_urls
from tests.fofoca_cli.service_responses import service


def test_database_port_has_no_http_url(monkeypatch, capsys) -> None:
    monkeypatch.setattr(lab_urls, "_has_relay", lambda: True)
    monkeypatch.setattr(
        "fofoca_cli.lab.state.relayed_ports", lambda: {"8088/tcp": "lab:8088", "15432/tcp": "lab:15432"}
    )
    lab_urls.print_urls(service(publish=["8088:80/tcp", "15432:5432/tcp"]))
    assert [line.split()[-1] for line in capsys.readouterr().out.splitlines()] == ["http://lab:8088", "tcp://lab:15432"]
