"""`fofoca compose` plans a project before it changes anything, and touches only what belongs to the project."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from node.base.errors import ApiProblem
from tests.fofoca_cli.service_responses import service

Compose = Callable[..., Any]
TWO = "services: {db: {image: x}, web: {image: x, depends_on: [db], ports: ['80:80']}}"


@pytest.fixture
def compose(fofoca: Callable[..., Any], agent: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Compose:
    """Return a function that runs a command for the project `p`, in which `db`, `web` and `old` are deployed."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("COMPOSE_FILE", raising=False)
    deployed = [service(name=f"p-{name}", project="p", volumes=[]) for name in ("db", "web", "old")]
    agent.prepare("GET", "/v1/version", {"user": "ana"})
    agent.prepare("GET", "/v1/services", [*deployed, service(name="p-2-db", project="p-2")])
    for document in deployed:
        agent.prepare("PUT", f"/v1/services/{document['name'][2:]}", document)
        agent.prepare("POST", f"/v1/services/{document['name']}/scale", document | {"replicas": 0, "instances": []})
        agent.prepare("DELETE", f"/v1/services/{document['name']}", document)

    def run(text: str, *words: str) -> Any:
        (tmp_path / "compose.yaml").write_text(f"name: p\n{text}")
        return fofoca("compose", *words)

    return run


def changes(agent: Any) -> list[str]:
    return [f"{method} {path[4:]}" for method, path, _ in agent.requests if method != "GET" and "plan=1" not in path]


def test_up_deploys_dependencies_first_and_reports_orphans(compose: Compose, agent: Any) -> None:
    result = compose(TWO, "up", "web", "--scale", "web=3")
    assert (result.code, changes(agent)) == (0, ["PUT services/db", "PUT services/web"])
    assert [body["replicas"] for method, _, body in agent.requests if method == "PUT"] == [1, 3]
    assert "does not define: old." in result.err


@pytest.mark.parametrize("plan", [ApiProblem(409, {"detail": "Refused."}), service(would_fail="no node fits")])
def test_up_changes_nothing_if_the_last_service_fails_its_plan(compose: Compose, agent: Any, plan: Any) -> None:
    agent.prepare("PUT", "/v1/services/web?plan=1", plan)
    result = compose(TWO, "up", "--remove-orphans")
    assert (bool(result.code), changes(agent), "Nothing was changed" in result.err) == (True, [], True)


def test_failed_up_is_recorded_for_the_next_rollback_unless_it_is_a_plan(compose: Compose, agent: Any) -> None:
    agent.prepare("POST", "/v1/projects/p/versions", {})
    assert compose(TWO, "up", "absent", "--plan").code
    assert not changes(agent)
    assert compose(TWO, "up", "absent").code
    assert agent.requests == [("POST", "/v1/projects/p/versions", {"failed": True})]


@pytest.mark.parametrize(
    ("text", "command", "project"),
    [
        (TWO, "-f compose.yaml -f absent.yaml up", "p"),
        (TWO, "-f compose.yaml -f broken.yaml up", "p"),
        (TWO, "-f absent.yaml up", "p"),
        (TWO, "--env-file absent.env up", "p"),
        (TWO, "up --scale", "p"),
        (TWO, "up --misspelled -p other", "other"),
        ("services: [", "up", "p"),
    ],
)
def test_up_with_unreadable_input_is_recorded_as_failed(compose, agent, text, command, project):
    Path("broken.yaml").write_text("services: [")
    agent.prepare("POST", f"/v1/projects/{project}/versions", {})
    assert compose(text, *command.split()).code
    assert agent.requests == [("POST", f"/v1/projects/{project}/versions", {"failed": True})]


def test_up_refuses_a_port_that_two_services_publish(compose: Compose, agent: Any) -> None:
    result = compose(TWO.replace("db: {", "db: {ports: ['80:81'], "), "up")
    assert ("db and web both publish port 80/tcp" in result.err, changes(agent)) == (True, [])


def test_ingress_option_replaces_only_the_named_ports_and_https(compose, agent):
    text = TWO.replace("'80:80'", "'80:8000', '81:81', '443:443', '80:53/udp', '2222:22'")
    result = compose(text, "up", "--ingress", "shop.example", "--ingress", "81=shop.example/admin")
    db, web = (body for method, _, body in agent.requests if method == "PUT")
    assert web["deploy"]["ingress"] == ["shop.example:8000", "shop.example/admin:81"]
    assert [entry["port"] for entry in web["networking"]["publish"]] == [53, 22]
    assert "ingress" not in db["deploy"]
    assert "port 443 of web is not published" in result.err


def test_ingress_option_does_not_expose_a_loopback_port(compose):
    result = compose(TWO.replace("80:80", "127.0.0.1:80:80"), "up", "--plan", "--ingress", "shop.example")
    assert "has the public TCP port 80" in result.err


