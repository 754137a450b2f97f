"""Update a released test's references to internal modules and names that have moved since its release."""

import ast
import re
from collections import defaultdict
from importlib import import_module

from tests.upgrade import released

PACKAGES = (*released.PACKAGES, "fofoca")
PUBLIC_MODULES = ("fofoca", "fofoca.errors", "fofoca.joblib")
"""Imports from these modules are never updated, because they must work unchanged."""
DOTTED_NAME = re.compile(rf"(?<![\w./])(?:{'|'.join(PACKAGES)})(?:\.\w+)+")
DEFINITION = r"^(async def|def|class) \w+|^\w+(, \w+)*(:| =)"


class MovedNames:
    """Finds modules through git's detection of renames, and single names through their new definitions."""

    def __init__(self, commit: str) -> None:
        self._modules: dict[str, str] = {}
        renames = released.git("diff", "--name-status", "-M30%", "-l0", "--diff-filter=R", commit, "--", *PACKAGES)
        for line in renames.decode().splitlines():
            _, old, new = map(_module_of, line.split("\t"))
            if not _exists(old) and _exists(new) and old not in PUBLIC_MODULES:
                self._modules[old] = new
        self._released_definitions = _definitions(commit)
        self._definitions = _definitions("--untracked")

    def update(self, source: str) -> str:
        """Return a test's source with the current names, and with the same line numbers.

        The import of a name that no longer exists is dropped, so that only the tests that use it fail, with NameError.
        """
        lines = DOTTED_NAME.sub(lambda match: self._renamed(match[0]), source).split("\n")
        for statement in ast.walk(ast.parse("\n".join(lines))):
            if not isinstance(statement, ast.ImportFrom) or not _is_internal(statement):
                continue
            module = statement.module or ""
            if all(_provides(module, alias.name) for alias in statement.names):
                continue
            imports = "; ".join(self._import_of(module, alias) for alias in statement.names)
            first = statement.lineno - 1
            end = statement.end_lineno or statement.lineno
            lines[first:end] = [""] * (end - first)
            lines[first] = " " * statement.col_offset + imports
        return "\n".join(lines)

    def _renamed(self, dotted_name: str) -> str:
        module = dotted_name
        while module and module not in self._modules:
            module = module.rpartition(".")[0]
        return self._modules.get(module, "") + dotted_name.removeprefix(module)

    def _import_of(self, module: str, alias: ast.alias) -> str:
        name = alias.name
        local_name = alias.asname or alias.name
        if _provides(module, name):
            return f"from {module} import {name} as {local_name}"
        if submodule := self._modules.get(f"{module}.{name}"):
            return f"import {submodule} as {local_name}"
        candidates = self._definitions[name]
        if len(candidates) > 1:  # The modules that already had this name define something else.
            candidates = candidates - set(map(self._renamed, self._released_definitions[name]))
        if len(candidates) != 1:
            return "pass"
        (new_module,) = candidates
        return f"from {new_module} import {name} as {local_name}"


def _definitions(revision: str) -> defaultdict[str, set[str]]:
    """Return the modules that define each top-level name."""
    sources = [f"{package}/*.py" for package in PACKAGES]
    matches = released.git("grep", "-oE", "-e", DEFINITION, revision, "--", *sources).decode()
    modules = defaultdict(set)
    for line in matches.splitlines():
        path, _, definition = line.removeprefix(f"{revision}:").partition(":")
        for name in re.findall(r"\w+", definition):
            modules[name].add(_module_of(path))
    return modules


def _is_internal(statement: ast.ImportFrom) -> bool:
    module = statement.module or ""
    return not statement.level and module.partition(".")[0] in PACKAGES and module not in PUBLIC_MODULES


def _module_of(path: str) -> str:
    return path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")


def _exists(module: str) -> bool:
    path = released.REPOSITORY / module.replace(".", "/")
    return path.with_suffix(".py").exists() or any(path.glob("*.py"))


def _provides(module: str, name: str) -> bool:
    return _exists(f"{module}.{name}") or (_exists(module) and hasattr(import_module(module), name))
