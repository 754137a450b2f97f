"""The host's swap counts as compressed only if the kernel would put the next pages into zram or zswap."""

from pathlib import Path

import pytest

from node.host.swap import Swap, read_swap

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
    assert swap_of(tmp_path, files) == expected


@pytest.mark.parametrize(
    ("usage", "pool_bytes", "compressible_mib", "in_zswap"),
    [
        ("Zswap: 0 kB\nZswapped: 0 kB", "", 20, 0),
        ("Zswap: 10240 kB\nZswapped: 15360 kB", "", 15, 0.1),
        ("Zswap: 10240 kB\nZswapped: 102400 kB", "", 20, 0.1),
        ("Zswap: 25600 kB\nZswapped: 51200 kB", "", 0, 0.25),
        ("", str(5 * MIB), 15, 0.05),
    ],
    ids=["empty", "half full", "unusual compression", "full", "before Linux 5.19"],
)
def test_zswap_ends_at_the_limit_of_its_pool(
    tmp_path: Path, usage: str, pool_bytes: str, compressible_mib: int, in_zswap: float
) -> None:
    files = {
        "proc/swaps": "Filename Type Size Used Priority\n/swap file 1024000 102400 -2\n",
        "proc/meminfo": f"MemTotal:  102400 kB\n{usage}\n",
        "sys/kernel/debug/zswap/pool_total_size": pool_bytes,
        "sys/module/zswap/parameters/enabled": "Y\n",
    }
    assert swap_of(tmp_path, files) == Swap(900 * MIB, 0.0, "zswap", compressible_mib * MIB, in_zswap)


def swap_of(root: Path, files: dict[str, str]) -> Swap:
    defaults = {"proc/meminfo": "MemTotal: 102400 kB\n", "sys/module/zswap/parameters/max_pool_percent": "20\n"}
    for path, text in (defaults | files).items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(text)
    return read_swap(root)
