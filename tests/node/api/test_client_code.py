"""Test the generated requests and document types of the Python clients."""

import re
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from fofoca.routes import API
from node.api.app import ROUTES
from tools.generate.client_code.files import generated_files
from tools.generate.client_code.methods import all_methods
from tools.generate.client_code.typed_dicts import TypedDicts

ROOT = Path(__file__).parents[3]
READERS = (
    "fofoca/operations.py",
    "fofoca_cli/commands/run.py",
    "fofoca_cli/support/task_pages.py",
    "node/operations/job_outcome.py",
    "fofoca_cli/slurm/commands/sbatch.py",
)
"""A module of each client that reads the `tasks` of a job."""
OPTIONAL_READS = """from fofoca.documents import JobDocument
def read(job: JobDocument) -> None:
    print(job.get("tasks"))
    print("tasks" in job)
    print(job.get("renamed"), "renamed" in job)
"""


def test_generated_files_are_current():
    outdated = [path.name for path, text in generated_files().items() if path.read_text() != text]
    assert not outdated, "Run `python -m tools.generate`."


def test_every_route_has_a_method_that_requests_it():
    requests = set()
    for method in all_methods(TypedDicts()):
        body = [{}] if method.body else []
        request = getattr(API, method.name)(*["x"] * len(method.arguments), *body)
        requests.add((request.method, request.target))
    assert requests >= {(method, re.sub("{.*?}", "x", path)) for path in ROUTES for method in ROUTES[path]}


def test_names_cannot_change_the_path_or_the_query():
    request = API.get_service("a/b?c", owner="d&e", revision=None)
    assert request.target == "/v1/services/a%2Fb%3Fc?owner=d%26e"


class Sample(msgspec.Struct):
    name: str
    sizes: tuple[int, ...] = ()
    note: str | msgspec.UnsetType = msgspec.UNSET


class Sparse(Sample, omit_defaults=True):
    pass


@pytest.mark.parametrize(
    ("struct", "is_body", "sizes"),
    [
        (Sample, False, "list[int]"),
        (Sparse, False, "NotRequired[list[int]]"),
        (Sample, True, "NotRequired[Sequence[int]]"),
    ],
)
def test_field_is_optional_only_if_the_json_may_omit_it(struct, is_body, sizes):
    types = TypedDicts()
    definition = types.definitions[types.annotation(struct, is_body=is_body)]
    assert definition.splitlines()[1:] == ["    name: str", f"    sizes: {sizes}", "    note: NotRequired[str]"]


@pytest.mark.slow
def test_renamed_job_field_fails_mypy_in_every_client(tmp_path, monkeypatch):
    route = ROUTES["/v1/jobs/{id}"]["GET"]
    fields = {field.name: field.type for field in msgspec.structs.fields(route.types["return"])}
    fields["renamed"] = fields.pop("tasks")
    monkeypatch.setitem(route.types, "return", msgspec.defstruct("JobDocument", list(fields.items())))
    stub = tmp_path / "documents.pyi"
    stub.write_text(generated_files()[ROOT / "fofoca/documents.pyi"])
    sample = tmp_path / "optional_reads.py"
    sample.write_text(OPTIONAL_READS)

    # Skipping the other modules saves most of the time. The unrelated errors that this causes are ignored.
    options = [
        "--follow-imports=skip",
        f"--cache-dir={tmp_path / 'cache'}",
        "--shadow-file",
        "fofoca/documents.pyi",
        stub,
    ]
    packages = ("fofoca/", "fofoca_cli/support/")
    modules = [reader for reader in READERS if not reader.startswith(packages)]
    command = [sys.executable, "-m", "mypy", *options, *packages, *modules, sample]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stdout

    errors = re.findall(r'^(\S+):(\d+): error: TypedDict "JobDocument" has no key', output, re.MULTILINE)
    assert {file for file, _ in errors} >= set(READERS), output
    assert [line for file, line in errors if file.endswith(sample.name)] == ["3", "4"]
