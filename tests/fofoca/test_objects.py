"""The objects of warm calls stay in the client, within a limit, for as long as something refers to them."""

from fofoca.functions import objects
from fofoca.functions.objects import Objects


def test_repeated_content_is_recognized_and_any_change_is_not():
    store = Objects(lambda archive: archive.digest, is_direct=True)
    data = bytearray(1 << 20)
    first = store.add(memoryview(data), False)
    assert store.add(memoryview(bytes(data)), False) is first
    data[1] = 1
    assert store.add(memoryview(data), False).content == data
    assert first.content == bytes(1 << 20)


def test_objects_beyond_the_limit_are_uploaded_until_others_are_dropped(monkeypatch):
    monkeypatch.setattr(objects, "HELD_BYTES_MAX", 10)
    store = Objects(lambda archive: archive.digest, is_direct=True)
    blobs = [store.add(memoryview(letter * 5), True) for letter in (b"a", b"b", b"c")]
    assert [bool(blob.upload) for blob in blobs] == [False, False, True]
    del blobs[0]
    assert not store.add(memoryview(b"ddddd"), True).upload
