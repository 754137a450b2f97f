"""Give the variables of the user's modules the values that they have in the client, as a fork would.

If the client could not send a value, a call fails when it uses the variable. See `module_changes.py`.
"""

import os
import pickle
import sys
lazy import ast
lazy from collections.abc import Container
lazy from contextlib import suppress
lazy from types import ModuleType
lazy from typing import Any

from .layout import MODULE_STATE, path_of
from .risks import MODULE_VARIABLES, Refusal, is_accepted
lazy from .digests import digests_of, is_lazy_import

ClientVariables = dict[str, tuple[int, bool, bytes | None]]
"""For each variable of a module, its digest, whether the executor has seen it change, and its pickle if it is sent."""

_PROCESS_SPECIFIC = {
    *("time", "time_ns", "monotonic", "perf_counter", "ctime", "strftime", "now", "utcnow", "today"),
    *("getpid", "getppid", "getuid", "getuser", "get_ident", "gethostname", "uname", "platform", "cpu_count"),
    *("__file__", "getcwd", "cwd", "home", "expanduser", "abspath", "resolve", "tempfile", "mkdtemp", "executable"),
    *("random", "urandom", "secrets", "uuid1", "uuid4", "isatty"),
    *("is_available", "device_count", "devices", "list_physical_devices", "__version__", "version_info", "which"),
}
_OPERATIONS = (
    "getattribute setattr get call bool len iter next contains getitem setitem delitem enter exit repr str format "
    "hash eq ne lt le gt ge index int float neg abs fspath"
)
_ARITHMETIC = "add sub mul matmul truediv floordiv mod pow and or xor"


def _unavailable(name: str) -> object:
    """Return a substitute for a variable. Any use fails the call, even if the call handles the exception."""

    def refuse(*_arguments: object, **_options: object) -> None:
        module_state.used = name
        raise _refusal(name)

    arithmetic = _ARITHMETIC.split()
    operations = (*_OPERATIONS.split(), *arithmetic, *(f"r{operation}" for operation in arithmetic))
    return type("Unavailable", (), {f"__{operation}__": refuse for operation in operations})()


class _Import:
    """A module, and the digests that its variables had at the end of its import."""

    def __init__(self, module: ModuleType, source: bytes, packages: Container[str], objects: list[Any]) -> None:
        self._module = module
        self.source = source
        self._packages = packages
        self._fresh = digests_of(module, packages, objects)
        self._client = dict(self._fresh)
        """The client's digests that have been applied."""
        self._applied = self._fresh
        """The digests after that."""
        self.specific: set[str] | None = None
        """The result of `_process_specific`, once it is needed."""
        self._originals: dict[str, object] = {}
        self._exempt: set[str] = set()
        self._outdated: set[str] = set()
        """The variables that differ, and whose use cannot be detected."""

    def _current(self) -> dict[str, int]:
        return digests_of(self._module, self._packages, [])

    def _resolve_imports(self, names: list[str]) -> None:
        """Perform the lazy imports that the client has performed, so that their values can be compared."""
        for name in names:
            if is_lazy_import(vars(self._module).get(name)):
                with suppress(ImportError):  # The name is then reported as different.
                    getattr(self._module, name)

    def exempt_changed(self) -> None:
        self._exempt.update(name for name, digest in self._current().items() if digest != self._applied.get(name))

    def has_other_collection(self, client: ClientVariables) -> bool:
        """Return whether a variable that other modules can fill has another value in the client."""
        names = self.differences(client)
        values = (vars(self._module).get(name.partition(".")[0]) for name in names)
        return any(not isinstance(value, (int, float, str, bytes, tuple, type(None))) for value in values)

    def differences(self, client: ClientVariables) -> list[str]:
        return [name for name in client if client[name][0] != self._client.get(name) and name not in self._exempt]

    def apply(self, client: ClientVariables, replaced: dict[Any, object], is_setup: bool) -> None:
        """Replace the variables that differ. `replaced` has the new values, so that aliases remain aliases."""
        names = self.differences(client)
        self._resolve_imports(names)
        current = self._current()
        for name in names:
            digest, has_changed, data = client[name]
            self._client[name] = digest
            self._outdated.discard(name)
            # Another module's import, or an earlier call, may have made the same change here.
            if digest == current.get(name) or (name in (self.specific or ()) and not has_changed):
                continue
            class_name, _, attribute = name.rpartition(".")
            owner = vars(self._module).get(class_name) if class_name else self._module
            original = self._originals.setdefault(name, getattr(owner, "__dict__", {}).get(attribute))
            try:
                if digest == self._fresh.get(name):
                    setattr(owner, attribute, original)
                elif data is not None:
                    value = pickle.loads(data)  # noqa: S301 (the user's own data)
                    setattr(owner, attribute, replaced.setdefault((id(original), data), value))
                elif _is_empty(original) and attribute in _caches(self.source):
                    continue
                elif is_setup or callable(original) or hasattr(type(original), "__get__"):
                    self._outdated.add(name)  # The initializer may set it up, and the call may already refer to code.
                else:
                    setattr(owner, attribute, _unavailable(f"{self._module.__name__}.{name}"))
            except Exception:  # noqa: BLE001 (unpickling can raise anything)
                self._outdated.add(name)
        self._applied = self._current()

    def outdated(self) -> list[str]:
        """Return the variables that still differ, because neither the initializer nor a call has set them."""
        if not self._outdated:
            return []
        current = self._current()
        self._outdated = {name for name in self._outdated - self._exempt if current.get(name) != self._client[name]}
        return [f"{self._module.__name__}.{name}" for name in sorted(self._outdated)]


