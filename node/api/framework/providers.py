"""Pass each handler the components that it declares as keyword-only parameters.

    async def list_secrets(context: RequestContext, *, secrets: StoredSecrets) -> ...

Components are matched by their types, so that a feature can supply them before its routes are imported.
"""

from collections.abc import Callable
from functools import cache, partial
from inspect import getfullargspec, isclass, unwrap
from typing import Any, NoReturn, get_args, get_type_hints

from node.base.errors import NotFound


class Providers:
    """The components that the agent's features supply to routes and calls."""

    def __init__(self) -> None:
        self._components: dict[type, object] = {}
        self._absences: dict[type, str] = {}

    def add[T](self, kind: type[T], component: T) -> None:
        self._components[kind] = component

    def add_optional[T](self, kind: type[T], component: T | None, absence: str) -> None:
        """Add a component that some agents lack. `absence` is then the error of each handler that requires it."""
        self._components[kind] = component
        self._absences[kind] = absence

    def bind[T](self, handler: Callable[..., T]) -> Callable[..., T]:
        """Return a handler with its components filled in. Raises LookupError if no feature supplies one."""
        arguments = {}
        for name, annotation in needs_of(handler).items():
            alternatives = get_args(annotation) or (annotation,)
            kind = alternatives[0]
            if kind not in self._components:
                raise LookupError(f"No feature supplies the {kind.__name__} that {handler.__qualname__} needs.")
            arguments[name] = self._components[kind]
            if arguments[name] is None and type(None) not in alternatives:
                return partial(_refuse, self._absences[kind])
        return partial(handler, **arguments)


@cache
def needs_of(handler: Callable[..., Any]) -> dict[str, Any]:
    """Return the annotations of the keyword-only parameters of a function or a constructor."""
    function = handler.__init__ if isclass(handler) else unwrap(handler)
    annotations = get_type_hints(function)
    return {name: annotations[name] for name in getfullargspec(function).kwonlyargs}


def _refuse(absence: str, *_arguments: object) -> NoReturn:
    raise NotFound(absence)
