"""Tests for migrating from other tools: environment files in various encodings, Compose files, and hints for other
tools' commands and options.
"""

from base64 import b64decode
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from fofoca_cli.options.environment import variables
from scheduler.model.spec.limits import UNLIMITED
from tests.fofoca_cli.service_responses import PATH, service

ENVIRONMENT = """\
# what the shop needs
PLAIN=a b#c   # a remark

export COLOUR=#fff
QUOTED="two \\"words\\"\\nand a line"
LITERAL='$HOME \\n'
KEY="-----BEGIN
MINE-----"
SPACED = x
URL=postgres://u:p@db/x?a=b
EMPTY=
OWN
"""
COMPOSE = """\
version: "3.8"
x-common: &common
  restart: unless-stopped
  environment: {MODE: production, DEBUG: on, OWN: }
services:
  web_shop:
    <<: *common
    image: "shop:${TAG:-1.4}"
    command: ["--port", "80"]
    ports: ["8022:22", 8080-8081:80-81/udp, {target: 443, published: 8443, protocol: tcp, mode: host}]
    env_file: .env
    volumes:
      - homes:/srv:ro
      - /cache
      - {type: tmpfs, target: /b}
      - ./init.sh:/docker-entrypoint.d/init.sh:ro
    tmpfs: /a:size=16M
    working_dir: /srv
    healthcheck: {test: "curl -f localhost || exit $$?", interval: 1m30s, retries: 5}
    depends_on: [db]
    cap_drop: [ALL]
    deploy:
      replicas: 3
      resources: {limits: {cpus: "0.50", memory: 512M}, reservations: {memory: 128M}}
      placement: {constraints: ["node.labels.disk == ssd"]}
    secrets: [key, {source: key, target: /etc/key}]
    configs: [motd, {source: main, target: /etc/main.conf, mode: 0440}]
  db:
    image: postgres
    privileged: true
secrets:
  key: {file: ./key.txt}
configs:
  motd: {content: "tag ${TAG}"}
  main: {file: "${FILE:-main.conf}"}
"""


LITTLE_CPU: dict[str, Any] = {"cpu_milli": 100, "limits": {"cpu_weight": 100}}
DEFAULT_RESOURCES = {**LITTLE_CPU, "limit": {"memory_bytes": 2 << 30}}
"""The defaults for a service that specifies neither CPU nor memory. `LITTLE_CPU` is the default for CPU alone."""


def project_fields(name: str) -> dict[str, Any]:
    networking = {"isolated": True, "segments": [f"{name}_default"]}
    deploy = {"may_complete": True, "no_restart": True, "stop_first": True}
    return {"project": name, "deploy": deploy, "networking": networking}


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("OWN", "mine")
    monkeypatch.delenv("TAG", raising=False)
    (tmp_path / ".env").write_text("TAG=1.5\n")
    (tmp_path / "key.txt").write_text("secret")
    (tmp_path / "main.conf").write_text("main")
    (tmp_path / "init.sh").write_text("#!/bin/sh")
    (tmp_path / "init.sh").chmod(0o755)
    (tmp_path / "compose.yaml").write_text(COMPOSE)
    return tmp_path


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("end", ["\n", "\r\n"])
def test_env_file_is_parsed_like_compose(folder: Path, encoding: str, end: str) -> None:
    file = folder / "shop.env"
    file.write_bytes(ENVIRONMENT.replace("\n", end).encode(encoding))
    assert variables([str(file)], ["PLAIN=last", "OWN"]) == {
        "PLAIN": "last", "COLOUR": "#fff", "QUOTED": 'two "words"\nand a line', "LITERAL": "$HOME \\n",
        "KEY": "-----BEGIN\nMINE-----", "SPACED": "x", "URL": "postgres://u:p@db/x?a=b", "EMPTY": "", "OWN": "mine",
    }  # fmt: skip
    assert variables([str(file)], [])["PLAIN"] == "a b#c"


