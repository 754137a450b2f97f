"""Errors for invalid input to a simulation.

Each message identifies the input, its value and the values that are accepted. Internal bugs do not use these classes.
"""


class SimulationError(Exception):
    """Base class for errors in the caller's input.

    The message is a single line that can be shown to a user.
    """


class BadTrace(SimulationError):
    """A file cannot be read, or it contains an invalid line."""

    def __init__(self, path: str, why: str, line: int = 0) -> None:
        location = f"{path}:{line}" if line else path
        super().__init__(f"{location}: {why}")
        self.path = path
        self.line = line
        self.why = why


class BadValue(SimulationError):
    """An argument has an invalid value.

    `expected` is one or more complete sentences that describe the accepted values.
    """

    def __init__(self, name: str, value: object, expected: str) -> None:
        super().__init__(f"{name}: {value} is not valid. {expected}")
        self.name = name
        self.field = name  # The command line replaces an error's field with the option that the user typed.


class TargetsNotMet(BadValue):
    """The targets of a sizing search are valid, but no size that was tried meets all of them."""

    def __init__(self, message: str) -> None:
        SimulationError.__init__(self, message)
        self.name = "target"
