"""Tests that a new service version inherits every field that its request omits."""

import json

import msgspec

from node.api.schema.job_schema import decode, job_spec
from node.api.schema.partial_spec import changed_spec, fields_of
from node.api.workloads.service_routes import ServiceBody
from scheduler.model.job import JobSpec

FULL = {
    "image": "shop:1",
    "argv": ["serve"],
    "env": {"A": "1", "B": "2"},
    "cpu_milli": 500,
    "limit": {"memory_bytes": 1 << 30},
    "networking": {"publish": [{"port": 80, "host_port": 8088}], "open": True},
    "life": {"health": {"tcp": 80}, "backoff_s": 2.0},
    "constraints": ["rack=a"],
}


def spec(body: dict[str, object]) -> JobSpec:
    return job_spec(decode(msgspec.json.Decoder(ServiceBody).decode, json.dumps(body).encode(), ServiceBody), "")


def changed(**body: object) -> JobSpec:
    old = msgspec.structs.replace(spec(FULL), image_digest="sha256:1")
    return changed_spec(old, spec(body), fields_of(json.dumps(body).encode()))


def test_empty_service_patch_changes_nothing() -> None:
    assert changed() == msgspec.structs.replace(spec(FULL), image_digest="sha256:1")


def test_nested_fields_resources_and_variables_merge_individually() -> None:
    new_spec = changed(
        env={"B": "3", "C": "4"}, memory_bytes=1 << 20, life={"health": {"tcp": 81}}, limit={"cpu_milli": 700}
    )
    assert new_spec.env == (("A", "1"), ("B", "3"), ("C", "4"))
    assert (new_spec.request.cpu_milli, new_spec.request.memory_bytes) == (500, 1 << 20)
    assert (new_spec.limit.cpu_milli, new_spec.limit.memory_bytes) == (700, 1 << 30)
    assert new_spec.life.health is not None
    assert (new_spec.life.health.tcp, new_spec.life.backoff_s) == (81, 2.0)
    assert new_spec.networking == spec(FULL).networking


def test_naming_image_clears_its_digest() -> None:
    assert (changed(image="shop:2").image, changed(image="shop:2").image_digest) == ("shop:2", "")
    assert changed(argv=["other"]).image_digest == "sha256:1"


def test_command_and_entrypoint_arguments_replace_each_other() -> None:
    new_spec = changed(arguments=["-c", "x"])
    assert (new_spec.argv, new_spec.arguments) == ((), ("-c", "x"))
    again = changed_spec(new_spec, spec({"argv": ["serve"]}), fields_of(b'{"argv": ["serve"]}'))
    assert (again.argv, again.arguments) == (("serve",), ())


def test_limit_that_equals_its_request_grows_with_it() -> None:
    old = spec({"argv": ["serve"], "memory_bytes": 1 << 28, "limit": {"memory_bytes": 1 << 28}})
    body = {"memory_bytes": 1 << 29}
    assert changed_spec(old, spec(body), fields_of(json.dumps(body).encode())).limit.memory_bytes == 1 << 29
    assert changed(memory_bytes=1 << 29).limit.memory_bytes == 1 << 30
