"""The names to which agents reduce records are exactly those of release 0.6."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest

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
