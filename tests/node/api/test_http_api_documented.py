"""Tests that docs/reference/http-api.md documents every path, field and problem type."""

import re
from pathlib import Path

import pytest

from node.api.app import ROUTES, RPC_PATH
from node.api.framework import problems
from node.api.framework.server import LOCAL_CONNECTIONS_MAX
from node.api.schema.job_schema import JobBody
from scheduler.model.notice import NoticeKind
from scheduler.model.spec.part import Part
from tools.generate.http_reference import heading, rewritten, with_fields

ROOT = Path(__file__).parents[3]
TEXT = (ROOT / "docs/reference/http-api.md").read_text()
JOB_PAGE = (ROOT / "docs/reference/job-options.md").read_text()
PARTS = sorted(Part.__subclasses__(), key=lambda part: part.__name__)


PARAMETERS = {f"{method} {path}": route.parameters for path, known in ROUTES.items() for method, route in known.items()}
SECTIONS = {part.partition("\n")[0]: part for part in re.split(r"^#{2,4} ", TEXT, flags=re.MULTILINE)}
READ = re.compile(r"""(?:context|self)\.(?:text|flag|integer|seconds)\(\s*"(\w+)\"""")


def test_reference_matches_code():
    """Run `python -m tools.generate` to regenerate the reference."""
    assert with_fields(rewritten(TEXT)) == TEXT
    assert with_fields(JOB_PAGE) == JOB_PAGE


def test_every_route_has_heading():
    headings = set(re.findall(r"^### (.*)$", TEXT, re.MULTILINE))
    routes = {f"{method} {heading(path)}" for path, handlers in ROUTES.items() for method in handlers}
    assert headings == routes | {f"POST {RPC_PATH}"}


def test_every_parameter_is_documented_with_its_route():
    for request, known in PARAMETERS.items():
        text = SECTIONS[heading(request)] + SECTIONS["Some tasks of an array"]
        for parameter in known:
            assert re.search(rf"`[^`]*\b{parameter.name}\b[^`]*`", text), (request, parameter.name)


def test_declared_parameters_match_those_read():
    declared = {parameter.name for known in PARAMETERS.values() for parameter in known}
    read = {name for file in (ROOT / "node").rglob("*.py") for name in READ.findall(file.read_text())}
    assert declared == read | {"last", "all_fields"}  # The first is read through a variable, the second is ignored.


def test_every_submission_field_is_documented_with_default():
    rows = dict(re.findall(r"^\| `(\w+)` \| ([^|]*) \|", SECTIONS["POST /v1/jobs"], re.MULTILINE))
    body = JobBody(argv=["x"])
    assert set(JobBody.__struct_fields__) <= set(rows)
    for name in ("cpu_milli", "memory_bytes", "priority", "attempts_max", "pids_max"):
        assert int(rows[name].strip("`")) == getattr(body, name), name
    for name in ("name", "kind", "on_lost", "network"):
        assert rows[name].strip("`") == getattr(body, name), name


@pytest.mark.parametrize("part", PARTS)
def test_every_field_of_each_job_spec_section_is_documented(part: type[Part]):
    section = re.search(rf"^## {part.__name__.lower()}$(.*?)(?=^## |\Z)", JOB_PAGE, re.MULTILINE | re.DOTALL)
    assert section is not None
    rows = set(re.findall(r"^\| `(\w+)` \| [^|]* \|", section[1], re.MULTILINE))
    assert set(part.__struct_fields__) <= rows


def test_every_event_kind_is_documented():
    rows = [part for row in re.findall(r"^\| (`[a-z]+\..*?) \|", TEXT, re.MULTILINE) for part in row.split(";")]
    documented = set()
    for row in rows:
        subject, *rest = re.findall(r"`([a-z.-]+)`", row)
        documented |= {f"{subject}{suffix}" for suffix in rest} or {subject}
    assert documented == {kind.value for kind in NoticeKind}


def test_every_problem_type_is_documented():
    kinds = {(str(status), name) for _, status, name, _ in problems._PROBLEM_TYPES}
    rows = re.findall(r"^\| (\d{3}) \| ([^|]*) \|", TEXT, re.MULTILINE)
    documented = {(status, name) for status, names in rows for name in re.findall(r"`([^`]*)`", names)}
    assert documented == kinds | {("401", "bad-seal"), ("500", "internal")}


def test_connection_limit_is_documented():
    assert f"{LOCAL_CONNECTIONS_MAX} more on the unix socket" in TEXT
