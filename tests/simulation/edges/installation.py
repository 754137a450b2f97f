"""Replace objects wherever the agent refers to them, and restore them afterwards."""

import pkgutil
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from importlib import import_module
from types import FunctionType, ModuleType

import node

LIBRARY_MODULES = ("random", "trio._path", "httpx", "email.utils")
"""The library modules that import a replaced object by name, or that the agent imports late."""


def import_fully(name: str) -> ModuleType:
    """Import a module and resolve its lazy imports, which would keep a substitute if they were first used with one."""
    module = import_module(name)
    for attribute in list(vars(module)):
        with suppress(ImportError):  # a module of another operating system
            getattr(module, attribute)
    return module


@cache
def agent_modules() -> list[ModuleType]:
    """Import all of the agent. A module that was imported during a simulation would keep that one's substitutes."""
    names = [module.name for module in pkgutil.walk_packages(node.__path__, "node.")]
    names = [name for name in names if not name.endswith("__main__")]
    return [*map(import_fully, names), *map(import_module, LIBRARY_MODULES)]


@cache
def _constructors_with_defaults() -> list[FunctionType]:
    classes = {value for module in agent_modules() for value in vars(module).values() if type(value) is type}
    constructors = (vars(class_).get("__init__") for class_ in classes)
    return [function for function in constructors if getattr(function, "__defaults__", None)]


@contextmanager
def installed(substitutes: Mapping[str, object]) -> Iterator[None]:
    """Replace each `module:name` in its module, in the agent's imports of it, and in default arguments."""
    modules = agent_modules()
    constructors = _constructors_with_defaults()
    with ExitStack() as undo:

        def replace(owner: object, name: str, value: object) -> None:
            undo.callback(setattr, owner, name, getattr(owner, name))
            setattr(owner, name, value)

        by_identity = {}
        for reference, substitute in substitutes.items():
            module_name, _, name = reference.partition(":")
            module = import_module(module_name)
            by_identity[id(getattr(module, name))] = substitute
            replace(module, name, substitute)
        for module in modules:
            for name, value in list(vars(module).items()):
                if id(value) in by_identity:
                    replace(module, name, by_identity[id(value)])
        for function in constructors:
            defaults = tuple(by_identity.get(id(value), value) for value in function.__defaults__)
            replace(function, "__defaults__", defaults)
        replace(sys, "dont_write_bytecode", True)
        yield
