"""A mypy plugin that rejects unknown keys in `document.get("key")` and `"key" in document`.

mypy accepts any key in both, because a `TypedDict` may have more keys than it declares. A client that reads a renamed
field in this way would silently receive the default.
"""

from collections.abc import Callable

from mypy.errorcodes import TYPEDDICT_ITEM
from mypy.plugin import MethodContext, Plugin
from mypy.plugins.common import try_getting_str_literals
from mypy.plugins.default import typed_dict_get_callback
from mypy.types import Type, TypedDictType


class DocumentKeys(Plugin):
    def get_method_hook(self, fullname: str) -> Callable[[MethodContext], Type] | None:
        return {"typing.Mapping.get": _check_get, "typing.Mapping.__contains__": _check_contains}.get(fullname)


def _check_get(context: MethodContext) -> Type:
    _check_key(context)
    return typed_dict_get_callback(context)


def _check_contains(context: MethodContext) -> Type:
    # mypy discards the errors of `__contains__` and tries iteration instead, so its error filters are suspended.
    errors = context.api.msg.errors
    filters = errors._watchers
    errors._watchers = []
    try:
        return _check_key(context)
    finally:
        errors._watchers = filters


def _check_key(context: MethodContext) -> Type:
    if isinstance(context.type, TypedDictType) and context.args and context.args[0]:
        name = context.type.fallback.type.name
        for key in try_getting_str_literals(context.args[0][0], context.arg_types[0][0]) or ():
            if key not in context.type.items:
                context.api.fail(f'TypedDict "{name}" has no key "{key}"', context.context, code=TYPEDDICT_ITEM)
    return context.default_return_type


def plugin(_version: str) -> type[Plugin]:
    return DocumentKeys
