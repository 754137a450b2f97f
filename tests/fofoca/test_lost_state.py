"""Tests for the warning about writable memory maps. NumPy is not a dependency, so a class stands in for its arrays."""

import mmap
import sys
import warnings
from types import SimpleNamespace

import pytest

from fofoca.functions.lost_state import warn_if_writable_map


class Array(SimpleNamespace):
    flags = SimpleNamespace(writeable=True)


@pytest.mark.parametrize(("access", "count"), [(mmap.ACCESS_WRITE, 1), (mmap.ACCESS_COPY, 0)])
def test_array_over_the_buffer_of_a_shared_map_causes_a_warning(monkeypatch, access, count):
    monkeypatch.setitem(sys.modules, "numpy", SimpleNamespace(ndarray=Array))
    with warnings.catch_warnings(record=True, action="always") as caught:
        warn_if_writable_map(Array(base=memoryview(mmap.mmap(-1, 8, access=access))))
    assert len(caught) == count
