"""Read the packages of `pip=` from a list, a requirements file or a pyproject.toml."""

import json
import os
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any
from urllib.parse import unquote
lazy import tomllib
lazy from importlib import metadata

from fofoca.errors import InvalidArgument
from fofoca.job_body import bounded

Pip = str | os.PathLike[str] | Sequence[str | os.PathLike[str]]
"""A requirement, a requirements file, a pyproject.toml or a wheel, or a list of them."""

FILE_BYTES_MAX = 4 << 20
WHEEL_BYTES_MAX = 256 << 20
FILES_MAX = 100
_DISTRIBUTIONS = (".whl", ".tar.gz", ".zip")
_FILES = (".txt", ".in", ".toml", ".lock")
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]*")
_REQUIREMENT = re.compile(rf"{_NAME.pattern}\s*(\[[^]]*]\s*)?($|[<>(;@]|[=!~]=|--hash)|[a-z+]+://|--?[a-z]")
_FILE_URL = re.compile(rf"(?:{_NAME.pattern}\s*@\s*)?file://(/[^#;]+\.whl)(?:#\S*)?")
"""The form in which `pip freeze` lists a local wheel."""
_INCLUDE = re.compile(r"(?:-([rc])|--(r)equirement[\s=]|--(c)onstraint[\s=])\s*(.+)")


@dataclass
class Requirements:
    """The input of an environment's build."""

    lines: list[str] = field(default_factory=list)
    constraints: list[str] = field(default_factory=list)
    distributions: dict[str, bytes] = field(default_factory=dict)
    """The content of local wheels and source archives by file name."""
    preferences: list[str] = field(default_factory=list)
    """The versions to use where the other fields and the index allow them."""

    def with_installed_versions(self) -> Requirements:
        """Prefer this process's versions of the packages and their dependencies, so that pickles match."""
        versions: dict[str, str] = {}
        pending = []
        for line in self.lines:
            if line.startswith("./"):  # A distribution's file name begins with the name of its package.
                pending.append(line.removeprefix("./").partition("-")[0])
            else:
                pending.append(line)
        seen = set[str]()
        while pending:
            line = pending.pop()
            name = _NAME.match(line)
            if line in seen or not name:
                continue
            seen.add(line)
            try:
                installed = metadata.distribution(name[0])
            except metadata.PackageNotFoundError:  # The newest version is as good as any other.
                continue
            versions[installed.name.lower()] = installed.version
            requests_extras = "[" in line
            for requirement in installed.requires or ():
                _, _, marker = requirement.partition(";")
                if requests_extras or "extra" not in marker:
                    pending.append(requirement)
        return replace(self, preferences=[f"{name}=={version}" for name, version in sorted(versions.items())])


def read_requirements(pip: Pip, base: Path = Path()) -> Requirements:
    """Read the value of `pip=`, whose relative paths start at `base`. Raises InvalidArgument."""
    items = bounded(pip, "pip") if isinstance(pip, Iterable) and not isinstance(pip, str) else [pip]
    if not all(isinstance(requirement, str | os.PathLike) for requirement in items):
        raise InvalidArgument(
            "pip", pip, "Use a list of packages, or the path of a requirements file or pyproject.toml."
        )
    reader = _Reader()
    for text in (os.fspath(requirement) for requirement in items):
        if text.lower().endswith(_FILES) and not re.search(r"^-|://", text):
            reader.read_file(base / text, reader.result.lines)
        else:
            reader.add(text.strip(), base, reader.result.lines, "pip")
    return reader.result


