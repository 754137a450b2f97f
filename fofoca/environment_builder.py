"""The program that installs the packages of `pip=` in a task. It imports nothing from Fofoca.

It runs in a work directory with the files of `SOURCE`, and creates `PACKAGES`, which the node stores as an artifact.
"""

from __future__ import annotations

import importlib.util
import os
import re
import shutil
import subprocess
import sys
from urllib.parse import urlsplit

SOURCE, PACKAGES = ".fofoca/build", ".fofoca/packages"
REQUIREMENTS, CONSTRAINTS, VERSIONS = "requirements.in", "constraints.in", "versions.txt"


def _run(*command: str) -> None:
    if exit_code := subprocess.call(command):
        sys.exit(exit_code)


def _python_with_pip() -> str:
    """Return an interpreter that has pip. Debian's Python often has it only in virtual environments."""
    if importlib.util.find_spec("pip") is None and subprocess.call([sys.executable, "-m", "venv", "bootstrap"]) == 0:
        return os.path.abspath("bootstrap/bin/python")
    return sys.executable


def _find_uv() -> str:
    """Return the image's uv, or else install it from the package index."""
    search_path = os.pathsep.join((os.path.dirname(sys.executable), os.environ.get("PATH", os.defpath)))
    if path := shutil.which("uv", path=search_path):
        return path
    options = ("--quiet", "--disable-pip-version-check", "--no-cache-dir", "--only-binary=:all:", "--target=tools")
    index = urlsplit(os.environ.get("PIP_INDEX_URL", ""))
    trusted = ["--trusted-host", index.netloc.rpartition("@")[2]] if index.scheme == "http" else []  # as uv does
    if subprocess.call([_python_with_pip(), "-m", "pip", "install", *options, *trusted, "uv"]):
        sys.exit(
            "error: The image has no uv, and pip cannot install it. Check the package index, or add uv to the image."
        )
    return os.path.abspath("tools/bin/uv")


def main() -> None:
    target = os.path.abspath(PACKAGES)
    os.makedirs(target)
    os.chdir(SOURCE)
    os.environ.setdefault("UV_SYSTEM_CERTS", "1")
    os.environ.update(
        UV_PYTHON=sys.executable,
        UV_PYTHON_DOWNLOADS="never",
        UV_CACHE_DIR=os.path.abspath("cache"),
        UV_NO_PROGRESS="1",
        PIP_ROOT_USER_ACTION="ignore",
        PYC_INVALIDATION_MODE="CHECKED_HASH",  # Archives have no timestamps, with which Python would check bytecode.
    )
    uv = _find_uv()
    with open(REQUIREMENTS, encoding="utf-8") as file:
        has_hashes = "--hash" in file.read()
    if not has_hashes:
        # uv retains the versions in an existing output file wherever the requirements allow them.
        options = ("--quiet", "--no-header")
        _run(uv, "pip", "compile", *options, REQUIREMENTS, "--constraint", CONSTRAINTS, "--output-file", VERSIONS)
        with open(VERSIONS, encoding="utf-8") as file:
            named = [line for line in file if re.match(r"[\w.-]+(\[.*\])?(==| @ )", line)]
        with open(VERSIONS, "w", encoding="utf-8") as file:  # uv rejects a wheel's path or URL as a constraint.
            file.writelines(named)
    lists = ("--requirement", REQUIREMENTS, "--constraint", CONSTRAINTS if has_hashes else VERSIONS)
    _run(uv, "pip", "install", "--target", target, "--compile-bytecode", *lists)


if __name__ == "__main__":
    main()
