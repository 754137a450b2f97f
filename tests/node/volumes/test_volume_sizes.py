"""The size of a volume is the disk space of its files."""

import os
from pathlib import Path

import trio

from node.volumes import directories


def test_file_with_several_hard_links_counts_once(tmp_path: Path) -> None:
    volume = tmp_path / "ana/data"
    volume.mkdir(parents=True)
    for name in ("linked", "single"):
        (volume / name).write_bytes(os.urandom(1 << 20))
    expected_bytes = sum(path.stat().st_blocks * 512 for path in volume.iterdir())

    (volume / "link").hardlink_to(volume / "linked")

    assert trio.run(directories.sizes, tmp_path) == {"ana/data": expected_bytes}