class _Reader:
    def __init__(self) -> None:
        self.result = Requirements()
        self._files = 0

    def read_file(self, path: Path, target: list[str]) -> None:
        self._files += 1
        if self._files > FILES_MAX:
            raise InvalidArgument("pip", str(path), f"More than {FILES_MAX} files are included. Check for a cycle.")
        text = _decode(path, _read(path, FILE_BYTES_MAX))
        if path.suffix.lower() == ".toml":
            for line in _dependencies(path, text):
                self.add(line.strip(), path.parent, target, str(path))
            return
        joined = ""
        for number, line in enumerate([*text.splitlines(), ""], 1):  # The empty line ends a final continuation.
            joined += re.sub(r"(^|\s)#.*", "", line).rstrip()
            if joined.endswith("\\"):
                joined = joined[:-1]
            elif joined.strip():
                self.add(" ".join(joined.split()), path.parent, target, f"{path}, line {number}")
                joined = ""

    def add(self, line: str, base: Path, target: list[str], source: str) -> None:
        file_url = _FILE_URL.fullmatch(line)
        if file_url and os.path.isfile(unquote(file_url[1])):
            line = unquote(file_url[1])
        include = _INCLUDE.fullmatch(line)
        if include:
            *option_letters, included_path = include.groups()
            destination = self.result.constraints if "c" in option_letters else target
            self.read_file(base / included_path, destination)
        elif line.endswith(_DISTRIBUTIONS) and "://" not in line:
            self.result.distributions[Path(line).name] = _read(base / line, WHEEL_BYTES_MAX)
            target.append(f"./{Path(line).name}")
        elif re.match(r"-e\s|--editable|[.~/]", line):
            expected = (
                "The cluster cannot install a local directory. Pass its pyproject.toml for its dependencies, or a "
                "wheel. The Executor sends your own modules automatically."
            )
            raise InvalidArgument(source, line, expected)
        elif _REQUIREMENT.match(line) and line.isprintable():
            target.append(line)
        else:
            raise InvalidArgument(source, line, "Use one requirement, such as numpy or numpy>=2.1.")


def _read(path: Path, bytes_max: int) -> bytes:
    try:
        with path.open("rb") as file:
            content = file.read(bytes_max + 1)
    except OSError as error:
        raise InvalidArgument("pip", str(path), f"The file cannot be read: {error.strerror}.") from None
    if len(content) > bytes_max:
        raise InvalidArgument("pip", str(path), f"The file must not exceed {bytes_max >> 20} MiB.")
    return content


def _decode(path: Path, content: bytes) -> str:
    """Decode a file. `pip freeze >` writes UTF-16 in PowerShell. A comment may have any other encoding."""
    text = content.decode(json.detect_encoding(content), "replace")
    if "\0" in text:
        raise InvalidArgument("pip", str(path), "The file is not text. Save it as UTF-8.")
    return text


def _dependencies(path: Path, text: str) -> list[str]:
    try:
        document = tomllib.loads(text)
    except (tomllib.TOMLDecodeError, RecursionError) as error:
        raise InvalidArgument("pip", str(path), f"The file is not valid TOML: {error}.") from None
    project = document.get("project")
    dependencies = project.get("dependencies") if isinstance(project, dict) else None
    if not isinstance(dependencies, list) or not all(isinstance(dependency, str) for dependency in dependencies):
        expected = "The file needs a list `dependencies` in [project]. Otherwise export a requirements file."
        raise InvalidArgument("pip", str(path), expected)
    try:
        return [*_index_options(path, document.get("tool", {})), *dependencies]
    except AttributeError, KeyError, TypeError:
        raise InvalidArgument("pip", str(path), "Its [tool] table is malformed. Each index needs a `url`.") from None


def _index_options(path: Path, tools: dict[str, Any]) -> list[str]:
    """Return the options for the indexes of a pyproject.toml, so that no other index provides their packages."""
    for tool, key in (("uv", "sources"), ("poetry", "source"), ("pdm", "source")):
        if tools.get(tool, {}).get(key):
            raise InvalidArgument(
                "pip",
                str(path),
                f"[tool.{tool}.{key}] is not supported, so another index could provide packages of the same names. "
                "Export a requirements file that has the index URLs.",
            )
    uv = {**tools.get("uv", {}), **tools.get("uv", {}).get("pip", {})}
    options = [f"--index-url {uv['index-url']}"] if "index-url" in uv else []
    for index in uv.get("index", ()):
        if not index.get("explicit"):
            option = "--index-url" if index.get("default") else "--extra-index-url"
            options.append(f"{option} {index['url']}")
    for key in ("extra-index-url", "find-links"):
        options += [f"--{key} {url}" for url in uv.get(key, ())]
    if uv.get("no-index"):
        options.append("--no-index")
    return options
