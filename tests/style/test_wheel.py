"""The wheel contains exactly the five packages, with all their files."""

import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
ROOTS = {"scheduler", "cluster", "sim", "node", "fofoca_cli", "fofoca"}
DATA_SUFFIXES = {".c", ".h", ".html", ".js", ".css", ".svg"}


@pytest.mark.slow
def test_wheel_contains_exactly_the_packages(tmp_path: Path) -> None:
    source = tmp_path / "source"
    left_out = (".git", ".venv", "*.egg-info", "build", "__pycache__", ".*_cache", ".hypothesis")
    ignore = [f"--exclude={name}" for name in left_out]
    source.mkdir()
    archive = subprocess.run(["tar", "-C", str(ROOT), *ignore, "-c", "."], capture_output=True, check=False)
    assert archive.returncode <= 1, archive.stderr  # 1 means that a parallel test changed a directory.
    subprocess.run(["tar", "-C", str(source), "-x"], input=archive.stdout, check=True)
    options = ["--quiet", "--no-deps", "--no-build-isolation", "--wheel-dir", str(tmp_path)]
    command = [sys.executable, "-m", "pip", "wheel", *options, "."]
    subprocess.run(command, cwd=source, check=True, capture_output=True)
    (wheel,) = tmp_path.glob("*.whl")
    names = zipfile.ZipFile(wheel).namelist()
    assert {name.split("/")[0] for name in names if ".dist-info/" not in name} == {*ROOTS, "_fofoca_main.py"}
    wanted = {
        path.relative_to(ROOT).as_posix()
        for root in ROOTS
        for path in (ROOT / root).rglob("*")
        if path.suffix in DATA_SUFFIXES | {".py", ".pyi"} or path.name == "py.typed"
    }
    assert wanted <= set(names)
