"""The field names that agents and commands send to earlier releases exist in those releases."""

import json
import os
import subprocess
import sys

import pytest

from fofoca_cli.slurm.brief_lists import BRIEF_FIELDS
from scheduler.model.released_names import RELEASED_NAMES
from tests.upgrade import record_names, released


def test_names_are_those_of_the_release(tmp_path):
    if error := released.export(tmp_path, released.COMMITS[5]):
        pytest.skip(error)
    output = subprocess.check_output(
        [sys.executable, record_names.__file__], env=os.environ | released.environment(tmp_path)
    )
    assert {kind: set(names) for kind, names in json.loads(output).items()} == RELEASED_NAMES


def test_no_released_class_is_renamed():
    """The records of a renamed class would not be reduced."""
    assert RELEASED_NAMES.keys() - record_names.record_names().keys() == set()


def test_previous_release_accepts_the_fields_of_brief_lists(tmp_path):
    if error := released.export(tmp_path):
        pytest.skip(error)
    program = "from node.api.jobs.list_rows import FIELDS; print(*FIELDS)"
    environment = os.environ | released.environment(tmp_path)
    accepted = subprocess.check_output([sys.executable, "-c", program], env=environment, text=True)
    assert set(BRIEF_FIELDS.split(",")) - set(accepted.split()) == set()
