"""Read the environment that an account's login shell sets up from /etc/profile and the account's own files."""

import os
import pwd
lazy import subprocess

from node.base.errors import NodeError

TIMEOUT_S = 10.0
PATH = "/usr/local/bin:/usr/bin:/bin"
MARKER = "fofoca-login-environment"
"""The marker that precedes the variables in the output, because the shell's startup files may also print."""


def login_environment() -> dict[str, str]:
    """Return the login environment of the current account. Raises NodeError if its shell fails."""
    account = pwd.getpwuid(os.getuid())
    shell = account.pw_shell or "/bin/sh"
    base_env = {
        "HOME": account.pw_dir,
        "USER": account.pw_name,
        "LOGNAME": account.pw_name,
        "SHELL": shell,
        "PATH": PATH,
    }
    argv = [f"-{os.path.basename(shell)}", "-c", f"echo {MARKER}; exec env -0"]  # the dash makes it a login shell
    try:
        result = subprocess.run(
            argv,
            executable=shell,
            env=base_env,
            cwd=account.pw_dir,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            timeout=TIMEOUT_S,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise NodeError(f"Cannot read the login environment from {shell}: {error}.") from None
    _, marker, text = result.stdout.decode("utf-8", "surrogateescape").partition(f"{MARKER}\n")
    if not marker:
        raise NodeError(
            f"Cannot read the login environment from {shell}: the shell exited with code {result.returncode}."
        )
    pairs = (variable.partition("=") for variable in text.split("\0") if variable)
    return {name: value for name, _, value in pairs if name not in ("_", "SHLVL", "PWD", "OLDPWD")}
