"""A short run of the gossip fuzzer in this directory."""

import runpy
from pathlib import Path

import pytest


@pytest.mark.parametrize("seed", [1, 2])
def test_fuzzed_input_raises_only_declared_errors(seed: int) -> None:
    script = runpy.run_path(str(Path(__file__).with_name("fuzz_wire.py")))
    assert script["fuzz"](4000, seed) < 5
