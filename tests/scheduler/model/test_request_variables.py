"""The variables of release 0.8 convert to a script's `sizing`, and the scheduler reads no variable."""

import ast
from pathlib import Path

import msgspec
import pytest

import scheduler
from scheduler.migrations.specs import upgrade
from scheduler.model.allocated import whole_node
from scheduler.model.job import JobSpec
from scheduler.model.request_variables import AMOUNT_VARIABLES
from tests.fofoca_cli.slurm.submissions import submitted
from tests.scheduler.migrations.samples import stored

SPECS = msgspec.msgpack.decode(stored("0.8 specs by options"), type=dict[str, JobSpec])


@pytest.mark.parametrize("options", SPECS)
def test_variables_of_release_0_8_become_the_sizing_of_the_same_options(options: str) -> None:
    spec = upgrade(SPECS[options])
    assert spec.sizing == submitted(options).sizing
    assert not dict(spec.env).keys() & AMOUNT_VARIABLES


def test_stored_variable_chooses_no_smaller_charge() -> None:
    old = SPECS["--exclusive"]
    env = dict(old.env) | {"SLURM_CPUS_ON_NODE": "1", "SLURM_MEM_PER_CPU": "9999"}
    assert whole_node(upgrade(msgspec.structs.replace(old, env=tuple(env.items())))) == "cores"


def test_only_the_conversion_names_slurm_variables_in_the_scheduler() -> None:
    def names_a_variable(path: Path) -> bool:
        constants = (node.value for node in ast.walk(ast.parse(path.read_text())) if isinstance(node, ast.Constant))
        return any(isinstance(text, str) and text.startswith("SLURM_") for text in constants)

    paths = (path for path in Path(scheduler.__file__).parent.rglob("*.py") if "SLURM_" in path.read_text())
    assert {path.name for path in paths if names_a_variable(path)} == {"request_variables.py", "specs.py"}
