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
from urllib.parse import unquote, urlsplit

SOURCE = ".fofoca/build"
PACKAGES = ".fofoca/packages"
REQUIREMENTS = "requirements.in"
CONSTRAINTS = "constraints.in"
VERSIONS = "versions.txt"
OPERATORS_INDEX = "FOFOCA_PYTHON_INDEX"
INDEX_VARIABLES = ("UV_DEFAULT_INDEX", "UV_INDEX_URL", "PIP_INDEX_URL")
_SITE_CUSTOMIZE = """\
# Python ignores the .pth files of directories in PYTHONPATH.
import importlib.machinery, importlib.util, os, site, sys
here = os.path.dirname(__file__)
site.addsitedir(here)
hidden = importlib.machinery.PathFinder.find_spec("sitecustomize", [path for path in sys.path if path != here])
if hidden is not None:
    hidden.loader.exec_module(importlib.util.module_from_spec(hidden))
"""


def _run(*command: str) -> None:
    exit_code = subprocess.call(command)
    if exit_code:
        print(_describe_index(), file=sys.stderr)
        sys.exit(exit_code)


def _describe_index() -> str:
    without_credentials = re.sub(r"//[^/]*@", "//", os.environ.get("UV_DEFAULT_INDEX", ""))
    return f"The package index is {without_credentials or 'the default one'}."


def _python_with_pip() -> str:
    """Return an interpreter that has pip. Debian's Python often has it only in virtual environments."""
    if importlib.util.find_spec("pip") is None and subprocess.call([sys.executable, "-m", "venv", "bootstrap"]) == 0:
        return os.path.abspath("bootstrap/bin/python")
    return sys.executable


def _select_indexes() -> str:
    """Make uv use the indexes that pip would use, and return the main one.

    uv ignores pip's variables, and lets its own variables override the options in a requirements file.
    """
    configured_urls = [os.environ.pop(name, "") for name in INDEX_VARIABLES]
    index = next(filter(None, configured_urls), "")
    for name in (CONSTRAINTS, REQUIREMENTS):
        with open(name, encoding="utf-8") as file:
            for match in re.finditer(r"(?m)^(?:--index-url|-i)[ =]*(\S+)", file.read()):
                index = os.path.expandvars(match[1].strip("'\""))
    if index:
        os.environ["UV_DEFAULT_INDEX"] = index
    options = [f"--extra-index-url {url}" for url in os.environ.get("PIP_EXTRA_INDEX_URL", "").split()]
    options += [f"--find-links {url}" for url in os.environ.get("PIP_FIND_LINKS", "").split()]
    if os.environ.get("PIP_NO_INDEX", "").lower() in ("1", "true", "yes", "on"):
        options.append("--no-index")
    with open(REQUIREMENTS, "a", encoding="utf-8") as file:
        file.writelines(f"{option}\n" for option in options)
    # Additional indexes keep their precedence, but the next index is tried if they have no suitable version.
    os.environ.setdefault("UV_INDEX_STRATEGY", "unsafe-first-match")
    return index


def _find_uv(index: str) -> str:
    """Return the image's uv, or else install it. A user's own index may lack it, so the operator's comes first."""
    search_path = os.pathsep.join((os.path.dirname(sys.executable), os.environ.get("PATH", os.defpath)))
    path = shutil.which("uv", path=search_path)
    if path:
        return path
    options = ("--quiet", "--disable-pip-version-check", "--no-cache-dir", "--only-binary=:all:", "--target=tools")
    python = _python_with_pip()
    for url in dict.fromkeys([os.environ.get(OPERATORS_INDEX) or index, index]):
        parts = urlsplit(url)
        if parts.scheme == "file" and url == index and not os.path.isdir(unquote(parts.path)):
            sys.exit(
                f"error: The package index {url} does not exist in the task. "
                "Correct its path, or use a directory that the tasks can read."
            )
        # uv accepts an index without TLS, but pip does so only for a trusted host.
        if parts.scheme == "http":
            trust_options = ["--trusted-host", parts.netloc.rpartition("@")[2]]
        else:
            trust_options = []
        variables = {**os.environ, "PIP_INDEX_URL": url} if url else None
        if subprocess.call([python, "-m", "pip", "install", *options, *trust_options, "uv"], env=variables) == 0:
            return os.path.abspath("tools/bin/uv")
    is_users_index = index not in ("", os.environ.get(OPERATORS_INDEX))
    if is_users_index:
        setting = "the index that you have named"
    else:
        setting = "python_index in policy/default"
    sys.exit(  # The node of a sealed lab appends its own advice.
        "error: The installer uv cannot be downloaded, because the package index is unreachable from the nodes or "
        f"lacks it. Check {setting}, or add uv to the image. {_describe_index()}"
    )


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
    uv = _find_uv(_select_indexes())
    with open(REQUIREMENTS, encoding="utf-8") as file:
        has_hashes = "--hash" in file.read()
    if not has_hashes:
        # uv retains the versions in an existing output file wherever the requirements allow them.
        options = ("--quiet", "--no-header")
        _run(uv, "pip", "compile", *options, REQUIREMENTS, "--constraint", CONSTRAINTS, "--output-file", VERSIONS)
        with open(VERSIONS, encoding="utf-8") as file:
            named_requirements = [line for line in file if re.match(r"[\w.-]+(\[.*\])?(==| @ )", line)]
        with open(VERSIONS, "w", encoding="utf-8") as file:  # uv rejects a wheel's path or URL as a constraint.
            file.writelines(named_requirements)
    constraints = CONSTRAINTS if has_hashes else VERSIONS
    file_options = ("--requirement", REQUIREMENTS, "--constraint", constraints)
    _run(uv, "pip", "install", "--target", target, "--compile-bytecode", *file_options)
    names = os.listdir(target)
    if any(name.endswith(".pth") for name in names) and "sitecustomize.py" not in names:
        with open(os.path.join(target, "sitecustomize.py"), "w", encoding="utf-8") as file:
            file.write(_SITE_CUSTOMIZE)


if __name__ == "__main__":
    main()
