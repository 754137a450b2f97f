"""Tests for parsing the file and security options, and for their error messages."""

import base64
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from fofoca_cli.job_body import fields_of
from fofoca_cli.support.exit_codes import CommandError
from node.base.errors import InvalidValue
from scheduler.model.options import OPTIONS


def body(**options: Any) -> dict[str, Any]:
    return fields_of(options, OPTIONS).get("files", {})


@pytest.mark.parametrize(
    ("text", "volume"),
    [
        ("homes:shimoo/home:/home/shimoo", {"name": "homes", "folder": "shimoo/home", "target": "/home/shimoo"}),
        ("homes/shimoo/home:/home/shimoo", {"name": "homes", "folder": "shimoo/home", "target": "/home/shimoo"}),
        ("data:/data:ro", {"name": "data", "target": "/data", "read_only": True}),
        ("data:in:/data:ro", {"name": "data", "folder": "in", "target": "/data", "read_only": True}),
        ("data:/data:rw", {"name": "data", "target": "/data"}),
    ],
)
def test_volume_option_is_parsed(text: str, volume: dict[str, Any]) -> None:
    assert body(volume=(text,)) == {"volumes": [volume]}


def test_host_path_is_rejected_as_volume() -> None:
    with pytest.raises(InvalidValue, match="not by a host path"):
        body(volume=("/home/ana:/w",))


def test_sizes_accept_units_and_targets_have_defaults() -> None:
    assert body(tmpfs=("/run:16M",)) == {"tmpfs": [{"target": "/run", "size_bytes": 16 << 20}]}
    assert body(scratch="1G") == {"scratch": {"size_bytes": 1 << 30}}
    assert body(root_size="64M") == {"root_bytes": 64 << 20}
    assert body(shm_size="2G") == {"shm_bytes": 2 << 30}
    assert body(free_disk="2G") == {"free_bytes": 2 << 30}
    assert body(scratch="1G:/work") == {"scratch": {"size_bytes": 1 << 30, "target": "/work"}}
    assert body(read_only_root=True) == {"read_only_root": True}
    assert body() == {}


def test_secret_comes_from_file_or_variable_and_never_from_argument(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "key").write_bytes(b"\0binary\xff")
    monkeypatch.setenv("TOKEN_OF_MINE", "hunter2")
    secrets = body(secret=(f"key=@{tmp_path}/key", "token=$TOKEN_OF_MINE"))["secrets"]
    assert [(secret["name"], base64.b64decode(secret["content"])) for secret in secrets] == [
        ("key", b"\0binary\xff"),
        ("token", b"hunter2"),
    ]
    with pytest.raises(CommandError, match="Use NAME=@FILE") as refused:
        body(secret=("key=hunter2",))
    assert "hunter2" not in str(refused.value)


def test_config_comes_from_file_variable_or_text(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "run").write_text("#!/bin/sh")
    (tmp_path / "run").chmod(0o755)
    monkeypatch.setenv("GREETING", "hello")
    configs = body(config=(f"/run.sh=@{tmp_path}/run", "/a=$GREETING", "/b=text:x=1:2"))["configs"]
    assert [
        (config["target"], base64.b64decode(config["content"]), config.get("executable")) for config in configs
    ] == [
        ("/run.sh", b"#!/bin/sh", True),
        ("/a", b"hello", None),
        ("/b", b"x=1:2", None),
    ]


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ({"volume": ("homes",)}, "volume"),
        ({"volume": ("a:b:c:d",)}, "volume"),
        ({"tmpfs": ("/run",)}, "tmpfs"),
        ({"secret": ("key=@/not/there",)}, "No such file"),
        ({"secret": ("key=$NOT_SET_ANYWHERE",)}, "NOT_SET_ANYWHERE is not set"),
        ({"secret": ("=@x",)}, "secret"),
    ],
)
def test_error_names_its_option(options: dict[str, Any], why: str) -> None:
    with pytest.raises((CommandError, InvalidValue), match=why):
        body(**options)


def test_unset_security_options_are_omitted() -> None:
    nothing: dict[str, Any] = {"seccomp": None, "cap_add": (), "cap_drop": (), "mask": ()}
    assert fields_of(nothing, OPTIONS) == {}
    requested = {**nothing, "seccomp": "strict", "cap_drop": ("ALL", "CAP_CHOWN")}
    assert fields_of(requested, OPTIONS) == {"security": {"seccomp": "strict", "capabilities_drop": ["all", "chown"]}}


@pytest.mark.slow
def test_node_check_has_text_and_json_output(fofoca: Callable[..., Any]) -> None:
    shown = fofoca("node", "check", "--all")
    as_json = fofoca("node", "check", "--json")
    findings = json.loads(as_json.out)
    assert {"name", "severity", "found", "meaning", "fix"} == set(findings[0])
    assert all(finding["name"] in shown.out for finding in findings)
    errors = any(finding["severity"] == "error" for finding in findings)
    assert (shown.code, as_json.code) == ((1, 1) if errors else (0, 0))
