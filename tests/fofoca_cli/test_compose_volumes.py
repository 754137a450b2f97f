"""Volumes, nested keys and variables in Compose files are honoured, reported or refused, and never ignored."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from fofoca_cli.compose.service import read_compose
from tests.fofoca_cli.service_responses import service

Deploy = Callable[..., tuple[Any, list[Any]]]


@pytest.fixture
def deploy(fofoca: Callable[..., Any], agent: Any, tmp_path: Path) -> Deploy:
    """Return a function that deploys the service `web` of the project `p`, and returns the result and the requests."""

    def run(fields: str, rest: str = "", *words: str, volumes: tuple[str, ...] = ()) -> tuple[Any, list[Any]]:
        (tmp_path / "compose.yaml").write_text(f"name: p\nservices:\n  web: {{image: x, {fields}}}\n{rest}")
        agent.prepare("PUT", "/v1/services/web", service())
        agent.prepare("GET", "/v1/version", {"user": "ana"})
        agent.prepare("GET", "/v1/volumes", [{"name": name, "node": "n1"} for name in volumes])
        agent.prepare("GET", "/v1/nodes", [{"labels": {"volumes": "nfs,own"}}])
        result = fofoca("service", "deploy", "-f", str(tmp_path / "compose.yaml"), *words)
        return result, [body for method, _, body in agent.requests if method != "GET"]

    return run


@pytest.mark.parametrize(
    ("declared", "existing", "expected", "warning"),
    [
        ("{}", (), ("data", "a/b"), ""),
        ("{external: True}", ("data",), ("own", "data/a/b"), ""),
        ("{external: {name: old}}", ("old",), ("own", "old/a/b"), ""),
        ("{external: true, name: nfs}", (), ("nfs", "a/b"), ""),
        ("{name: '${NOT_SET:-old}'}", (), ("own", "old/a/b"), ""),
        ("{name: old}", ("p_data",), ("own", "p_data/a/b"), "keeps its data in the volume p_data"),
        ("{external: true}", ("p_data",), ("own", "p_data/a/b"), "keeps its data in the volume p_data"),
        ("{name: old}", ("old", "p_data"), ("own", "old/a/b"), "p_data is not used"),
    ],
)
def test_name_external_and_subpath_select_the_volume(
    deploy: Deploy, declared: str, existing: tuple[str, ...], expected: tuple[str, str], warning: str
) -> None:
    mount = "volumes: [{type: volume, source: data, target: /d, volume: {subpath: ./a/b/}}]"
    result, (body,) = deploy(mount, f"volumes: {{data: {declared}}}", volumes=existing)
    assert [(volume["name"], volume["folder"]) for volume in body["files"]["volumes"]] == [expected]
    assert warning in result.err if warning else "volumes.data" not in result.err


def test_anonymous_volume_of_a_single_instance_is_created(deploy: Deploy) -> None:
    _, (body,) = deploy("volumes: [/data]")
    assert [volume["target"] for volume in body["files"]["volumes"]] == ["/data"]


def test_a_missing_external_volume_stops_the_deploy_before_the_first_service(deploy: Deploy) -> None:
    rest = "  db: {image: x, depends_on: [web], volumes: ['data:/d']}\nvolumes: {data: {external: true}}"
    result, sent = deploy("", rest)
    assert (result.code, sent, "there is no volume data" in result.err) == (2, [], True)


@pytest.mark.parametrize(
    ("fields", "rest", "message"),
    [
        ("volumes: ['d:/d']", "volumes: {d: {driver: nfs}}", "volumes.d.driver: 'nfs'"),
        ("volumes: ['d:/d']", "volumes: {d: {driver_opts: {type: nfs}}}", "volumes.d.driver_opts is not supported"),
        ("volumes: ['d:/d']", "volumes: {d: {name: a/b}}", "volumes.d.name"),
        ("volumes: ['d:/d']", "volume: {d: {external: true}}", "Did you mean `volumes`"),
        ("volumes: ['d:/d']", "volumes: [d]", "volumes is not valid"),
        ("volumes: ['d:/d:RO']", "", "The mount option 'RO'"),
        ("volumes: [{source: d, target: /d, readonly: true}]", "", "volumes.readonly is not supported"),
        ("volumes: [{source: d, target: /d, volume: {subpath: ../e}}]", "", "inside the volume"),
        ("volumes: [{target: /d, volume: {subpath: e}}]", "", "needs a named volume"),
        ("volumes: [{type: image, source: d, target: /d}]", "", "type: 'image'"),
        ("volumes: [{type: bind, source: ., target: /d}]", "", "--copy-folders"),
        ("volumes: [{source: ./d, target: /d, bind: {propagation: rshared}}]", "", "'rshared'"),
        ("volumes: [{source: ./d, target: /d, bind: {create_host_path: false}}]", "", "./d does not exist"),
        ("secrets: [s]", "secrets: {s: {file: s, external: true}}", "it cannot also have `file`"),
        ("secrets: [s]", "secrets: {s: {file: s, driver: vault}}", "secrets.s.driver is not supported"),
        ("configs: [c]", "configs: {c: {content: a, template_driver: golang}}", "template_driver"),
        ("configs: [c]", "configs: {c: {content: a, file: b}}", "exactly one"),
        ("networks: [n]", "networks: {n: {driver: macvlan}}", "networks.n.driver"),
        ("healthcheck: {test: a, intervall: 1s}", "", "healthcheck.intervall"),
        ("deploy: {resources: {limits: {mem: 1G}}}", "", "deploy.resources.limits.mem"),
        ("depends_on: {web: healthy}", "", "services.web.depends_on"),
        ("restart: allways", "", "services.web.restart"),
        ("pids_limit: many", "", "services.web.pids_limit"),
        ("", "  Web: {image: x}", "would both be named web"),
        ("", "include: [{path: a.yaml, env_file: b}]", "include: env_file is not supported"),
    ],
)
def test_unsupported_keys_are_refused_by_name(deploy: Deploy, fields: str, rest: str, message: str) -> None:
    result, sent = deploy(fields, rest)
    assert (result.code, sent) == (2, [])
    assert message in result.err


@pytest.mark.parametrize(
    ("fields", "rest", "message"),
    [
        ("volumes: [/data], scale: 2", "", "each instance has its own anonymous volume /data"),
        ("volumes: [{source: d, target: /d, volume: {nocopy: true}}]", "", "volumes.volume.nocopy"),
        ("networks: {default: {ipv4_address: 10.0.0.2}}", "", "networks.default.ipv4_address"),
        ("tmpfs: ['/t:mode=700']", "", "the option mode of /t"),
    ],
)
def test_settings_without_effect_are_reported(deploy: Deploy, fields: str, rest: str, message: str) -> None:
    result, _ = deploy(fields, rest)
    assert (result.code, message in result.err) == (0, True), result.err


def test_variables_and_capitalized_booleans_work_in_every_field(deploy: Deploy) -> None:
    _, (body,) = deploy(
        "container_name: '${NOT_SET:-shop}-db', restart: '${NOT_SET:-always}', configs: [empty], "
        "env_file: [{path: none.env, required: False}], volumes: [{source: d, target: /d, read_only: True}]",
        "configs: {empty: {content: ''}}",
    )
    assert body["deploy"] == {"aliases": ["shop-db"], "stop_first": True}
    assert body["files"]["volumes"][0]["read_only"]
    assert body["files"]["configs"] == [{"target": "/empty", "content": ""}]


def test_copied_directory_is_refreshed_only_if_no_service_writes_to_its_volume(tmp_path: Path) -> None:
    def copies(other: str) -> dict[str, str]:
        file = tmp_path / "compose.yaml"
        file.write_text(f"services: {{a: {{image: x, volumes: ['./d:/d:ro']}}, b: {{image: x, volumes: [{other}]}}}}")
        options = read_compose([str(file)], "a", copy_directories=True).options
        return {key: options[key][0].partition("=")[0] for key in options if key.endswith("folder")}

    assert copies("'./d/:/d'") == {"folder": "d"}
    assert copies("'d:/d'") == copies("'./d:/d:ro'")
    assert copies("'d:/d'")["read-only-folder"].startswith("d-ro-")


@pytest.mark.parametrize("other", ["a-d", "./other/a/d"])
def test_two_sources_cannot_share_the_volume_of_a_writable_directory(deploy: Deploy, other: str) -> None:
    result, sent = deploy(f"volumes: ['./a/d:/d', '{other}:/e']", "", "--copy-folders")
    assert (result.code, sent, "would share the volume a-d" in result.err) == (2, [], True)


def test_external_secret_is_referred_to_by_name_and_readable_by_its_group(deploy: Deploy) -> None:
    rest = "secrets: {key: {external: true, name: tls-key}}\nconfigs: {conf: {external: true}}"
    result, (body,) = deploy("secrets: [{source: key, gid: '33', mode: 0440}], configs: [conf]", rest)
    assert (result.code, body["files"]["secrets"]) == (0, [{"name": "key", "stored": "tls-key", "group_id": 33}])
    assert body["files"]["configs"] == [{"target": "/conf", "stored": "conf"}]
