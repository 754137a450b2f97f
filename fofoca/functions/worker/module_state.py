"""Warn about the variables of the user's modules that have other values in the client than after an import here.

The client's values are not applied, because programs rely on each worker having its own module state.
"""

from __future__ import annotations

import os
import pickle
import sys

from .events import events
from .layout import MODULE_STATE, path_of

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Container
    from types import ModuleType

ClientVariables = dict[str, tuple[int, int]]
"""The digest of each variable of a module, and the number of times that the executor has seen it change."""

NAMES_SHOWN_MAX = 10
_PROCESS_SPECIFIC = {
    *("time", "time_ns", "monotonic", "perf_counter", "ctime", "strftime", "now", "utcnow", "today"),
    *("getpid", "getppid", "getuid", "getuser", "get_ident", "gethostname", "uname", "platform", "cpu_count"),
    *("__file__", "getcwd", "cwd", "home", "expanduser", "abspath", "resolve", "tempfile", "mkdtemp", "executable"),
    *("random", "urandom", "secrets", "uuid1", "uuid4", "isatty"),
}


class _Import:
    """A module, and the digests that its variables had at the end of its import."""

    def __init__(self, module: ModuleType, source: bytes, packages: Container[str]) -> None:
        self._module = module
        self._source = source
        self._packages = packages
        self._fresh = self._current()
        self._exempt: set[str] = set()

    def _current(self) -> dict[str, int]:
        from .digests import digests_of

        return digests_of(self._module, self._packages)

    def _resolve_imports(self, names: list[str]) -> None:
        """Perform the lazy imports that the client has performed, so that their values can be compared."""
        from contextlib import suppress

        from .digests import is_lazy_import

        for name in names:
            if is_lazy_import(vars(self._module).get(name)):
                with suppress(ImportError):  # The name is then reported as different.
                    getattr(self._module, name)

    def exempt_changed(self) -> None:
        self._exempt.update(name for name, digest in self._current().items() if digest != self._fresh.get(name))

    def has_other_collection(self, client: ClientVariables) -> bool:
        """Return whether a variable that other modules can fill has another value in the client."""
        names = (name for name in client.keys() - self._exempt if client[name][0] != self._fresh.get(name))
        values = (vars(self._module).get(name.partition(".")[0]) for name in names)
        return any(not isinstance(value, (int, float, str, bytes, tuple, type(None))) for value in values)

    def new_differences(self, client: ClientVariables, process_specific: set[str]) -> list[str]:
        names = [name for name in client.keys() - self._exempt if client[name][0] != self._fresh.get(name)]
        if not names:
            return []
        self._resolve_imports(names)
        current = self._current()
        expected_to_differ = _process_specific(self._source, process_specific)
        differences = []
        for name in sorted(names):
            digest, change_count = client[name]
            is_cache = name.lower().endswith(("_cache", "_memo")) or name.lower() == "cache"
            # Another module's import, or the call itself, may have made the same change here.
            if digest == current.get(name) or is_cache:
                continue
            variable = name.partition(".")[0]
            is_defined = variable in vars(self._module)  # A reload retains the names that the source no longer has.
            if change_count or (is_defined and name not in expected_to_differ):
                differences.append(name)
        self._exempt.update(differences)
        return differences


def _process_specific(source: bytes, known: set[str]) -> set[str]:
    """Return the variables that a source derives from the clock, the process, the host or random numbers.

    `known` has those of the modules that were imported earlier, and receives the new ones.
    """
    import ast

    derived = set(known)
    variables: set[str] = set()

    def visit(statement: ast.AST, prefix: str) -> None:
        nodes = list(ast.walk(statement))
        names = [node for node in nodes if isinstance(node, ast.Name)]
        used = {node.id for node in names if isinstance(node.ctx, ast.Load)}
        used.update(node.attr for node in nodes if isinstance(node, ast.Attribute))
        if used.isdisjoint(_PROCESS_SPECIFIC) and used.isdisjoint(derived):
            return
        if isinstance(statement, (ast.Assign, ast.AnnAssign)):
            assigned = {prefix + node.id for node in names if isinstance(node.ctx, ast.Store)}
            variables.update(assigned)
            derived.update(assigned)
        elif isinstance(statement, (ast.FunctionDef, ast.AsyncFunctionDef)):
            if statement.name.endswith("init__"):  # `__init__` and `__post_init__` affect their whole class.
                derived.add(prefix.rstrip("."))
            else:
                derived.add(statement.name)
        else:
            for child in ast.iter_child_nodes(statement):
                visit(child, f"{statement.name}." if isinstance(statement, ast.ClassDef) else prefix)

    tree = ast.parse(source)
    visit(tree, "")
    for statement in tree.body:  # An imported copy is as specific to the process as its original.
        if isinstance(statement, ast.ImportFrom):
            variables.update(alias.asname or alias.name for alias in statement.names if alias.name in known)
    known.update(variables)
    return variables


class _ModuleState:
    """Compares after each import and after each change in the client, so that other calls cost nothing."""

    def __init__(self) -> None:
        self._client: dict[str, ClientVariables] = {}
        self._imports: dict[str, _Import] = {}
        self._is_due = False

    def read_client_state(self) -> None:
        if os.path.exists(path_of(MODULE_STATE)):
            with open(path_of(MODULE_STATE), "rb") as file:
                self._client = pickle.load(file)  # noqa: S301 (the user's own data)
            self._is_due = True

    def record_import(self, module: ModuleType, source: bytes, packages: Container[str]) -> None:
        self._imports[module.__name__] = _Import(module, source, packages)
        self._is_due = True

    def record_initializer(self) -> None:
        """Exempt the variables that the initializer has just set up."""
        for imported in list(self._imports.values()):
            imported.exempt_changed()

    def missing_imports(self) -> list[str]:
        """Return the modules that only the client has imported, if they may explain a difference."""
        imports = list(self._imports.items()) if self._is_due else []
        if any(imported.has_other_collection(self._client.get(name, {})) for name, imported in imports):
            return [name for name in self._client if name not in sys.modules]
        return []

    def compare(self) -> None:
        if not self._is_due:
            return
        self._is_due = False
        process_specific: set[str] = set()
        for module, imported in list(self._imports.items()):
            if module not in sys.modules:
                continue
            names = imported.new_differences(self._client.get(module, {}), process_specific)
            if names:
                events.notices.append(_notice(module, names))


def _notice(module: str, names: list[str]) -> str:
    listed = ", ".join(f"{module}.{name}" for name in names[:NAMES_SHOWN_MAX])
    if len(names) > NAMES_SHOWN_MAX:
        listed += f" and {len(names) - NAMES_SHOWN_MAX} more"
    verb = "differs" if len(names) == 1 else "differ"
    return (
        f"{listed} {verb} between this process and the tasks, which import {module} from its source. "
        "Pass such values as arguments, or assign them in the Executor's initializer. "
        f"If you have reloaded a module that {module} imports, also call importlib.reload({module})."
    )


module_state = _ModuleState()
