"""The client finds the generators that calls share, and the arrays whose writes would be lost."""

import mmap
import pickle
import random
import sys
from types import SimpleNamespace

import pytest

from fofoca.functions import pickling
from fofoca.functions.shared_generators import mark_map_sent, mark_sent
from fofoca.functions.worker import layout, loading


def generators_in(value):
    references = pickling.References(None)
    pickling.dumps(value, references=references)
    return references.generators


def test_generator_is_shared_from_its_second_call_on():
    rng = random.Random(0)
    assert [mark_sent(generators_in(lambda: rng)) for _ in range(2)] == [set(), {id(rng)}]
    assert not generators_in((random.random, random.choice.__self__))


@pytest.mark.parametrize(("own_count", "call_count", "shared_count"), [(1, 1, 0), (2, 2, 1), (1, 2, 2)])
def test_calls_of_a_map_share_the_generators_that_are_not_their_own(own_count, call_count, shared_count):
    arguments = generators_in([random.Random() for _ in range(own_count)])
    assert len(mark_map_sent(generators_in(random.Random()), arguments, call_count)) == shared_count


class Array(SimpleNamespace):
    """Stands in for an array of NumPy, which is not a dependency."""

    flags = SimpleNamespace(writeable=True)


@pytest.mark.parametrize("access", [mmap.ACCESS_WRITE, mmap.ACCESS_COPY])
def test_array_over_the_buffer_of_a_shared_map_is_recognized(monkeypatch, access):
    monkeypatch.setitem(sys.modules, "numpy", SimpleNamespace(ndarray=Array))
    array = Array(base=memoryview(mmap.mmap(-1, 8, access=access)))
    assert pickling._is_writable_map(array) == (access == mmap.ACCESS_WRITE)


def test_generator_that_a_call_has_twice_is_one_object_in_the_task():
    rng = random.Random(0)
    first, second = loading.loads(pickling.dumps([rng, rng], references=pickling.References(None)), [])
    assert first is second


def test_shuffle_in_a_directory_that_the_task_lacks_is_refused(tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(RuntimeError, match="would lose rows"):
        loading._check_shuffle(str(tmp_path / "file/shuffle"), "own")


def test_worker_unloads_the_stored_value_that_it_has_not_used_for_longest(tmp_path, monkeypatch):
    monkeypatch.setattr(loading, "path_of", lambda name: tmp_path / name.rpartition("/")[2])
    monkeypatch.setenv(layout.CACHE_BYTES, "1500")
    stored = loading._StoredValues()
    for name in ("often", "once", "often", "new"):
        (tmp_path / name).write_bytes(pickle.dumps(bytes(1000)))
        stored.in_use.clear()
        stored.get(name)
    assert stored.values.keys() == {"often", "new"}


def test_cached_function_of_a_script_is_sent_with_its_code():
    exec("import functools\n@functools.cache\ndef double(n): return 2 * n", script := {"__name__": "script"})
    assert loading.loads(pickling.dumps(script["double"]), [])(2) == 4
