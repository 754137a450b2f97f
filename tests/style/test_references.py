"""The project files and modules that comments and pages mention exist."""

import re
import subprocess
from pathlib import Path

ROOT = Path(__file__).parents[2]
NAMED = re.compile(r"(?<![\w./$*-])((?:[\w-]+/)*[\w-]+\.(?:py|c|md))(?![\w(])")
FOREIGN = re.compile(r"^(kernel|doc)/|^(analyze|app|main|manage|train|tool|who|program)\.\w+$")
"""Matches files of Linux and LXC, and example programs of users."""


PACKAGES = ("cluster", "node", "fofoca_cli", "scheduler", "sim")
PROSE = re.compile(r'"""(.*?)"""|#([^\n]*)', re.DOTALL)
MODULE = re.compile(r"(?<![\w./:-])((?:cluster|node|scheduler|sim)(?:\.[a-z_]\w*)+)")


def test_mentioned_modules_exist() -> None:
    """A dotted name may also refer to a name inside a module, or to an agent setting."""
    settings = (ROOT / "docs/reference/configuration.md").read_text()
    missing = []
    for file in (file for package in PACKAGES for file in (ROOT / package).rglob("*.py")):
        for name in MODULE.findall(" ".join(map("".join, PROSE.findall(file.read_text())))):
            if name.endswith(".py"):  # The next test checks file names.
                continue
            module_path = ROOT.joinpath(*name.split("."))
            holder = module_path.parent.with_suffix(".py")
            exists = module_path.is_dir() or module_path.with_suffix(".py").exists()
            is_setting = f"`{module_path.name}`" in settings
            if not exists and not is_setting and not (holder.exists() and module_path.name in holder.read_text()):
                missing.append(f"{file.relative_to(ROOT)} {name}")
    assert not missing


def test_mentioned_files_exist() -> None:
    listed = subprocess.run(["git", "-C", str(ROOT), "ls-files"], capture_output=True, text=True, check=True)
    files = [Path(name) for name in listed.stdout.splitlines()]
    suffixes = {"/".join(file.parts[-count:]) for file in files for count in range(1, len(file.parts) + 1)}
    missing = []
    for file in files:
        if file.suffix not in (".py", ".c", ".md") or file.parts[0] in ("tests", "benchmarks"):
            continue
        for number, line in enumerate((ROOT / file).read_text().splitlines(), 1):
            gone = [name for name in NAMED.findall(line) if name not in suffixes and not FOREIGN.search(name)]
            missing += [f"{file}:{number} {name}" for name in gone]
    assert not missing
