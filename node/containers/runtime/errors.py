"""The errors that container runtimes raise."""

from __future__ import annotations

from collections.abc import Sequence


class ContainerError(Exception):
    """The base class of the runtimes' errors."""


class SpecError(ContainerError, ValueError):
    """The caller's spec is wrong: names the field, the value and what would be right. Nothing was changed."""


class UnsupportedError(ContainerError):
    """The spec asks for something this runtime cannot do. Nothing was changed."""

    def __init__(self, runtime: str, features: Sequence[str]) -> None:
        super().__init__(f"the {runtime} runtime does not support: {', '.join(features)}")
        self.runtime = runtime
        self.features = tuple(features)


class UnknownContainerError(ContainerError):
    """No container of that name in the runtime's directory."""


class _ContainerOperationError(ContainerError):
    """`reason` is in the words of an operator."""

    text = "container {}: {}"

    def __init__(self, name: str, reason: str) -> None:
        super().__init__(self.text.format(name, reason))
        self.name = name
        self.reason = reason


class StartError(_ContainerOperationError):
    """The container's command never ran; `remove` is still due."""

    text = "container {} did not start: {}"


class UpdateError(_ContainerOperationError):
    """A running container's limits could not be changed; the former ones are in force."""

    text = "Cannot change the limits of container {}: {}."


class FreezeError(_ContainerOperationError):
    """The container is neither frozen nor thawed as was asked."""


class SignalError(_ContainerOperationError):
    """A signal was not sent."""

    text = "Cannot send a signal to container {}: {}."


class EnterError(_ContainerOperationError):
    """Nothing can be run inside, mostly because it does not run (any more)."""

    text = "Cannot enter container {}: {}."


class UnavailableError(ContainerError):
    """The wanted runtime can't work on this host; the text says what is missing."""
