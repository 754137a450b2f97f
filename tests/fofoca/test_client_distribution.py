"""The client-only distribution contains only `fofoca`, which imports lazily and without Linux-only modules."""

import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

import fofoca
from node.base.version import RELEASE

ROOT = Path(__file__).parents[2]
IMPORT_EVERYTHING = """
import sys
sys.path.insert(0, sys.argv[1])
sys.modules.update(dict.fromkeys("fofoca_cli node scheduler cluster sim".split()))
sys.modules.update(dict.fromkeys("fcntl pwd grp resource termios trio click".split()))
import fofoca
assert fofoca.__file__.startswith(sys.argv[1])
assert [name for name in sys.modules if name.startswith("fofoca.")] == []
from fofoca import *
"""


@pytest.mark.slow
def test_client_wheel_contains_only_portable_client(tmp_path: Path) -> None:
    for directory in ("fofoca", "cluster", "packaging/client"):
        shutil.copytree(ROOT / directory, tmp_path / directory, ignore=shutil.ignore_patterns("build", "__pycache__"))
    options = ["--quiet", "--no-deps", "--no-build-isolation", "--wheel-dir", str(tmp_path)]
    subprocess.run([sys.executable, "-m", "pip", "wheel", *options, "./packaging/client"], cwd=tmp_path, check=True)
    wheel = tmp_path / f"fofoca_client-{RELEASE}-py3-none-any.whl"
    names = {name for name in zipfile.ZipFile(wheel).namelist() if ".dist-info/" not in name}
    sources = [path for path in (ROOT / "fofoca").rglob("*") if path.suffix in (".py", ".pyi")]
    assert names == {"fofoca/py.typed", *(str(path.relative_to(ROOT)) for path in sources)}
    licence = zipfile.ZipFile(wheel).read(f"fofoca_client-{RELEASE}.dist-info/licenses/LICENSE")
    assert (licence, fofoca.__version__) == ((ROOT / "LICENSE").read_bytes(), RELEASE)
    subprocess.run([sys.executable, "-I", "-c", IMPORT_EVERYTHING, str(wheel)], check=True)
