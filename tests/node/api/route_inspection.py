"""Find the names that a route's code uses."""

import ast


def names_used(source, function):
    """Return the names that a function uses, directly or through other functions of its module."""
    functions = {
        node.name: node for node in ast.parse(source).body if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    }
    names = set()
    pending = [function]
    while pending:
        for node in (node for statement in functions[pending.pop()].body for node in ast.walk(statement)):
            name = node.id if isinstance(node, ast.Name) else node.attr if isinstance(node, ast.Attribute) else ""
            is_helper = name in functions and not any(
                ast.unparse(line).startswith("route(") for line in functions[name].decorator_list
            )
            if isinstance(node, ast.Name) and is_helper and name not in names:
                pending.append(name)
            names.add(name)
    return names