def _is_empty(value: Any) -> bool:
    return value is None or (issubclass(type(value), (dict, list, set)) and not value)


def _caches(source: bytes) -> set[str]:
    """Return the variables that a function fills on demand, because it branches, reads them and writes them."""

    def name_of(node: ast.AST) -> str:
        return getattr(node, "id", "") or getattr(node, "attr", "")

    caches: set[str] = set()
    for function in ast.walk(ast.parse(source)):
        nodes = list(ast.walk(function)) if isinstance(function, (ast.FunctionDef, ast.AsyncFunctionDef)) else []
        if any(isinstance(node, (ast.If, ast.Try)) for node in nodes):
            stores = [node for node in nodes if isinstance(getattr(node, "ctx", None), ast.Store)]
            targets = [node.value if isinstance(node, ast.Subscript) else node for node in stores]
            shared = {name for node in nodes if isinstance(node, ast.Global) for name in node.names}
            written = {
                name_of(target)
                for store, target in zip(stores, targets, strict=True)
                if not isinstance(store, ast.Name) or store.id in shared
            }
            caches |= written & {name_of(node) for node in nodes if node not in targets}
    return caches


def _process_specific(source: bytes, known: set[str]) -> set[str]:
    """Return the variables that a source derives from the clock, the process, its environment, the host or chance.

    `known` has those of the modules that were imported earlier.
    """
    derived = set(known)
    variables: set[str] = set()

    def is_specific(statement: ast.AST) -> bool:
        nodes = list(ast.walk(statement))
        used = {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load)}
        used.update(node.attr for node in nodes if isinstance(node, ast.Attribute))
        texts = (node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str))
        reads_environment = bool(used & {"environ", "getenv"}) and not set(texts).isdisjoint(os.environ)
        return reads_environment or bool(used & {"ImportError", "ModuleNotFoundError", *_PROCESS_SPECIFIC, *derived})

    def visit(statement: ast.AST, prefix: str) -> None:
        if not is_specific(statement):
            return
        names = [node for node in ast.walk(statement) if isinstance(node, ast.Name)]
        conditions = [statement.test] if isinstance(statement, ast.If) else getattr(statement, "handlers", [])
        if isinstance(statement, (ast.Assign, ast.AnnAssign)) or any(map(is_specific, conditions)):
            assigned = {prefix + node.id for node in names if isinstance(node.ctx, ast.Store)}
            aliases = (node for node in ast.walk(statement) if isinstance(node, ast.alias))
            assigned.update(prefix + (alias.asname or alias.name) for alias in aliases)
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
    return variables


class _ModuleState:
    """Compares after each import and after each change in the client, so that other calls cost nothing."""

    def __init__(self) -> None:
        self.is_setup = False
        """Whether the initializer is being loaded or run."""
        self.used = ""
        """An unavailable variable that the current call has used."""
        self._base: dict[str, ClientVariables] = {}
        self._changes: dict[str, ClientVariables] = {}
        self._imports: dict[str, _Import] = {}
        self._is_due = False

    def read_client_state(self) -> None:
        if os.path.exists(path_of(MODULE_STATE)):
            with open(path_of(MODULE_STATE), "rb") as file:
                self._base = pickle.load(file)  # noqa: S301 (the user's own data)
            self._is_due = True

    def begin(self, changes: dict[str, ClientVariables]) -> None:
        """Accept the changes that the client had made when it submitted the next call."""
        self._is_due |= changes != self._changes
        self._changes = changes

    def _client(self, module: str) -> ClientVariables:
        return self._base.get(module, {}) | self._changes.get(module, {})

    def record_import(self, module: ModuleType, source: bytes, packages: Container[str]) -> list[Any]:
        """Return the objects that the module contains."""
        objects: list[Any] = []
        self._imports[module.__name__] = _Import(module, source, packages, objects)
        self._is_due = True
        return objects

    def record_initializer(self) -> None:
        """Exempt the variables that the initializer has just set up."""
        for imported in list(self._imports.values()):
            imported.exempt_changed()

    def missing_imports(self) -> list[str]:
        """Return the modules that only the client has imported, if they may explain a difference."""
        imports = list(self._imports.items()) if self._is_due else []
        if any(imported.has_other_collection(self._client(name)) for name, imported in imports):
            return [name for name in self._base if name not in sys.modules]
        return []

    def apply(self) -> None:
        while self._is_due and not is_accepted(MODULE_VARIABLES):  # A value may import further modules.
            self._is_due = False
            self._imports = {name: imported for name, imported in self._imports.items() if name in sys.modules}
            imports = [(imported, self._client(name)) for name, imported in self._imports.items()]
            if not any(imported.differences(client) for imported, client in imports):
                return
            known: set[str] = set()
            replaced: dict[Any, object] = {}
            for imported, client in imports:
                if imported.specific is None:
                    imported.specific = _process_specific(imported.source, known)
                known |= imported.specific
                if imported.differences(client):
                    imported.apply(client, replaced, self.is_setup)
        self._is_due = False

    def refusal(self) -> Refusal | None:
        """Return the error for the calls since the previous check."""
        used, self.used = self.used, ""
        names = [used] if used else [name for each in list(self._imports.values()) for name in each.outdated()]
        return _refusal(names[0]) if names else None


def _refusal(name: str) -> Refusal:
    return Refusal(
        MODULE_VARIABLES,
        f"{name} has another value in the client than after an import in the task, and that value cannot be sent. "
        "Pass it as an argument, or assign it in the Executor's initializer. If it comes from an environment variable, "
        "set that with env=. If it comes from a module that you have reloaded, also reload the importing module.",
    )


module_state = _ModuleState()
