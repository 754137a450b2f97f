"""The client's keyword arguments follow the option table and produce the same jobs as the command line."""

import json
import pickle
import signal
from functools import reduce
from operator import getitem
from pathlib import Path
from typing import Any

import pytest

import fofoca
from fofoca import content_syntax
from fofoca.job_body import job_body
from fofoca.job_options import FIELDS
from fofoca.keyword_errors import naming_keywords
from fofoca.steps import Operation, Sleep
from fofoca_cli.job_body import body_of
from node.api.schema.job_schema import read_submission
from scheduler.model.spec.files import SECRET_BYTES_MAX
from scheduler.model.spec.life import SIGNALS
from tools.generate import python_options


def test_generated_options_are_up_to_date() -> None:
    """`python -m tools.generate` regenerates the module."""
    assert python_options.MODULE.read_text() == python_options.source()


@pytest.mark.parametrize(
    ("keywords", "typed"),
    [
        ({"cpu": 0.1 + 0.2, "memory": "64M", "time": 90}, {"cpu": "300m", "memory": "64M", "time": "90s"}),
        ({"array": range(1, 10, 2), "image": None}, {"array": "1-9:2"}),
        ({"array": [9, 1, 2, 3, 5]}, {"array": "1-3,5,9"}),
        ({"array": 3, "reuse": True}, {"array": "0-2", "reuse": True}),
        ({"cores": "0-3,8"}, {"cores": "0-3,8"}),
        ({"apart": ["self", "name:db"]}, {"apart": ("self", "name:db")}),
        ({"health_interval": 5, "unhealthy": "restart"}, {"health_interval": "5s", "unhealthy": "restart"}),
        (
            {"health_interval": 5, "fields": {"life": {"health": {"tcp": 80}}}},
            {"health_interval": "5s", "health_tcp": 80},
        ),
        ({"dependency": "0"}, {"dependency": "0"}),
        ({"env": ["PATH"]}, {"env": ("PATH",)}),
        ({"nodes": 2, "tasks_per_node": 3}, {"nodes": 2, "tasks_per_node": 3}),
        ({"env": {"A": "b"}, "extra": {"gpu": 2}}, {"env": ("A=b",), "extra": ("gpu:2",)}),
        ({"constraint": "disk=ssd", "artifacts": ["a"]}, {"constraint": ("disk=ssd",), "artifact": ("a",)}),
        ({"dependency": [1001, 2001]}, {"dependency": "afterok:1001:2001"}),
        ({"publish": [80], "config": {"/a": "x"}}, {"publish": ("80",), "config": ("/a=text:x",)}),
        ({"volume": {"name": "data", "target": "/data"}}, {"volume": ("data:/data",)}),
        (
            {"volume": "d:/d:ro", "tmpfs": "/t:1M", "scratch": "1G"},
            {"volume": ("d:/d:ro",), "tmpfs": ("/t:1M",), "scratch": "1G"},
        ),
        ({"health_http": 80, "health_status": 200}, {"health_http": "80", "health_status": "200"}),
        ({"signal": "10@90", "stop_signal": 2}, {"signal": "10@90", "stop_signal": "2"}),
        ({"env": ["A=b=c"], "cap_add": "NET_RAW"}, {"env": ("A=b=c",), "cap_add": ("NET_RAW",)}),
        ({"gpus": 2, "extra": {"fpga": 1}}, {"gpus": "2", "extra": ("fpga",)}),
        ({"gpus": "a100:2", "licence": "matlab:3"}, {"gpus": "a100:2", "licence": ("matlab:3",)}),
        ({"dependency": "afterany:1001_2?after:2001+5m"}, {"dependency": "afterany:1001_2?after:2001+5m"}),
        ({"dependency": [1001, "afterany:2001", "singleton"]}, {"dependency": "afterok:1001,afterany:2001,singleton"}),
        ({"begin": "2040-01-31T16:30"}, {"begin": "2040-01-31T16:30"}),
        ({"signal": "B:usr1@90", "stop_signal": "SIGINT"}, {"signal": "B:usr1@90", "stop_signal": "SIGINT"}),
        ({"mail_user": "a@b.c", "mail_type": "END,FAIL"}, {"mail_user": "a@b.c", "mail_type": "END,FAIL"}),
        (
            {"rlimit": "nofile=9:99", "disk_limit": ["read=1M"], "huge_pages": "2MB=4M"},
            {"rlimit": ("nofile=9:99",), "disk_limit": ("read=1M",), "huge_pages": ("2MB=4M",)},
        ),
        ({"secret": "a=$PATH", "config": ["/a=text:x"]}, {"secret": ("a=$PATH",), "config": ("/a=text:x",)}),
        ({"env": {"A": Path("/a")}, "artifacts": [Path("a")]}, {"env": ("A=/a",), "artifact": ("a",)}),
        ({"env": {"A": 1}}, {"env": ("A=1",)}),
        ({"fields": {"life": {"init": True}}, "restart": "never"}, {"init": True, "restart": "never"}),
    ],
)
def test_keywords_match_command_line(keywords: dict[str, Any], typed: dict[str, Any]) -> None:
    bodies = job_body(["true"], keywords), body_of(("true",), {"args": False, **typed})
    ours, theirs = (read_submission(json.dumps(body).encode()) for body in bodies)
    assert ours == theirs


