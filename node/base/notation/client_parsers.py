"""Adapt the parsers of the package `fofoca` to the exceptions of this package."""

from collections.abc import Callable
from functools import wraps

from fofoca.errors import InvalidArgument
from node.base.errors import InvalidValue


def adapted[**Arguments, Parsed](parser: Callable[Arguments, Parsed]) -> Callable[Arguments, Parsed]:
    """Return a parser that raises InvalidValue instead of InvalidArgument."""

    @wraps(parser)
    def parse(*args: Arguments.args, **kwargs: Arguments.kwargs) -> Parsed:
        try:
            return parser(*args, **kwargs)
        except InvalidArgument as error:
            raise InvalidValue(error.field, error.value, error.expected) from None

    return parse
