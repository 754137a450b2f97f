"""Get a registry's credentials from a program that implements Docker's credential helper protocol."""

import msgspec
import trio

from node.base.plain_text import printable
from node.base.processes import run_process
from node.images.reference import HUB
from node.images.registry.errors import RegistryRefused, RegistryUnavailable

TIMEOUT_S = 30.0
HUB_SERVER = "https://index.docker.io/v1/"
"""The name under which Docker stores the credentials for Docker Hub."""
_NOT_FOUND = b"credentials not found in native keychain"
"""The protocol's response for a registry without credentials."""


class Credentials(msgspec.Struct, frozen=True, rename="pascal"):
    """A user name with its password or token."""

    username: str
    secret: str

    @property
    def is_identity_token(self) -> bool:
        """Whether `secret` is an OAuth 2 refresh token instead of a password."""
        return self.username == "<token>"

    def __repr__(self) -> str:
        return f"Credentials(username={self.username!r})"


async def from_helper(helper: str, host: str, node_suffix: str = "") -> Credentials | None:
    """Run a helper, and return its credentials for a registry, or None if it has none.

    `helper` is an absolute path, or NAME for the program docker-credential-NAME. Raises RegistryRefused if the helper
    is misconfigured, and RegistryUnavailable if it fails, as it does when its own service is unreachable.
    """
    program = helper if helper.startswith("/") else f"docker-credential-{helper}"
    failure = f"Cannot get the credentials for registry {host}{node_suffix}: {program}"
    server = HUB_SERVER if host == HUB else host
    try:
        with trio.fail_after(TIMEOUT_S):
            result = await run_process([program, "get"], stdin=server.encode())
    except trio.TooSlowError:
        raise RegistryUnavailable(f"{failure} did not exit within {TIMEOUT_S:g} s.") from None
    except OSError as error:
        raise RegistryRefused(
            f"{failure} cannot be run: {error.strerror}. Install it, or correct images.credential_helpers."
        ) from None
    if result.stdout.strip() == _NOT_FOUND:
        return None
    if result.returncode:
        # Helpers print their errors to standard output. JSON there could contain the secret.
        output = result.stderr.strip()
        if not output and b"{" not in result.stdout:
            output = result.stdout.strip()
        detail = printable(output.decode(errors="replace")[-300:]).removesuffix(".") or "no message"
        raise RegistryUnavailable(f"{failure} exited with code {result.returncode} ({detail}).")
    try:
        credentials = msgspec.json.decode(result.stdout, type=Credentials)
    except msgspec.DecodeError, UnicodeDecodeError:
        raise RegistryRefused(f"{failure} did not print a JSON object with Username and Secret.") from None
    return credentials if credentials.secret else None