@pytest.mark.parametrize("name", SIGNALS)
def test_every_signal_can_be_given_by_number(name: str) -> None:
    number = signal.Signals[f"SIG{name}"].value
    assert job_body("true", {"stop_signal": str(number)})["life"] == {"stop_signal": name}


def test_every_text_option_is_sent_unchanged() -> None:
    for keyword, (path, form, is_collection) in FIELDS.items():
        if form == "text":
            value = reduce(getitem, path.split("."), job_body("true", {keyword: "1"}))
            assert value == (["1"] if is_collection else "1"), keyword


@pytest.mark.parametrize(
    ("keywords", "message"),
    [
        ({"memroy": "1G"}, "Did you mean memory"),
        ({"cpu": "many"}, "number of cores"),
        ({"cpu": True}, "number of cores"),
        ({"array": 0}, "number of tasks"),
        ({"gpus": 1, "extra": {"gpu": 1}}, "not both"),
        ({"dependency": [1001, "after:2001?after:3001"]}, "alternatives"),
        ({"secret": "a=@/no/such/file"}, "Cannot read /no/such/file"),
        ({"priority": object()}, "type of this option"),
        ({"env": 3}, "dictionary"),
        ({"env": ["NO_SUCH_VARIABLE"]}, "not set"),
        ({"apart": "self", "per_node": 2}, "not both"),
        ({"secret": {"a": 1}}, "type of this option"),
    ],
)
def test_invalid_keyword_is_rejected(keywords: dict[str, Any], message: str) -> None:
    with pytest.raises(fofoca.InvalidArgument, match=message):
        job_body("true", keywords)


@pytest.mark.parametrize("command", [["echo", 1], print])
def test_invalid_command_is_rejected(command: Any) -> None:
    with pytest.raises(fofoca.InvalidArgument, match="list of strings"):
        job_body(command, {})


@pytest.mark.parametrize("secret", ["a=hunter2", {"a": "hunter2", "b": 1}])
def test_error_does_not_show_secret(secret: Any) -> None:
    with pytest.raises(fofoca.InvalidArgument) as raised:
        job_body("true", {"secret": secret})
    assert "hunter2" not in str(raised.value)


def test_content_files_are_relative_to_workflow_file() -> None:
    values = ["a=@key", "b=@/key", "/c=text:x=@y"]
    assert content_syntax.with_base(values, Path("flows")) == ["a=@flows/key", *values[1:]]


def test_client_has_same_secret_limit_as_nodes() -> None:
    assert content_syntax.SECRET_BYTES_MAX == SECRET_BYTES_MAX


def test_public_names_exist_and_are_documented() -> None:
    reference = (python_options.MODULE.parents[1] / "docs/guides/python.md").read_text()
    for name in fofoca.__all__:
        assert getattr(fofoca, name).__doc__
        assert f"`{name}" in reference
    methods = [
        {name for name in vars(client_class) if name[0] != "_"} for client_class in (fofoca.Client, fofoca.AsyncClient)
    ]
    assert methods[0] | {"aclose"} == methods[1]
    assert not [name for name in {*methods[0], *vars(fofoca.Job)} if name[0] != "_" and f"`{name}" not in reference]


def test_executor_rejects_worker_count_and_suggests_parallelism() -> None:
    with pytest.raises(fofoca.InvalidArgument, match="parallelism="):
        fofoca.Executor(4)


def test_errors_can_be_pickled() -> None:
    error = pickle.loads(pickle.dumps(fofoca.JobFailed(1001, "failed", "exit code 1")))
    assert (error.job_id, str(error)) == (1001, "Job 1001 did not succeed (state: failed). exit code 1")


@pytest.mark.parametrize(
    ("field", "detail", "expected"),
    [
        (
            "image",
            "image: '--cpu' is not valid. Add `--image IMAGE`.",
            "image: '--cpu' is not valid. Add `image=\"IMAGE\"`.",
        ),
        ("limits.rlimits[0]", "limits.rlimits[0]: 1 is not valid. Use 2.", "rlimit: 1 is not valid. Use 2."),
        (
            "",
            "Omit --failed, or run `fofoca job update 1 --time 5`.",
            "Omit `failed=`, or run `fofoca job update 1 --time 5`.",
        ),
    ],
)
def test_rejection_names_keywords(field: str, detail: str, expected: str) -> None:
    def rejected() -> Operation[None]:
        yield Sleep(0)
        members = {"field": field, "expected": detail.partition("valid. ")[2]} if field else {}
        raise fofoca.InvalidRequest(422, {"detail": detail, **members})

    with pytest.raises(fofoca.InvalidRequest) as caught:
        list(naming_keywords(rejected()))
    assert str(caught.value) == expected


@pytest.mark.parametrize(
    "fields", [{"life": "x"}, {"life": {"health": 1}}, {"placement": 3}, {"placement": {"apart": "myself"}}]
)
def test_malformed_fields_are_left_for_the_api_to_refuse(fields):
    assert job_body([], {"fields": fields}) == fields


@pytest.mark.parametrize("fields", ["x", {"files": "x"}, {"security": 1}])
def test_malformed_fields_that_the_client_reads_are_refused(fields):
    with pytest.raises(fofoca.InvalidArgument, match="Use a dictionary"):
        job_body([], {"fields": fields})
