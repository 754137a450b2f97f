"""The message of an exception that a library has wrapped."""

from node.base.errors import first_message


def test_first_message_looks_inside_exception_groups():
    error = OSError()
    error.__cause__ = ExceptionGroup("Exceptions from Trio nursery", [ConnectionRefusedError("refused")])
    assert first_message(error) == "refused"
