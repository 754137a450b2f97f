"""Rewrite error messages that name API fields or command-line options, so that they name keyword arguments."""

import re

from fofoca.errors import ApiProblem
from fofoca.job_options import FIELDS
from fofoca.steps import Operation

_OTHER_KEYWORDS = ("failed", "gpus")
_FIRST_FIELDS = {"life.warn_s": "life.warn_signal", "life.warn_alone": "life.warn_signal"}
"""The field under which `FIELDS` lists an option, for its other fields."""
_OPTION = re.compile(r"`fofoca [^`]*`|`--([a-z-]+) ([^`]+)`|--([a-z-]+)")


def with_keywords(text: str) -> str:
    """Replace `--time-limit` with `time_limit=`, except in a quoted command and for options without a keyword."""

    def replace(match: re.Match[str]) -> str:
        quoted_option, value, bare_option = match.groups()
        keyword = (quoted_option or bare_option or "").replace("-", "_")
        if keyword not in FIELDS and keyword not in _OTHER_KEYWORDS:
            return match[0]
        return f'`{keyword}="{value}"`' if quoted_option else f"`{keyword}=`"

    return _OPTION.sub(replace, text).replace("``", "`")


def naming_keywords[Result](operation: Operation[Result]) -> Operation[Result]:
    """Run an operation, and rewrite the message of an ApiProblem. Its `document` stays as the node sent it."""
    try:
        return (yield from operation)
    except ApiProblem as problem:
        text = str(problem)
        field = str(problem.document.get("field", ""))
        path = _FIRST_FIELDS.get(field, field.partition("[")[0])
        keywords = [
            name
            for name, (option_path, *_) in FIELDS.items()
            if path == option_path or path.startswith(f"{option_path}.")
        ]
        if len(keywords) == 1 and text.startswith(f"{field}: "):
            text = keywords[0] + text.removeprefix(field)
        advice = str(problem.document.get("expected", text))  # The user's value may look like an option.
        if text.endswith(advice):
            text = text.removesuffix(advice) + with_keywords(advice)
        problem.args = (text,)
        raise
