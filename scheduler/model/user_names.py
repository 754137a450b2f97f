"""The syntax of user names, and the forms that they take where fewer characters are allowed.

A user name is case-sensitive. It is part of keys and paths, so it never contains a separator such as `/`, `:`, `,`, `+`
or whitespace.
"""

import hashlib
import re

USER_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._@\\-]{0,127}")
r"""Matches local names, and directory names such as `ana@corp.example` and `CORP\ana`."""
USER_NAME_EXPECTED = (
    "Use 1 to 128 letters, digits or the characters . _ - @ and \\. Start with a letter, a digit or an underscore."
)
_SHORT_NAME = re.compile(r"[a-z0-9_][a-z0-9._-]{0,31}")
_DNS_LABEL_MAX = 63


def short_name(user: str) -> str:
    """Return a name of at most 32 lowercase letters, digits, `.`, `_` or `-` that identifies the user.

    A name that has this form is unchanged. Other names end in a digest, so that different users stay different.
    """
    if _SHORT_NAME.fullmatch(user):
        return user
    readable_part = re.sub("[^a-z0-9._]", "-", user.lower())
    digest = hashlib.sha256(user.encode()).hexdigest()
    return f"{readable_part[:23]}-{digest[:8]}"


def dns_name(user: str) -> str:
    """Return the user's name as it appears in DNS names: `Ana@corp.example` becomes `ana.corp.example`."""
    return ".".join(label[:_DNS_LABEL_MAX] for label in re.split(r"[.@\\]", user.lower()) if label)
