"""Adapt a batch script's request for the owner of a lab, who has no account there."""

from __future__ import annotations

import os
from typing import Any

OUTPUT_OPTIONS = {"stdout": "--output", "stderr": "--error"}


def adapt_script(body: dict[str, Any], runtime: str) -> tuple[list[str], str]:
    """Change the request, and return the options that it loses and a warning for the user.

    Without containers, the script runs as a plain process. With containers, the owner is root, so the script runs as
    `nobody`. In both cases its output is only in the job's logs.
    """
    fields = body["script"]
    ignored = [option for field, option in OUTPUT_OPTIONS.items() if fields.pop(field, "")]
    if runtime == "lxc":
        fields["stdout"] = os.devnull
    else:
        del body["image"]
    account = "runs as the user nobody, and " if runtime == "lxc" else ""
    if ignored:
        suffix = f", so {' and '.join(ignored)} {'is' if len(ignored) == 1 else 'are'} ignored"
    else:
        suffix = ""
    return ignored, f"in this lab, the script {account}writes its output to `fofoca logs`{suffix}"