@pytest.mark.parametrize("extension", ["", "x-fofoca: {strict: true}"])
def test_internal_networks_and_restart_policy_apply_as_in_docker(compose, agent, extension):
    services = "db: {image: x, networks: [a], restart: 'no'}, web: {image: x, networks: [a, b], restart: on-failure}"
    networks = "networks: {a: {internal: true}, b: }"
    result = compose(f"{extension}\nservices: {{{services}, z: {{image: x, networks: [b]}}}}\n{networks}", "up")
    bodies = [body for method, _, body in agent.requests if method == "PUT"]
    assert ["internal" in body.get("networking", {}) for body in bodies] == [True, False, False]
    assert all(body["networking"]["isolated"] for body in bodies), "agents of release 0.10 need the request"
    assert ["no_restart" in body["deploy"] for body in bodies] == [True, False, True]
    assert "restart" not in result.err


def test_file_that_turns_strict_mode_off_is_refused(compose, agent):
    result = compose("x-fofoca: {strict: false}\nservices: {web: {image: x}}", "up")
    assert (result.code, "add `restart: always`" in result.err) == (2, True)


@pytest.mark.parametrize(
    ("keys", "stops_first"),
    [
        ("", True),
        ("deploy: {replicas: 1}", True),
        ("deploy: {replicas: 2}", False),
        ("scale: 2", False),
        ("deploy: {mode: global}", False),
        ("ports: ['8080:80']", False),
        ("x-fofoca: {ingress: ['shop.example:80']}", False),
        ("deploy: {update_config: {order: start-first}}", False),
        ("ports: ['8080:80'], deploy: {update_config: {order: stop-first}}", True),
    ],
)
def test_single_instance_without_a_port_stops_first(compose, agent, keys, stops_first):
    compose(f"services: {{web: {{image: x, {keys}}}}}", "up")
    (body,) = [body for method, _, body in agent.requests if method == "PUT"]
    assert body.get("deploy", {}).get("stop_first", False) == stops_first


def test_limit_of_replicas_per_node_is_applied_and_not_reported_as_ignored(compose, agent):
    result = compose("services: {web: {image: x, deploy: {placement: {max_replicas_per_node: 2}}}}", "up")
    assert [body["placement"]["per_node"] for method, _, body in agent.requests if method == "PUT"] == [2]
    assert "Ignoring" not in result.err


def test_port_can_move_from_an_orphan_to_another_service(compose: Compose, agent: Any) -> None:
    agent.prepare("PUT", "/v1/services/web?plan=1", ApiProblem(409, {"detail": "Published."}), service(name="p-web"))
    assert compose(TWO, "up", "--remove-orphans").code == 0
    assert changes(agent)[1:] == ["DELETE services/p-old", "PUT services/db", "PUT services/web"]


def test_renamed_service_does_not_start_beside_its_predecessor(compose: Compose, agent: Any) -> None:
    agent.prepare("GET", "/v1/services", [service(name="p-former", project="p", volumes=["p_rows"])])
    result = compose("services: {renamed: {image: x, volumes: ['rows:/a']}}", "up")
    assert ("former still uses its volume p_rows" in result.err, changes(agent)) == (True, [])


def test_down_stops_dependents_first_and_spares_orphans(compose: Compose, agent: Any) -> None:
    assert compose(TWO, "down").code == 0
    stops = changes(agent)[:2]
    removals = changes(agent)[2:]
    assert stops == ["POST services/p-web/scale", "POST services/p-db/scale"]
    assert removals == ["DELETE services/p-db", "DELETE services/p-web"]


def test_down_deletes_neither_external_volumes_nor_copied_directories(compose: Compose, agent: Any) -> None:
    names = ("p_rows", "p_outside", "outside", "p_data", "p_2_rows")
    agent.prepare("GET", "/v1/volumes", [{"name": name, "node": "n1"} for name in names])
    requests = ["p_rows?dry_run=yes&without=p-db", "p_rows?force=yes"]
    for request in requests:
        agent.prepare("DELETE", f"/v1/volumes/{request}", {})
    text = "services: {db: {image: x, volumes: ['rows:/a', 'outside:/b', './data:/c']}}\n"
    assert compose(text + "volumes: {rows: , outside: {external: true}}", "down", "-v").code == 0
    assert [change for change in changes(agent) if "volumes" in change] == [
        f"DELETE volumes/{request}" for request in requests
    ]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("stop", "wbe"), "Service 'wbe' not found"),
        (("up", "--scale", "web"), "Use SERVICE=N"),
        (("-f", "absent.yaml", "ps"), "Cannot read absent.yaml"),
        (("-p", "", "down"), "must not be empty"),
        (("-p", "q", "stop"), "Project q has no services"),
        (("run", "--entrypoint", "", "web"), "requires a command"),
        (("up", "--plan", "--ingress", "https://shop.example"), "Use [PORT=]HOST"),
        (("up", "--plan", "--ingress", "81=shop.example"), "one of these ports: 80."),
    ],
)
def test_mistake_is_explained(compose: Compose, agent: Any, words: tuple[str, ...], message: str) -> None:
    result = compose(TWO, *words)
    assert (result.code, message in result.err, changes(agent)) == (2, True, [])


def test_service_that_failed_without_a_restart_is_listed_as_failed(compose, fofoca, agent):
    failed = service(name="p-db", project="p", replicas=0, instances=[], final_failure="exit code 3")
    agent.prepare("GET", "/v1/services", [failed])
    agent.prepare("GET", "/v1/services/p-db", failed)
    assert "failed" in compose(TWO, "ps").out
    assert "exit code 3" in fofoca("service", "ls").out
