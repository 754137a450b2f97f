"""Tests for `fofoca service`: waiting until a service is healthy, progress output, and options from a file."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

from tests.fofoca_cli.service_responses import PATH, service


def test_deploy_waits_until_healthy_and_prints_progress(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("PATCH", PATH, service(2, "updating"))
    agent.prepare("GET", PATH, service(2, "updating", doing="waits for 1 instance"), service(2))
    result = fofoca(
        "service", "deploy", "web", "--image", "shop", "--replicas", "3", "--publish", "8088:80", "--", "a", "b"
    )
    assert (result.code, result.out) == (0, "web: version 2, healthy, 1 of 1 instances ready\n")
    assert result.err == "fofoca: web: waits for 1 instance\n"
    method, path, body = agent.requests[0]
    assert (method, path, body["argv"], body["replicas"]) == ("PATCH", PATH, ["a", "b"], 3)
    assert body["networking"] == {"publish": [{"port": 80, "host_port": 8088}]}
    assert "at_once" not in body


def test_job_options_that_depend_on_each_other_apply_to_a_service(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("PATCH", PATH, service())
    assert fofoca("service", "deploy", "web", "--image", "shop", "--apart", "self").code == 0
    assert agent.requests[0][2]["placement"] == {"per_node": 1}


def test_automatic_rollback_exits_1_with_reason(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("PATCH", PATH, service(2, "updating"))
    agent.prepare("GET", PATH, service(1, failed_version=2, failed_reason="exit code 3"))
    result = fofoca("service", "deploy", "web", "--image", "shop")
    assert (result.code, result.err) == (
        1,
        "fofoca: Deployment of version 2 of web failed: exit code 3. It was rolled back to version 1.\n",
    )


def test_plan_lists_action_per_instance(fofoca: Callable[..., Any], agent: Any) -> None:
    planned = service(2, "updating", starts=2, changes=["env"])
    planned["instances"][0] |= {"version": 1, "action": "replace"}
    agent.prepare("PATCH", f"{PATH}?plan=1", planned)
    result = fofoca("service", "deploy", "web", "--image", "shop", "--plan")
    assert result.out.splitlines() == [
        "web:",
        "  changes: env",
        "  replace 1001.0 on n1, version 1 with version 2",
        "  start 2 of version 2",
    ]


def test_command_line_overrides_options_from_file(fofoca: Callable[..., Any], agent: Any, tmp_path: Path) -> None:
    file = tmp_path / "web.toml"
    file.write_text(
        'name = "web"\nimage = "shop"\nreplicas = 3\npublish = ["8088:80"]\nhealth-http = "80/"\n'
        'env = { V = "1" }\ncommand = ["serve", "all"]\nopen = true\n'
    )
    agent.prepare("PUT", PATH, service())
    assert fofoca("service", "deploy", "--file", str(file), "--replicas", "5").code == 0
    body = agent.requests[0][2]
    assert (body["image"], body["replicas"], body["argv"], body["env"]) == ("shop", 5, ["serve", "all"], {"V": "1"})
    assert body["life"]["health"]["http"] == {"port": 80, "path": "/"}
    assert body["networking"] == {"publish": [{"port": 80, "host_port": 8088}], "open": True}
    file.write_text('name = "web"\nimages = "shop"\n')
    assert (
        "'images' is not valid. There is no such setting. Did you mean `image`?"
        in fofoca("service", "deploy", "-f", str(file)).err
    )


def test_deploy_without_name_is_rejected(fofoca: Callable[..., Any], agent: Any) -> None:
    result = fofoca("service", "deploy", "--image", "shop")
    assert (result.code, "The service name is missing" in result.err) == (2, True)
    assert agent.requests == []


def test_deploy_sends_patch_by_default_and_put_to_replace(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("PATCH", PATH, service(2))
    agent.prepare("PUT", PATH, service(3))
    assert fofoca("service", "deploy", "web", "--env", "V=2").code == 0
    assert fofoca("service", "deploy", "web", "--env", "V=2", "--anew").code == 0
    assert [(method, body) for method, _, body in agent.requests] == [
        (method, {"name": "web", "env": {"V": "2"}}) for method in ("PATCH", "PUT")
    ]


def test_scale_restart_rollback_and_rm_send_requests(fofoca: Callable[..., Any], agent: Any) -> None:
    for action in ("scale", "restart", "rollback"):
        agent.prepare("POST", f"{PATH}/{action}", service())
    agent.prepare("DELETE", PATH, service())
    assert fofoca("service", "scale", "web", "4").code == 0
    assert fofoca("service", "restart", "web").code == 0
    assert fofoca("service", "rollback", "web").code == 0
    assert fofoca("service", "rm", "web").code == 0
    assert [request[2] for request in agent.requests] == [{"replicas": 4}, {}, {"version": 0}, None]


def test_services_and_instances_are_listed(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("GET", "/v1/services", [service()])
    assert fofoca("service", "ls").out.splitlines()[1].split() == [
        "web",
        "ana",
        "1",
        "healthy",
        "1/1",
        "shop",
        "80:80/tcp",
    ]
    agent.prepare("GET", PATH, service(failed_version=2, failed_reason="exit code 3"))
    shown = fofoca("service", "show", "web").out.splitlines()
    assert shown[1] == "deployment of version 2 failed: exit code 3"
    assert shown[3].split() == ["1001.0", "n1", "1", "running", "yes", "10.77.1.2"]


def test_unknown_service_does_not_stop_removal_of_others(fofoca: Callable[..., Any], agent: Any) -> None:
    for name in ("a", "b"):
        agent.prepare("DELETE", f"/v1/services/{name}", service())
    result = fofoca("service", "rm", "a", "nosuch", "b")
    assert (result.code != 0, "nosuch" in result.err) == (True, True)
    assert [path for _, path, _ in agent.requests] == [f"/v1/services/{name}" for name in ("a", "nosuch", "b")]


def test_list_shows_restart_loop(fofoca: Callable[..., Any], agent: Any) -> None:
    known = service()
    known["instances"][0] |= {"reason": "started again 2 times, last after: out of memory"}
    agent.prepare("GET", "/v1/services", [service()])
    agent.prepare("GET", PATH, known)
    assert fofoca("service", "ls").out.splitlines()[1].endswith("started again 2 times, last after: out of memory")


def test_list_explains_service_without_instances(fofoca: Callable[..., Any], agent: Any) -> None:
    known = service(state="degraded", ready=0, instances=[], doing="an operator has suspended its owner")
    agent.prepare("GET", "/v1/services", [known])
    agent.prepare("GET", PATH, known)
    assert fofoca("service", "ls").out.splitlines()[1].endswith("an operator has suspended its owner")


def test_list_names_failed_version(fofoca: Callable[..., Any], agent: Any) -> None:
    known = service(version=1, failed_version=2, failed_reason="unhealthy")
    agent.prepare("GET", "/v1/services", [known])
    agent.prepare("GET", PATH, known)
    assert fofoca("service", "ls").out.splitlines()[1].endswith("deployment of version 2 failed: unhealthy")


def test_compose_completion_dependency_runs_once_as_job(fofoca: Callable[..., Any], agent: Any, tmp_path: Path) -> None:
    (tmp_path / "compose.yaml").write_text(
        "services:\n  move: {image: shop, command: migrate, restart: 'no', ports: ['80:80']}\n"
        "  web: {image: shop, depends_on: {move: {condition: service_completed_successfully}}}\n"
    )
    agent.prepare("GET", "/v1/version", {"user": "ana"})
    agent.prepare("GET", "/v1/jobs", [{"id": 7001, "name": "move", "asked": {"project": "another"}}])
    agent.prepare("POST", "/v1/jobs", {"id": 1001})
    agent.prepare("GET", "/v1/jobs/1001", {"id": 1001, "name": "move", "state": "succeeded"})
    agent.prepare("PUT", PATH, service())
    result = fofoca("service", "deploy", "-f", str(tmp_path / "compose.yaml"))
    assert (result.code, result.out.splitlines()[0]) == (0, "move: succeeded as job 1001")
    (_, path, body), (_, last, _) = [request for request in agent.requests if request[0] != "GET"]
    assert (path, body["name"], body["arguments"], last) == ("/v1/jobs", "move", ["migrate"], PATH)
    assert "publish" not in body.get("networking", {})
    agent.prepare("POST", "/v1/jobs", {"id": 1002})
    agent.prepare("GET", "/v1/jobs/1002", {"id": 1002, "name": "move", "state": "failed"})
    result = fofoca("service", "deploy", "-f", str(tmp_path / "compose.yaml"))
    assert (result.code, agent.requests[-1][1]) == (1, "/v1/jobs/1002")


def test_registry_allow_adds_redirect_host(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("GET", "/v1/registries", [{"host": "quay.example", "beside": ["a.example"]}])
    agent.prepare("PUT", "/v1/registries/quay.example", {})
    assert fofoca("registry", "allow", "quay.example", "--beside", "b.example").code == 0
    assert agent.requests[-1][2] == {"beside": ["a.example", "b.example"]}


def test_service_without_ready_instance_is_shown_as_down(fofoca: Callable[..., Any], agent: Any) -> None:
    """The JSON output keeps the state name of earlier releases."""
    for ready, word in ((0, "down"), (1, "degraded")):
        known = service(state="degraded", ready=ready, replicas=2)
        known["instances"][0]["ready"] = bool(ready)
        agent.prepare("GET", "/v1/services", [known])
        agent.prepare("GET", PATH, known)
        assert fofoca("service", "ls").out.splitlines()[1].split()[3] == word
        assert fofoca("service", "show", "web").out.startswith(f"web: version 1, {word}, {ready} of 2")
        assert '"degraded"' in fofoca("service", "show", "web", "--json").out


def test_scaling_to_zero_waits_until_the_instances_have_exited(fofoca: Callable[..., Any], agent: Any) -> None:
    stopping, stopped = (service(2, replicas=0, ready=0, instances=[], leaving=count) for count in (1, 0))
    agent.prepare("POST", f"{PATH}/scale", stopping)
    agent.prepare("GET", PATH, stopping, stopped)
    assert fofoca("service", "scale", "web", "0", "--detach").out == "web: version 2, stopping\n"
    assert fofoca("service", "scale", "web", "0").out == "web: version 2, stopped\n"


def test_service_that_is_scaled_to_zero_is_reported_as_stopped(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("POST", f"{PATH}/scale", service(2, replicas=0, ready=0, instances=[]))
    assert fofoca("service", "scale", "web", "0").out == "web: version 2, stopped\n"


def test_plan_exits_with_code_1_if_the_deployment_would_fail(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("PATCH", f"{PATH}?plan=1", service(2, "updating", would_fail="insufficient cpu"))
    result = fofoca("service", "deploy", "web", "--image", "shop", "--plan")
    assert result.code == 1
    assert "Deployment of version 2 of web would fail: insufficient cpu" in result.err


def test_versions_can_be_listed_compared_exported_and_deployed(fofoca, agent, tmp_path):
    definitions = [{"name": "web", "image": "shop", "argv": ["serve"], "env": {"V": value}} for value in "ab"]
    versions = [
        {"number": number, "current": number == 1, "outcome": "healthy", "image_digest": "", "definition": definition}
        for number, definition in enumerate(definitions, 1)
    ]
    agent.prepare("GET", f"{PATH}/versions", versions)
    agent.prepare("PUT", PATH, service())
    assert fofoca("service", "history", "web").out.splitlines()[1].split() == ["1", "yes", "healthy", "shop", "serve"]
    assert fofoca("service", "diff", "web").out.splitlines()[2:] == ['-env.V: "a"', '+env.V: "b"']
    assert "versions: 1, 2" in fofoca("service", "diff", "web", "7").err
    path = tmp_path / "web.json"
    path.write_text(fofoca("service", "export", "web").out, encoding="utf-16")
    assert fofoca("service", "deploy", "-f", str(path), "--replicas", "2").code == 0
    assert agent.requests[-1] == ("PUT", PATH, definitions[0] | {"replicas": 2})
    assert "Cannot combine --env" in fofoca("service", "deploy", "-f", str(path), "--env", "V=c").err
    for text in ("", "[]", '{"files": 1}', '{"name": "a", "name": "b"}'):
        path.write_text(text)
        assert "Use the JSON format" in fofoca("service", "deploy", "-f", str(path)).err


def test_start_restores_the_number_of_instances(fofoca, agent):
    agent.prepare("GET", PATH, service(replicas=0, stopped_replicas=3))
    agent.prepare("POST", f"{PATH}/scale", service())
    assert fofoca("service", "start", "web").code == 0
    assert agent.requests[-1][2] == {"replicas": 3}


def test_service_without_replicas_is_shown_as_stopping_or_stopped(fofoca, agent):
    stopping = service(state="degraded", replicas=0)
    stopped = service(replicas=0, ready=0, instances=[])
    agent.prepare("GET", "/v1/services", [stopping, stopped])
    agent.prepare("GET", PATH, stopping)
    rows = fofoca("service", "ls").out.splitlines()[1:]
    assert [row.split()[3:5] for row in rows] == [["stopping", "0/0"], ["stopped", "0/0"]]
    assert fofoca("service", "show", "web").out.startswith("web: version 1, stopping\n")
