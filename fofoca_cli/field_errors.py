"""Report an API's invalid field under the name of the option that sets it."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from node.base.errors import ApiProblem, InvalidValue


@contextmanager
def errors_named(options: Mapping[str, str]) -> Iterator[None]:
    """Raise InvalidValue with an option's name for an error about one of the fields in `options`."""
    try:
        yield
    except ApiProblem as problem:
        option = options.get(problem.document.get("field", ""))
        if option is None:
            raise
        raise InvalidValue(option, problem.document.get("value"), problem.document["expected"]) from None
