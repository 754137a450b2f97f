"""The client's copies of large results, while the cluster is unreachable."""

import os
import pickle
from pathlib import Path

import pytest

import fofoca
from fofoca.archives import pack_bytes
from fofoca.functions import sources
from fofoca.functions.machine.model import Content, Value


@pytest.fixture
def store():
    store = sources.Sources(fofoca.Client("/nonexistent/fofoca.sock")._operations.cluster)
    yield store
    store.report_drops()


def downloaded(store: sources.Sources, path: Path, **results: int) -> list[Value]:
    archive = pack_bytes({member: pickle.dumps([result]) for member, result in results.items()})
    path.write_bytes(b"".join(archive.chunks()))
    source = store.new(digest=archive.digest)
    source.path, source.undelivered = str(path), set(results)
    return [Value(Content(b"", source, member)) for member in results]


def test_download_is_deleted_only_after_its_last_result_was_read(store, tmp_path):
    first, second = downloaded(store, tmp_path / "download", first=1, second=2)
    assert (sources.load(first), sources.load(second)) == ([1], [2])
    assert not os.listdir(tmp_path)


def test_repetition_of_a_large_value_may_return_a_small_one():
    assert sources.load(Value(Content(pickle.dumps([7])))) == [7]


def test_release_deletes_the_download_although_the_cluster_is_unreachable(store, tmp_path):
    (value,) = downloaded(store, tmp_path / "download", result=1)
    store.delete(value.content.source)
    store.report_drops()
    assert not os.listdir(tmp_path)


def test_forked_child_leaves_the_downloads_of_its_parent(store, tmp_path, monkeypatch):
    (value,) = downloaded(store, tmp_path / "download", result=1)
    with monkeypatch.context() as child:
        child.setattr(os, "getpid", lambda: 0)
        store.drop(value.content.source)
    assert sources.load(value) == [1]


@pytest.mark.parametrize(("error", "warning_count"), [(None, 1), (KeyError(), 2)])
def test_downloads_stop_at_a_failure_of_the_cluster_but_not_at_that_of_a_call(store, caplog, error, warning_count):
    source = store.new(digest="sha256:" + "0" * 64)
    values = [Value(Content(b"", source, member), error=error) for member in "ab"]
    store.values.update(values)
    store.download_all()
    assert len(caplog.messages) == warning_count


def test_loaded_buffer_does_not_retain_the_deleted_download(store, tmp_path):
    data = pickle.dumps([pickle.PickleBuffer(bytearray(b"content"))], 5, buffer_callback=lambda _: False)
    archive = pack_bytes({"result": data, "result.0": b"content"})
    (tmp_path / "download").write_bytes(b"".join(archive.chunks()))
    source = store.new()
    source.path = str(tmp_path / "download")
    (buffer,) = sources.load(Value(Content(b"", source, "result")))
    assert bytes(buffer) == b"content"
    assert str(tmp_path) not in Path("/proc/self/maps").read_text()
