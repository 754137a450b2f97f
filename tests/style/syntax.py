"""Cached syntax trees of the source files, which several tests walk."""

import ast
from functools import cache
from pathlib import Path


@cache
def parsed(path: Path) -> ast.Module:
    """Return a file's syntax tree. Each file is parsed only once."""
    return ast.parse(path.read_text())


@cache
def all_nodes(path: Path) -> tuple[ast.AST, ...]:
    """Return every node of a file's syntax tree. Walking a tree takes as long as parsing it."""
    return tuple(ast.walk(parsed(path)))


@cache
def imports(path: Path) -> tuple[tuple[int, str], ...]:
    """Return the line and full name of every import, including those inside functions and those for type checkers."""
    imports = []
    for node in all_nodes(path):
        if isinstance(node, ast.Import):
            imports += [(node.lineno, alias.name) for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            name = node.module or ""
            if node.level == 1 and path.match("fofoca/functions/worker/*"):  # Tasks import it under another name.
                name = f"fofoca.functions.worker.{name}".rstrip(".")
            else:
                assert node.level == 0, f"{path}:{node.lineno}: a relative import"
            imports.append((node.lineno, name))
    return tuple(imports)
