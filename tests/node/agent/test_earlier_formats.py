"""The import of the files in which earlier releases stored cluster objects."""

import time

import pytest

from node.agent.earlier_formats import delete_earlier_files, import_earlier_files
from node.host.errors import HostError
from node.store.kinds import encode_list
from node.store.suspensions import Suspension, Suspensions
from tests.node.store.nodes import lone_store

ANA = Suspension("ana", True, "olga", 1.0, int(time.time() * 1000))


async def test_files_are_imported_and_then_deleted(tmp_path):
    file = tmp_path / "suspensions"
    file.write_bytes(encode_list([ANA]))
    store = lone_store(tmp_path / "objects.db")
    import_earlier_files(store, tmp_path)
    assert file.exists()
    await delete_earlier_files(store, tmp_path)
    assert not file.exists()
    assert [suspension.user for suspension in Suspensions(lone_store(tmp_path / "objects.db")).active()] == ["ana"]


def test_damaged_file_is_named(tmp_path):
    (tmp_path / "image_names").write_bytes(b"\xc1 rubbish")
    with pytest.raises(HostError, match="image_names is damaged"):
        import_earlier_files(lone_store(tmp_path / "objects.db"), tmp_path)
