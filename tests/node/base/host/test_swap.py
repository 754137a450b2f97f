"""The host's swap counts as compressed only if the kernel would put the next pages into zram or zswap."""

from __future__ import annotations

from pathlib import Path

import pytest

from node.base.host.swap import Swap, read_swap

MIB = 1 << 20
ZRAM = "/dev/zram0 partition 4096 1024 100\n"


@pytest.mark.parametrize(
    ("devices", "zswap", "expected"),
    [
        ("", "Y", Swap()),
        ("/swap file 4096 3072 -2\n", "N", Swap(MIB)),
        ("/swap file 4096 3072 -2\n", "Y", Swap(MIB, 0.0, "zswap", MIB)),
        (f"/swap file 4096 3072 -2\n{ZRAM}", "N", Swap(4 * MIB, 1 / 16, "zram", 3 * MIB)),
        (f"{ZRAM}/swap file 4096 3072 200\n", "N", Swap(4 * MIB, 1 / 16)),
    ],
    ids=["no swap", "disk", "zswap", "zram before disk", "disk before zram"],
)
def test_swap_is_read(tmp_path: Path, devices: str, zswap: str, expected: Swap) -> None:
    files = {
        "proc/swaps": f"Filename Type Size Used Priority\n{devices}",
        "sys/block/zram0/mm_stat": "1048576 200000 262144 0 262144 0 0 0 0\n",
        "sys/module/zswap/parameters/enabled": f"{zswap}\n",
    }
    for path, text in files.items():
        (tmp_path / path).parent.mkdir(parents=True)
        (tmp_path / path).write_text(text)
    assert read_swap(tmp_path) == expected