@pytest.mark.parametrize("line", ['A="x" y', "A='x", "two words", "=x"])
def test_invalid_env_file_line_is_reported_with_number(
    fofoca: Callable[..., Any], agent: Any, folder: Path, line: str
) -> None:
    (folder / "bad.env").write_text(f"A=1\n\n{line}\n")
    result = fofoca("submit", "--image", "x", "--env-file", str(folder / "bad.env"), "--", "true")
    assert (result.code, "bad.env: line 3 " in result.err, agent.requests) == (2, True, [])


def test_unset_variable_is_skipped_with_warning(capsys: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("NOWHERE", raising=False)
    assert variables([], ["NOWHERE", "A=1"]) == {"A": "1"}
    assert "NOWHERE" in capsys.readouterr().err


def test_compose_service_is_deployed_as_specified(fofoca: Callable[..., Any], agent: Any, folder: Path) -> None:
    agent.prepare("PUT", "/v1/services/web-shop", service())
    result = fofoca("service", "deploy", "web-shop", "-f", str(folder / "compose.yaml"))
    assert result.code == 0, result.err
    assert "/cache" in result.err
    body = agent.requests[0][2]
    assert (body["image"], body["arguments"], body["replicas"]) == ("shop:1.5", ["--port", "80"], 3)
    assert "argv" not in body
    assert body["deploy"]["volumes"] == ["/cache"]
    assert body["env"] == {"TAG": "1.5", "MODE": "production", "DEBUG": "on", "OWN": "mine"}
    assert body["networking"]["publish"] == [
        {"port": 22, "host_port": 8022},
        {"port": 80, "host_port": 8080, "protocol": "udp"},
        {"port": 81, "host_port": 8081, "protocol": "udp"},
        {"port": 443, "host_port": 8443, "local": True},
    ]
    assert (body["cpu_milli"], body["memory_bytes"]) == (500, 128 << 20)
    assert body["limit"] == {"cpu_milli": 500, "memory_bytes": 512 << 20}
    assert body["life"]["health"] == {
        "command": ["sh", "-c", "curl -f localhost || exit $?"], "interval_s": 90.0, "failures_max": 5,
        "timeout_s": 30.0, "start_period_s": 0.0, "unhealthy": "report",
    }  # fmt: skip
    assert body["files"]["volumes"] == [{"name": "homes", "target": "/srv", "read_only": True}]
    assert [tmpf["target"] for tmpf in body["files"]["tmpfs"]] == ["/b", "/a"]
    assert [secret["name"] for secret in body["files"]["secrets"]] == ["key"]
    files = {
        config["target"]: (b64decode(config["content"]), "executable" in config) for config in body["files"]["configs"]
    }
    assert files == {
        "/docker-entrypoint.d/init.sh": (b"#!/bin/sh", True),
        "/etc/key": (b"secret", False),
        "/motd": (b"tag 1.5", False),
        "/etc/main.conf": (b"main", False),
    }
    assert (body["constraints"], body["script"]["directory"]) == (["disk=ssd"], "/srv")
    assert body["security"] == {"capabilities_drop": ["all"]}


@pytest.mark.parametrize(
    ("text", "said"),
    [
        (COMPOSE, "services.db.privileged: This field is not supported"),
        ("services: {a: {image: x, depends_on: [b]}, b: {image: x, depends_on: [a]}}", "circular dependency"),
        ("services: {web: {image: x, privileged: true}}", "services.web.privileged: This field is not supported"),
        ("services: {web: {image: x, volumes: ['/usr:/srv']}}", "/usr: it is a local directory"),
        (
            "services: {web: {image: x, configs: [a]}}\nconfigs: {a: {external: true, content: a}}",
            "configs: a: It is external",
        ),
        ("services: {web: {image: x, ports: ['10.0.0.1:80:80']}}", "binds only to 10.0.0.1"),
        ("services: {web: {image: 'x:${NOWHERE:?say it}'}}", "services.web.image: The variable NOWHERE is not set"),
        ("services: {web: {image: 'x:${NOWHERE'}}", "services.web.image: 'x:${NOWHERE' is not valid"),
        (
            "services: {web: {image: x, entrypoint: []}}",
            "services.web.entrypoint: An empty entrypoint requires a `command`",
        ),
        ("services: {web: {command: x}}", "services.web.image: The field is missing"),
        ("services: {web: {image: x, volumes: ['./my.sock:/my.sock']}}", "the local socket ./my.sock"),
        ("services: {web: {image: x, deploy: [1]}}", "services.web.deploy: ['1'] is not valid"),
        ("services: {web: {image: x, deploy: {placement: {constraints: 3}}}}", "services.web.deploy: "),
        ("apiVersion: apps/v1\nkind: Deployment\n", "is a Kubernetes manifest"),
        ("apiVersion: batch/v1\nkind: CronJob\nspec: {schedule: '5 3 * * *'}", "fofoca submit --every '5 3 * * *' --"),
        ("services:\n\tweb: {}\n", "compose.yaml: line 2: "),
    ],
)
def test_unsupported_compose_content_is_named(
    fofoca: Callable[..., Any], agent: Any, folder: Path, text: str, said: str
) -> None:
    (folder / "compose.yaml").write_text(text)
    result = fofoca("service", "deploy", "--file", str(folder / "compose.yaml"))
    assert (result.code, agent.requests) == (2, [])
    assert said in result.err


def test_compose_build_service_uses_image_of_that_name(fofoca: Callable[..., Any], agent: Any, folder: Path) -> None:
    (folder / "compose.yaml").write_text("name: shop\nservices: {web: {build: .}}")
    agent.prepare("PUT", "/v1/services/web", service())
    result = fofoca("service", "deploy", "--file", str(folder / "compose.yaml"))
    assert agent.requests[0][2]["image"] == "shop-web"
    assert "run `fofoca compose build` first" in result.err


def test_service_name_is_normalized_for_dns(fofoca: Callable[..., Any], agent: Any, folder: Path) -> None:
    agent.prepare("PUT", "/v1/services/web-shop", service())
    assert fofoca("service", "deploy", "web_shop", "-f", str(folder / "compose.yaml")).code == 0


def test_compose_services_deploy_in_dependency_order(fofoca: Callable[..., Any], agent: Any, folder: Path) -> None:
    for name in ("web", "db"):
        agent.prepare("PUT", f"/v1/services/{name}", service(name=name))
    text = (
        "services:\n  web: {image: shop, command: serve, depends_on: {db: {condition: service_healthy}}}\n"
        "  db: {image: pg}\n"
    )
    (folder / "compose.yaml").write_text(text)
    result = fofoca("service", "deploy", "--file", str(folder / "compose.yaml"), "--env", "V=1")
    assert (result.code, [line.partition(":")[0] for line in result.out.splitlines()]) == (0, ["db", "web"])
    assert [body for _, _, body in agent.requests] == [
        {
            "image": "pg",
            **DEFAULT_RESOURCES,
            "env": {"V": "1"},
            "name": "db",
            "stop_grace_s": 10.0,
            **project_fields(folder.name),
        },
        {
            "image": "shop",
            **DEFAULT_RESOURCES,
            "arguments": ["serve"],
            "env": {"V": "1"},
            "name": "web",
            "stop_grace_s": 10.0,
            **project_fields(folder.name),
        },
    ]


def test_memory_limit_without_reservation_becomes_request(fofoca: Callable[..., Any], agent: Any, folder: Path) -> None:
    agent.prepare("PUT", PATH, service())
    (folder / "compose.yaml").write_text("services: {web: {image: x, mem_limit: 32m}}")
    assert fofoca("service", "deploy", "-f", str(folder / "compose.yaml")).code == 0
    assert agent.requests[0][2] == {
        "image": "x",
        **LITTLE_CPU,
        "memory_bytes": 32 << 20,
        "name": "web",
        "stop_grace_s": 10.0,
        **project_fields(folder.name),
    }


def test_toml_values_are_converted_to_strings_for_env(fofoca: Callable[..., Any], agent: Any, folder: Path) -> None:
    agent.prepare("PUT", PATH, service())
    (folder / "web.toml").write_text('image = "x"\nhealth_http = "80/"\nenv = { DEBUG = true, N = 1.50 }\n')
    assert fofoca("service", "deploy", "web", f"-f{folder / 'web.toml'}").code == 0
    body = agent.requests[0][2]
    assert (body["env"], body["life"]["health"]["http"]["port"]) == ({"DEBUG": "true", "N": "1.5"}, 80)


@pytest.mark.parametrize(
    ("words", "ours"),
    [
        (["list"], "`fofoca job ls`"),
        (["deploy", "web"], "`fofoca service deploy`"),
        (["run", "--mount", "a:/b", "--image", "x"], "--volume"),
        (["submit", "--rm", "x"], "always removed"),
    ],
)
def test_option_of_another_tool_gets_hint_to_fofoca_equivalent(
    fofoca: Callable[..., Any], words: list[str], ours: str
) -> None:
    result = fofoca(*words)
    assert (result.code, ours in result.err) == (2, True)


def test_docker_style_e_option_is_not_taken_as_stderr_file(fofoca: Callable[..., Any], agent: Any) -> None:
    result = fofoca("submit", "-e", "A=1", "--image", "x", "--", "true")
    assert (result.code, "--env A=1" in result.err, agent.requests) == (2, True, [])


def test_args_are_passed_to_image_entrypoint(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("POST", "/v1/jobs", {"id": 1001, "home": "n1"})
    assert fofoca("submit", "--image", "postgres", "--args", "--", "-c", "fsync=off").out == "1001\n"
    assert agent.requests[0][2] == {"image": "postgres", "arguments": ["-c", "fsync=off"]}


def test_service_name_resolves_to_ready_instance(
    fofoca: Callable[..., Any], agent: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    from fofoca_cli.arguments import find_task

    instance = service()["instances"][0]
    agent.prepare("GET", PATH, service(instances=[{**instance, "job": 2002, "ready": False}, instance]))
    assert (find_task(agent, "web"), find_task(agent, "12001.3")) == ((1001, 0), (12001, 3))
    agent.prepare("GET", PATH, service(instances=[]))
    assert "fofoca service show web" in fofoca("exec", "web", "--", "true").err


@pytest.mark.parametrize(
    ("own", "variables", "words", "project"),
    [
        ("", {}, [], "2024_shopx"),
        ("name: Q r", {}, [], "qr"),
        ("name: '${STAGE:-test}-shop'", {"STAGE": "live"}, [], "live-shop"),
        ("name: own", {"COMPOSE_PROJECT_NAME": "told"}, [], "told"),
        ("name: own", {"COMPOSE_PROJECT_NAME": ""}, [], "own"),
        ("name: own", {"COMPOSE_PROJECT_NAME": "told"}, ["--project", "said"], "said"),
    ],
)
def test_project_name_matches_compose(
    fofoca: Callable[..., Any], agent: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch,
    own: str, variables: dict[str, str], words: list[str], project: str,
) -> None:  # fmt: skip
    """The expected names come from `docker-compose config` in Compose 5."""
    monkeypatch.delenv("COMPOSE_PROJECT_NAME", raising=False)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    file = tmp_path / "2024_Shop.x" / "compose.yaml"
    file.parent.mkdir()
    file.write_text(f"{own}\nservices: {{web: {{image: 'shop:$COMPOSE_PROJECT_NAME'}}}}")
    agent.prepare("PUT", PATH, service())
    assert fofoca("service", "deploy", "-f", str(file), *words).code == 0
    body = agent.requests[0][2]
    assert (body["image"], body["project"]) == (f"shop:{project}", project)


@pytest.mark.parametrize("name", ["Flag_x", "From.shell", "_ab"])
def test_project_name_invalid_in_compose_is_rejected(
    fofoca: Callable[..., Any], agent: Any, folder: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    result = fofoca("service", "deploy", "-f", str(folder / "compose.yaml"), "--project", name)
    monkeypatch.setenv("COMPOSE_PROJECT_NAME", name)
    again = fofoca("service", "deploy", "web_shop", "-f", str(folder / "compose.yaml"))
    assert (result.code, again.code, agent.requests) == (2, 2, [])
    assert f"project: '{name}' is not valid" in result.err
    assert f"project: '{name}' is not valid" in again.err


def test_env_files_interpolate_variables_like_compose(
    fofoca: Callable[..., Any], agent: Any, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The expected values come from `docker-compose config` in Compose 5."""
    monkeypatch.setenv("SHELLED", "shell")
    (folder / ".env").write_text("BASE=dot\nFROM_DOT=${BASE}-x\n")
    (folder / "app.env").write_text(
        "DB_USER=app\nSHELLED=file\nURL=postgres://${DB_USER}@db/app\nB=\"${DB_USER}-q\"\nC='${DB_USER}-s'\n"
        "D=${NOPE}\n"
        'E=${NOPE:-def}\nF=$$DB_USER\nG="\\$DB_USER"\nH=${BASE}\nI=${SHELLED}\nJ=a$1b$\nN=x#${DB_USER} # c\nZ=file\n'
    )
    (folder / "compose.yaml").write_text("services: {web: {image: x, environment: {Z: $FROM_DOT}, env_file: app.env}}")
    agent.prepare("PUT", PATH, service())
    assert fofoca("service", "deploy", "-f", str(folder / "compose.yaml")).code == 0
    assert agent.requests[0][2]["env"] == {
        "DB_USER": "app", "SHELLED": "file", "URL": "postgres://app@db/app", "B": "app-q", "C": "${DB_USER}-s",
        "D": "", "E": "def", "F": "$DB_USER", "G": "$DB_USER", "H": "dot", "I": "shell", "J": "a$1b$", "N": "x#app",
        "Z": "dot-x",
    }  # fmt: skip


@pytest.mark.parametrize(
    ("profiles", "names"), [("", ["db"]), ("debug", ["db", "shell"]), ("*", ["db", "shell", "test"])]
)
def test_profile_services_deploy_only_when_profile_is_active(
    fofoca: Callable[..., Any],
    agent: Any,
    folder: Path,
    monkeypatch: pytest.MonkeyPatch,
    profiles: str,
    names: list[str],
) -> None:
    monkeypatch.setenv("COMPOSE_PROFILES", profiles)
    (folder / "compose.yaml").write_text(
        "services: {db: {image: x}, shell: {image: x, profiles: [debug, it]}, test: {image: x, profiles: [ci]}}"
    )
    for name in ("db", "shell", "test"):
        agent.prepare("PUT", f"/v1/services/{name}", service(name=name))
    result = fofoca("service", "deploy", "-f", str(folder / "compose.yaml"))
    assert result.code == 0
    assert sorted(request[1].rpartition("/")[2] for request in agent.requests) == names
    assert ("COMPOSE_PROFILES" in result.err) == (len(names) < 3)


AS_COMPOSE = """
services:
  web:
    image: busybox
    container_name: My_Web
    environment: [FROM_ENV, NOT_SET, "X=${A:-${B:-deep}}", "Y=${UNSET}", "Z=${A-dash}${A:+plus}${B-${C-}}", "P=$$HOME"]
    entrypoint: []
    command: ["sh"]
    read_only: True
    init: yes
    ulimits: {nofile: -1, memlock: {soft: -1, hard: -1}}
    extra_hosts: ["a:1.2.3.4", "b=10.0.0.1", "host.docker.internal:host-gateway", "six:[::1]"]
    healthcheck: {test: ["CMD", "true"]}
    develop: {watch: [{path: ., action: rebuild}]}
    links: ["db:database", db]
    user: 1000:1000
    networks: {default: {aliases: [www, site]}}
  db: {image: busybox}
"""


def test_compose_edge_cases_match_compose(
    fofoca: Callable[..., Any], agent: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The expected values come from `docker-compose config` in Compose 5, where -1 means unlimited."""
    for name in ("A", "B", "C", "UNSET", "NOT_SET", "FROM_ENV"):
        monkeypatch.delenv(name, raising=False)
    (tmp_path / ".env").write_text("FROM_ENV=hello\nA=\n")
    (tmp_path / "compose.yaml").write_text(AS_COMPOSE)
    for name in ("web", "db"):
        agent.prepare("PUT", f"/v1/services/{name}", service(name=name))
    result = fofoca("service", "deploy", "-f", str(tmp_path / "compose.yaml"))
    assert result.code == 0, result.err
    assert result.err.count("The variable UNSET is not set") == 1
    db, web = (body for _, _, body in agent.requests)
    assert web["env"] == {"FROM_ENV": "hello", "X": "deep", "Y": "", "Z": "", "P": "$HOME"}
    assert (web["argv"], web["security"], web["files"]) == (["sh"], {"user": "1000:1000"}, {"read_only_root": True})
    assert {rlimit["name"]: (rlimit["soft"], rlimit["hard"]) for rlimit in web["limits"]["rlimits"]} == {
        "nofile": (UNLIMITED, UNLIMITED), "memlock": (UNLIMITED, UNLIMITED),
    }  # fmt: skip
    assert web["networking"]["hosts"] == [
        "a=1.2.3.4", "b=10.0.0.1", "host.docker.internal=host-gateway", "six=::1",
    ]  # fmt: skip
    assert web["life"] == {
        "init": True,
        "health": {
            "command": ["true"], "interval_s": 30.0, "timeout_s": 30.0, "start_period_s": 0.0, "unhealthy": "report",
        },
    }  # fmt: skip
    assert web["deploy"]["aliases"] == ["my-web", "site", "www"]
    assert db["deploy"]["aliases"] == ["database"]


EXTENDING = """
services:
  a:
    extends: {service: b}
    environment: {X: mine}
    command: run
    ports: ["80:80"]
  b:
    extends: c
    image: busybox
    environment: [X=1, Y=2]
    command: other
    ports: ["81:81"]
  c: {image: c, user: "1", hostname: my_web.example.com, pids_limit: -1, cpu_shares: 512, dns: 8.8.8.8}
"""


def test_extends_merges_like_compose(fofoca: Callable[..., Any], agent: Any, tmp_path: Path) -> None:
    """The expected values come from `docker-compose config` in Compose 5."""
    (tmp_path / "compose.yaml").write_text(EXTENDING)
    agent.prepare("PUT", "/v1/services/a", service(name="a"))
    result = fofoca("service", "deploy", "a", "-f", str(tmp_path / "compose.yaml"))
    assert "on a schedule" not in result.err
    assert (result.code, "Ignoring these settings of service a: the domain part of hostname, dns" in result.err) == (
        0,
        True,
    ), result.err
    body = agent.requests[0][2]
    assert (body["image"], body["arguments"], body["env"]) == ("busybox", ["run"], {"X": "mine", "Y": "2"})
    assert body["security"] == {"user": "1"}
    assert [port["host_port"] for port in body["networking"]["publish"]] == [81, 80]
    assert (body["networking"]["hostname"], body["limits"]) == ("my-web", {"cpu_weight": 50})
    (tmp_path / "compose.yaml").write_text("services: {a: {extends: b}, b: {extends: a}}")
    assert "in a cycle" in fofoca("service", "deploy", "a", "-f", str(tmp_path / "compose.yaml")).err


def test_schedule_labels_get_hint_to_submit_every(fofoca: Callable[..., Any], agent: Any, tmp_path: Path) -> None:
    (tmp_path / "compose.yaml").write_text(
        "services: {a: {image: x, labels: {ofelia.job-exec.dump.schedule: '@daily'}}}\n"
    )
    agent.prepare("PUT", "/v1/services/a", service(name="a"))
    result = fofoca("service", "deploy", "a", "-f", str(tmp_path / "compose.yaml"))
    assert (
        "Ignoring these settings of service a: labels. To run a job on a schedule, use `fofoca submit --every`"
        in result.err
    )
