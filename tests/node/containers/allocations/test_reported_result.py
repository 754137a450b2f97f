"""A real supervisor captures a task's result, and the agent accepts only a flat JSON object."""

import json
from pathlib import Path

import pytest
from msgspec.structs import replace

from node.containers.allocations.task_logs.reported_result import BYTES_MAX, reported_result, with_result_variable
from node.containers.runtime.process import ProcessRuntime
from node.containers.runtime.spec import ContainerSpec
from scheduler.model.job import ArrayRange, JobKind, JobSpec
from scheduler.model.resources import Resources
from scheduler.model.spec.script import Script
from scheduler.model.spec.user import HostUser
from tests.waiting import fail_on_hang

JOB = JobSpec(name="job", argv=("true",), request=Resources(100, 1 << 20))
LONGEST = json.dumps({"a": "x" * (BYTES_MAX - 9)})
UNREADABLE = "$FOFOCA_RESULT is not a readable, regular file."
EMPTY_LINE = f"line {b'{}'.hex()}"


async def test_result_is_the_file_or_else_the_last_line(program: tuple[str, ...], tmp_path: Path) -> None:
    expected = {
        """echo '{"a": 1}'; echo '{"a": NaN, "b": -Infinity}'; echo; echo late >&2""": '{"a": NaN, "b": -Infinity}',
        """printf '50%%\\r {"a": '; sleep 0.01; printf '"é"}'""": '{"a": "é"}',
        """echo '{"a": 1}'; echo done""": "",
        "echo 'a {b}'": "",
        """printf '{\\n\\t"a": 2\\n}' >$FOFOCA_RESULT; echo '{"a": 1}'; exit 3""": '{\n\t"a": 2\n}',
        f"seq 9999; echo '{LONGEST}'": LONGEST,
        f"printf '{LONGEST}' >$FOFOCA_RESULT": LONGEST,
        f"echo '{LONGEST}' >$FOFOCA_RESULT": "$FOFOCA_RESULT has more than 4,096 bytes.",
        "printf '{%9999s}' ''": "The last line has more than 4,096 bytes.",
        "mkdir $FOFOCA_RESULT; echo {}": UNREADABLE,
        "echo {} >$FOFOCA_RESULT; ln $FOFOCA_RESULT ${FOFOCA_RESULT}2": UNREADABLE,
        ": >$FOFOCA_RESULT; echo {}": "$FOFOCA_RESULT is not JSON: Expecting value: line 1 column 1 (char 0).",
    }
    runtime = ProcessRuntime(tmp_path / "containers", program)
    for index, (line, text) in enumerate(expected.items()):
        spec = with_result_variable(ContainerSpec(name=f"c{index}", argv=("sh", "-c", line)))
        await runtime.prepare(spec)
        await runtime.start(spec)
        with fail_on_hang():
            ending = await runtime.wait(spec.name)
        await runtime.remove(spec.name)
        assert reported_result(ending.result, JOB) == text, line


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        (b'{"a": {"b": 1}}', "is not flat: 'a'"),
        (b'{"a": [1]}', "is not flat: 'a'"),
        (b"[1]", "is not a JSON object"),
        (b"{'a': 1}", "is not JSON: Expecting property name"),
        (b'{"a": "\xff"}', "is not JSON in UTF-8"),
        (b'{"a": "\\ud800"}', "is not JSON in UTF-8"),
        (b"[" * BYTES_MAX, "is not JSON"),
    ],
    ids=lambda value: repr(value[:20]),
)
def test_invalid_result_is_replaced_by_the_reason(content: bytes, problem: str) -> None:
    assert reported_result(f"file {content.hex()}", JOB).startswith(f"$FOFOCA_RESULT {problem}")


def test_service_has_no_result() -> None:
    assert reported_result(EMPTY_LINE, replace(JOB, kind=JobKind.SERVICE)) == ""


@pytest.mark.parametrize(
    ("pattern", "last", "is_own"),
    [
        ("", 1, True),
        ("out-%3a", 1, True),
        ("%j", 1, True),
        ("/dev/null", 1, True),
        ("out", 0, True),
        ("out", 1, False),
        ("%A-%N", 1, False),
    ],
)
def test_last_line_of_a_shared_output_file_is_not_attributed(pattern: str, last: int, is_own: bool) -> None:
    script = Script(text="#!/bin/sh", stdout=pattern)
    spec = replace(JOB, script=script, user=HostUser(name="ana", uid=1000, gid=1000), array=ArrayRange(0, last))
    assert (reported_result(EMPTY_LINE, spec) == "{}") is is_own
    assert reported_result(EMPTY_LINE.replace("line", "file"), spec) == "{}"
