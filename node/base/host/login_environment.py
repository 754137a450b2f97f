"""Reads the variables that an account's login shell sets, from /etc/profile and the account's own files."""

from __future__ import annotations

import os
import pwd

from node.base.errors import NodeError

WAIT_S = 10.0
PATH = "/usr/local/bin:/usr/bin:/bin"
BEGIN = "fofoca-login-environment"
"""Printed before the variables, because the shell's files may print, too."""


def login_environment() -> dict[str, str]:
    """Return the variables for this process's account; NodeError if its shell fails."""
    import subprocess  # most submissions need none

    account = pwd.getpwuid(os.getuid())
    shell = account.pw_shell or "/bin/sh"
    known = {"HOME": account.pw_dir, "USER": account.pw_name, "LOGNAME": account.pw_name, "SHELL": shell, "PATH": PATH}
    words = [f"-{os.path.basename(shell)}", "-c", f"echo {BEGIN}; exec env -0"]  # a dash makes it a login shell
    try:
        ran = subprocess.run(
            words, executable=shell, env=known, cwd=account.pw_dir, stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, timeout=WAIT_S, check=False,
        )  # fmt: skip
    except (OSError, subprocess.TimeoutExpired) as error:
        raise NodeError(f"Cannot read the login environment from {shell}: {error}.") from None
    _, marker, text = ran.stdout.decode("utf-8", "surrogateescape").partition(f"{BEGIN}\n")
    if not marker:
        raise NodeError(f"Cannot read the login environment from {shell}: the shell exited with code {ran.returncode}.")
    pairs = (each.partition("=") for each in text.split("\0") if each)
    return {name: value for name, _, value in pairs if name not in ("_", "SHLVL", "PWD", "OLDPWD")}
