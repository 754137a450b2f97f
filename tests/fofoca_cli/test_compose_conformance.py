"""Tests that Compose files mean the same as in Docker Compose, whose recorded results are in
tests/end_to_end/docker/reference.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from node.operations import projects
from tests.end_to_end.docker.compose_files import FILES, REFUSED, UNDERSTOOD, of_request, write_part
from tests.fofoca_cli.service_responses import service
from tests.references import read_parts, read_reference, rows_of

DOCS = Path(__file__).parents[2] / "docs/guides/compose.md"
DIFFERS = {
    "values that are no texts": "Numbers in `environment`",
    "a volume that is not declared": "An undeclared volume",
    "the network of another service": "`network_mode: service:NAME`",
    "more rights": "`privileged`, `devices`, `gpus: all`",
    "a device": "`privileged`, `devices`, `gpus: all`",
    "gpus": "`privileged`, `devices`, `gpus: all`",
    "hooks": "`post_start`, `pre_stop`",
}
"""The Compose files that Fofoca interprets differently, each with the row of the manual that explains the
difference.
"""
PARTS = read_parts(FILES)
REFERENCE = read_reference(UNDERSTOOD)


@pytest.mark.parametrize("title", PARTS)
def test_compose_file_matches_docker_compose(
    fofoca: Callable[..., Any], agent: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, title: str
) -> None:
    monkeypatch.delenv("COMPOSE_PROFILES", raising=False)
    # The reference is `docker compose config`, which does not compare the ports of different services.
    monkeypatch.setattr(projects, "_check_distinct_ports", lambda services: None)
    write_part(PARTS[title][1], tmp_path)
    for name in ("a", "base", "db", "debug", "off", "other", "web", "worker"):
        agent.prepare("PUT", f"/v1/services/{name}", {**service(), "name": name})
    agent.prepare("GET", "/v1/version", {"user": "ana"})
    agent.prepare("GET", "/v1/volumes", [])
    for path in ("/v1/volume-plans", "/v1/volume-plans?plan=1"):
        agent.prepare("POST", path, {"nodes": {}})
    agent.prepare("GET", "/v1/nodes", [{"labels": {"volumes": "data,shared"}}])
    monkeypatch.chdir(tmp_path)
    result = fofoca("service", "deploy", "--file", str(tmp_path / "compose.yaml"), *PARTS[title][0].split())
    posted = {body["name"]: of_request(body) for method, _, body in agent.requests if method == "PUT"}
    expected = REFERENCE[title]
    before = {name: service.get("after", ()) for name, service in expected.items()} if expected != REFUSED else {}
    expected = (
        {name: {key: service[key] for key in service if key != "after"} for name, service in expected.items()}
        if before
        else expected
    )
    if title == "a volume with a name of its own":  # the recorded answer has the volume's key, not its name
        expected["web"]["volumes"] = ["shared:/data"]
    is_same = (REFUSED if result.code else posted) == expected
    assert is_same == (title not in DIFFERS), (result.err, posted, expected)
    started = [*posted] if is_same else []
    assert [name for name in started if any(one not in started[: started.index(name)] for one in before[name])] == []


def test_systemd_stop_signal_marks_service_as_systemd(fofoca: Callable[..., Any], agent: Any, tmp_path: Path) -> None:
    write_part("services: {web: {image: x, stop_signal: SIGRTMIN+3}}", tmp_path)
    agent.prepare("PUT", "/v1/services/web", {**service(), "name": "web"})
    assert fofoca("service", "deploy", "--file", str(tmp_path / "compose.yaml")).code == 0
    (body,) = (body for method, _, body in agent.requests if method == "PUT")
    assert body["life"] == {"systemd": True}


def test_manual_documents_every_difference() -> None:
    assert set(DIFFERS.values()) <= rows_of(DOCS)
