"""A repository's files are durable once they are complete."""

from node.features.backup.volumes import repositories


def test_ancestors_of_a_new_directory_are_synced(tmp_path, monkeypatch):
    synced = set()
    monkeypatch.setattr(repositories, "sync_directory", synced.add)
    monkeypatch.setattr(repositories, "FREE_BYTES_MIN", 0)
    root = tmp_path / "backups/repository"
    for offset, data in enumerate([b"x", b""]):
        call = repositories.FileCall(root.name, "write", "data/abc", offset=offset, data=data)
        repositories._write(root, root / "data/ab/abc", call)
    assert synced == {root / "data/ab", root / "data", root, root.parent, tmp_path}
