"""A script's `sizing` converts to and from the variables of release 0.8, and the scheduler reads no variable."""

import ast
import json
from pathlib import Path
from typing import Any

import msgspec
import pytest

import scheduler
from fofoca_cli.slurm.options.request import Submission, job_body
from fofoca_cli.slurm.options.sbatch_options import SBATCH
from fofoca_cli.slurm.site_settings import Site
from node.api.schema.job_schema import read_submission
from node.base.errors import ApiProblem
from scheduler.core.records import ENVIRONMENTS, JOBS, encode_job_row, read_jobs
from scheduler.model.allocated import whole_node
from scheduler.model.cluster_version import ActiveVersion
from scheduler.model.encoding import Encoder
from scheduler.model.environment import Base, base_of
from scheduler.model.job import JobRecord, JobSpec
from scheduler.model.request_variables import SUBMIT_DIR, request_variables
from tests.fofoca_cli.slurm.submissions import submitted

REQUESTS = [
    "", "--mem=1G", "--mem=10M", "--mem=0", "--exclusive", "--exclusive --mem=0", "--exclusive --mem=1G",
    "-N2 -n3 -c2 --mem-per-cpu=100", "--ntasks-per-node=2 -O", "--gpus=4 -N2 --cpus-per-gpu=2 --mem-per-gpu=1G",
    "-n2 --gpus-per-task=a100:1", "--gpus-per-node=2 --ntasks-per-gpu=2", "--hint=nomultithread",
    "--tres-per-task=gres/gpu:1",
]  # fmt: skip


def without_sizing(spec: JobSpec) -> JobSpec:
    """Return a spec as releases up to 0.8 stored it."""
    env = {SUBMIT_DIR: spec.script.directory or "/", **dict(spec.env)}
    env |= request_variables(spec.sizing, spec.request, spec.script.tasks)
    return msgspec.structs.replace(spec, sizing=None, env=tuple(sorted(env.items())))


@pytest.mark.parametrize("options", REQUESTS)
def test_row_of_cluster_version_8_has_variables_and_converts_back(options: str) -> None:
    spec = submitted(options)
    base = Base.create("ana", spec.env)
    record = JobRecord(1001, "ana", msgspec.structs.replace(spec, env=base.share(spec.env)), 0.0)
    former = without_sizing(spec)
    former = msgspec.structs.replace(former, env=base.share(former.env))
    row = encode_job_row(msgspec.structs.replace(record, spec=former), Encoder(ActiveVersion()))
    assert b"sizing" not in row
    (restored,) = read_jobs({JOBS: {"1001": row}, ENVIRONMENTS: {base.key: base.encode()}})
    assert restored == record
    assert base_of(restored.spec.env) == base


@pytest.mark.parametrize("options", REQUESTS)
def test_agent_without_sizing_gets_an_equivalent_submission(options: str) -> None:
    def old_agent(_method: str, _path: str, body: dict[str, Any]) -> object:
        if "sizing" in body:
            detail = 'sizing: "given" is not valid. There is no such field. Valid fields: name.'
            raise ApiProblem(400, {"field": "sizing", "detail": detail})
        return read_submission(json.dumps(body).encode())

    submission = Submission("#!/bin/sh\n", "job", "/home/ana")
    body = job_body(SBATCH.parse(options.split()).values, submission, has_equal_nodes=True)
    assert Site(old_agent).request("POST", "/v1/jobs", body) == submitted(options)


def test_old_client_cannot_choose_an_amount_or_a_smaller_charge_with_a_variable() -> None:
    env = dict(without_sizing(submitted("--exclusive")).env) | {"SLURM_CPUS_ON_NODE": "1", "SLURM_MEM_PER_CPU": "9999"}
    body = {"script": {"text": "#!/bin/sh\n"}, "queueing": {"exclusive": True}, "env": env}
    spec = read_submission(json.dumps(body).encode())
    assert isinstance(spec, JobSpec)
    assert whole_node(spec) == "cores"
    assert dict(without_sizing(spec).env)["SLURM_MEM_PER_CPU"] == "256"


def test_only_the_conversion_names_slurm_variables_in_the_scheduler() -> None:
    def names_a_variable(path: Path) -> bool:
        constants = (node.value for node in ast.walk(ast.parse(path.read_text())) if isinstance(node, ast.Constant))
        return any(isinstance(text, str) and text.startswith("SLURM_") for text in constants)

    paths = (path for path in Path(scheduler.__file__).parent.rglob("*.py") if "SLURM_" in path.read_text())
    assert [path.name for path in paths if names_a_variable(path)] == ["request_variables.py"]
