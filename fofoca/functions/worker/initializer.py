"""Run the executor's initializer, and preserve the state that it has set up."""

import pickle
import sys
lazy import dis
lazy import hashlib
lazy from collections.abc import Iterable, Iterator
lazy from typing import Any

from .generators import generators
from .module_state import module_state


class _ClassAttributes:
    """The data attributes of a class, with the interface of a module's namespace."""

    def __init__(self, owner: type) -> None:
        self._owner = owner

    def __iter__(self) -> Iterator[str]:
        names = [name for name, value in vars(self._owner).items() if not hasattr(type(value), "__get__")]
        # Loading the class again deletes special attributes such as `__firstlineno__`.
        return (name for name in names if not name.startswith("__"))

    def __getitem__(self, name: str) -> object:
        return vars(self._owner)[name]

    def __setitem__(self, name: str, value: object) -> None:
        setattr(self._owner, name, value)


class _Initializer:
    """Runs the initializer once, and shares the global variables and class attributes that it uses with the calls.

    cloudpickle gives these the values that they have in the client whenever it loads a call. Those replace the
    process's own values only if the client has changed them in the meantime, and never those that the initializer
    has assigned.
    """

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Forget the initializer and its state, so that the next call loads and runs it again."""
        self.is_loaded = False
        self._is_outdated = False
        self._call: Any = None
        self._spaces: list[Any] = []
        self._namespaces: dict[str, dict[str, Any]] = {}
        self._owned: list[tuple[Any, str]] = []
        self._received: dict[tuple[int, str], object] = {}

    def adopt(self, function: Any, args: Any, variables: dict[str, object], definitions: list[Any]) -> None:
        """Accept the unpickled initializer, with the functions and classes that were sent with their code."""
        for definition in definitions:
            namespace = getattr(definition, "__globals__", None)
            if namespace is not None:
                self._namespaces[namespace.get("__name__", "")] = namespace
        if variables:
            self._namespaces.setdefault("__main__", {"__name__": "__main__"}).update(variables)
        classes = (_ClassAttributes(definition) for definition in definitions if isinstance(definition, type))
        self._spaces = [*self._namespaces.values(), *classes]
        names = ((space, name) for space in self._spaces for name in space if not name.startswith("__"))
        self._received = {(id(space), name): _comparable(space[name]) for space, name in names}
        for definition in definitions:  # Identity does not reveal the assignment of the same object.
            for name in assigned_globals(getattr(definition, "__code__", None)):
                self._received.pop((id(definition.__globals__), name), None)
        self._call = function, args
        self._is_outdated = True
        self.is_loaded = True

    def refresh(self) -> None:
        """Call the initializer if it has not succeeded yet, or if the client has replaced a value that it had made."""
        if self._is_outdated:
            before = [(space, name, space[name]) for space in self._spaces for name in space]
            function, args = self._call
            module_state.is_setup = True
            try:
                function(*args)
            finally:
                module_state.is_setup = False
            module_state.record_initializer()
            generators.record_initializer()
            for space, name, value in before:
                if name in space and space[name] is not value:
                    self._received.pop((id(space), name), None)
            self._is_outdated = False
            self._owned = [(space, name) for space in self._spaces for name in space]

    def namespace_for(self, received: dict[str, Any]) -> dict[str, Any]:
        return self._namespaces.get(received.get("__name__", ""), received)

    def snapshot(self) -> list[tuple[Any, str, object]]:
        return [(namespace, name, namespace[name]) for namespace, name in self._owned if name in namespace]

    def restore(self, namespace: Any, name: str, own: object) -> None:
        """Undo the effect of unpickling on a variable, unless the client has changed its value."""
        if namespace[name] is own:
            return
        key = (id(namespace), name)
        if key in self._received:
            previous = self._received[key]
            self._received[key] = _comparable(namespace[name])
            if previous != self._received[key]:
                if _comparable(own) != previous:
                    self._is_outdated = True
                    function, args = self._call
                    self._call = _rebound(function, args, old=own, new=namespace[name])
                return
        namespace[name] = own


def assigned_globals(code: Any) -> Iterator[str]:
    if code is not None:
        for instruction in dis.get_instructions(code):
            if instruction.opname == "STORE_GLOBAL":
                yield instruction.argval


def _rebound(function: Any, args: Iterable[object], old: object, new: object) -> tuple[Any, list[object]]:
    """Return a call that receives `new` instead of `old`, as `self` or as an argument."""
    if hasattr(function, "__func__") and function.__self__ is old:
        function = type(function)(function.__func__, new)
    if function is old:
        function = new
    return function, [new if argument is old else argument for argument in args]


def _comparable(value: Any, depth: int = 0, seen: dict[int, object] | None = None) -> object:
    """Return an immutable summary of a value, which is equal for the copies that two equal pickles produce."""
    if value is None or isinstance(value, (bool, int, float, complex, str, bytes)):
        return type(value).__name__, value if value == value else "nan"  # NaN does not equal itself.
    if isinstance(value, type(_comparable)):  # a function
        return value.__code__
    if isinstance(value, (type, type(sys))):  # a class or a module
        return value.__name__
    if seen is None:
        seen = {}
    if id(value) in seen or depth > 100:
        return None
    seen[id(value)] = value  # This also keeps a temporary object from passing its ID to another.
    if isinstance(value, (list, tuple, dict, set, frozenset)):
        members = value.items() if isinstance(value, dict) else value
        items = (_comparable(item, depth + 1, seen) for item in members)
        if isinstance(value, (set, frozenset)):
            return frozenset(items)
        return tuple(items)
    if isinstance(value, pickle.PickleBuffer):
        return hashlib.sha256(value.raw()).digest()
    try:
        reduced = value.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
    except Exception:  # noqa: BLE001 (only cloudpickle supports this object, so it counts as unchanged)
        return type(value).__name__
    if isinstance(reduced, str):
        return reduced
    arguments_and_state = reduced[1:3]
    list_and_dict_items = [list(iterator or ()) for iterator in reduced[3:5]]
    return _comparable([*arguments_and_state, *list_and_dict_items], depth + 1, seen)


initializer = _Initializer()
