"""Find the modules that the `fofoca` command, the library and the simulator can load on macOS and Windows.

As a program, this prints their files, which `make check-systems` passes to mypy.
"""

import ast
from collections import defaultdict
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from fofoca_cli.grammar import ENTRIES, VERBS
from tests.style.syntax import all_nodes, parsed

ROOT = Path(__file__).parents[2]
IN_TASKS = ("fofoca/functions/worker/", "fofoca/environment_builder.py")
"""The client sends these files to its tasks. It loads some of them, but calls only their encoders."""
LINUX_TESTS = ("IS_LINUX", "sys.platform == 'linux'", "TYPE_CHECKING")
"""The conditions of blocks that run only on Linux, or never."""
LINUX_FROM_HERE = ("require_linux(", "sys.platform != 'linux'")
"""A call or an early return, after which the rest of the block runs only on Linux."""


def client_modules() -> dict[Path, list[Path]]:
    """Return each module with the chain of imports that leads to it."""
    sources = [entry.source for entry in ENTRIES.values()] + [s for verbs in VERBS.values() for s in verbs.values()]
    commands = [ROOT / f"fofoca_cli/commands/{source.partition(':')[0]}.py" for source in sources if ":" in source]
    library = [path for path in (ROOT / "fofoca").rglob("*.py") if not relative(path).startswith(IN_TASKS)]
    pending = [ROOT / "_fofoca_main.py", *sorted({*commands, *library, *(ROOT / "sim").rglob("*.py")})]
    chains = {path: [path] for path in pending}
    for path in pending:
        for module in imported_names(path):
            for other in _files_of(module):
                if other not in chains:
                    chains[other] = [*chains[path], other]
                    pending.append(other)
    return chains


def relative(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


def imported_names(path: Path) -> Iterator[str]:
    """Yield the names that the portable code imports. A lazy import counts only if that code uses its name."""
    nodes = list(portable_nodes(parsed(path)))
    used = {node.id for node in nodes if isinstance(node, ast.Name)}
    for node in nodes:
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            for alias in node.names:
                if not node.is_lazy or (alias.asname or alias.name.partition(".")[0]) in used:
                    yield prefix + alias.name


def portable_nodes(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the syntax nodes below `node`, except for those that run only on Linux."""
    if isinstance(node, ast.FunctionDef) and node in _linux_functions():
        return
    yield node
    is_guard = isinstance(node, ast.If) and ast.unparse(node.test).startswith(LINUX_TESTS)
    annotation = getattr(node, "annotation", None) or getattr(node, "returns", None)
    for child in node.orelse if is_guard else ast.iter_child_nodes(node):
        if _requires_linux(child):
            return
        if child is not annotation:
            yield from portable_nodes(child)


def _requires_linux(statement: ast.AST) -> bool:
    is_candidate = isinstance(statement, ast.Expr | ast.If)
    return is_candidate and ast.unparse(getattr(statement, "test", statement)).startswith(LINUX_FROM_HERE)


@cache
def _linux_functions() -> set[ast.FunctionDef]:
    """Return the commands that begin with `require_linux`, and the functions of fofoca_cli that only they use."""
    functions = [(path, s) for path in (ROOT / "fofoca_cli").rglob("*.py") for s in parsed(path).body]
    users = defaultdict(set)
    for path, statement in functions:
        imports = (node for node in all_nodes(path) if isinstance(node, ast.ImportFrom))
        origins = {alias.name: node.module.rpartition(".")[2] for node in imports for alias in node.names}
        for node in ast.walk(statement):
            if isinstance(node, ast.Name):
                users[origins.get(node.id, path.stem), node.id].add(statement)
            elif isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
                users[node.value.id, node.attr].add(statement)
    functions = [(path, function) for path, function in functions if isinstance(function, ast.FunctionDef)]
    found = {function for _, function in functions if any(map(_requires_linux, function.body[:2]))}
    groups = tuple(f"{function.name}.command(" for function in found)
    found |= {f for _, f in functions if any(ast.unparse(line).startswith(groups) for line in f.decorator_list)}
    while more := {f for path, f in functions if set() < users[path.stem, f.name] <= found} - found:
        found |= more
    return found


def _files_of(module: str) -> Iterator[Path]:
    path = ROOT
    for part in module.split("."):
        path /= part
        yield from (file for file in (path / "__init__.py", path.with_suffix(".py")) if file.exists())


if __name__ == "__main__":
    stubs = {path: path.with_suffix(".pyi") for path in client_modules() if not relative(path).startswith(IN_TASKS)}
    print(*(relative(stub if stub.exists() else path) for path, stub in stubs.items()))
