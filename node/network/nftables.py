"""Load nftables rules, using libnftables in this process if it is installed.

The library is about 40 times cheaper than running `nft`. Each script is applied atomically.
"""

import ctypes
import shutil
import subprocess
import threading
from contextlib import suppress
from functools import cache

from node.network.bridges import RulesRefused
from node.network.set_elements import ELEMENTS_MAX, ElementChange, ElementWriter

LIBRARY = "libnftables.so.1"
TIMEOUT_S = 30
ERROR_LENGTH_MAX = 400

Script = str | ElementChange


class Nftables:
    """Runs scripts as `nft -f` would, one at a time. Each call blocks for a few hundred microseconds."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._library, self._context = _open_library()
        self._elements = ElementWriter()

    def run(self, script: Script) -> None:
        """Apply a script atomically. Raises RulesRefused with the first error."""
        if isinstance(script, ElementChange) and script.size <= ELEMENTS_MAX:
            self._change_elements(script)
            return
        text = str(script)
        if self._library is not None:
            error_text = self._run_with_library(text)
        else:
            error_text = _run_with_command(text)
        if error_text is not None:
            raise RulesRefused(f"nftables rejected a rule: {' '.join(error_text.split())[:ERROR_LENGTH_MAX]}")

    def _change_elements(self, change: ElementChange) -> None:
        try:
            with self._lock:
                self._elements.apply(change)
        except OSError as error:
            raise RulesRefused(f"nftables rejected a change of the sets in {change.table}: {error}") from error

    def _run_with_library(self, text: str) -> str | None:
        assert self._library is not None
        with self._lock:
            failed = self._library.nft_run_cmd_from_buffer(self._context, text.encode())
            error_text = self._library.nft_ctx_get_error_buffer(self._context)
        return error_text.decode(errors="replace") if failed else None


@cache
def can_extend_tables() -> bool:
    """Return whether a table's definition may add sets to an existing table. That crashes nftables 0.9.8.

    The library does not report its version, so this looks for a function that 1.0.0 introduced.
    """
    try:
        return hasattr(ctypes.CDLL(LIBRARY), "nft_ctx_add_var")
    except OSError:  # The `nft` program is used, whose failure is harmless.
        return True


def _open_library() -> tuple[ctypes.CDLL | None, int | None]:
    with suppress(OSError, AttributeError):
        library = ctypes.CDLL(LIBRARY)
        library.nft_ctx_new.restype = ctypes.c_void_p
        library.nft_ctx_get_error_buffer.restype = ctypes.c_char_p
        for name in ("nft_ctx_buffer_error", "nft_ctx_buffer_output", "nft_ctx_get_error_buffer"):
            getattr(library, name).argtypes = [ctypes.c_void_p]
        library.nft_run_cmd_from_buffer.argtypes = [ctypes.c_void_p, ctypes.c_char_p]
        context = library.nft_ctx_new(0)
        if context:
            library.nft_ctx_buffer_error(context)
            library.nft_ctx_buffer_output(context)
            return library, context
    return None, None


def _run_with_command(text: str) -> str | None:
    if shutil.which("nft") is None:
        return "neither libnftables nor nft is installed. Install the nftables package."
    done = subprocess.run(
        ["nft", "-f", "-"], input=text, capture_output=True, text=True, timeout=TIMEOUT_S, check=False
    )
    if done.returncode == 0:
        return None
    return done.stderr or "nft failed"
