"""Redraw a full-screen display until the user presses q."""

import io
import sys
import time
from collections.abc import Callable
from contextlib import nullcontext, redirect_stdout

lazy from rich.console import Console
lazy from rich.live import Live
lazy from rich.text import Text

from fofoca.local_system import read_keys, single_keys
from fofoca_cli.base.terminal.streams import unfiltered
from node.base.plain_text import without_controls

REFRESH_INTERVAL_S = 1.0
FOOTER = "Press q to quit."


def show_until_quit(print_once: Callable[[int, int], None]) -> None:
    """Show the output of `print_once(columns, lines)` every second on the terminal's alternate screen."""
    console = Console(file=unfiltered(sys.stdout))
    keyboard = single_keys(sys.stdin.fileno(), with_ctrl_c=False) if sys.stdin.isatty() else nullcontext()
    with keyboard, Live(console=console, screen=True, auto_refresh=False) as live:
        while True:
            text = io.StringIO()
            columns, lines = console.size
            body_lines = lines - 1  # The last line is the footer.
            with redirect_stdout(text):
                print_once(columns, body_lines)
            shown = [*without_controls(text.getvalue()).splitlines()[:body_lines], FOOTER]
            live.update(Text("\n".join(shown)), refresh=True)
            if _wait_for_quit():
                return


def _wait_for_quit() -> bool:
    """Wait until the next refresh or key press. Return True if the user pressed q or the terminal was closed."""
    if not sys.stdin.isatty():
        time.sleep(REFRESH_INTERVAL_S)
        return False
    keys = read_keys(sys.stdin.fileno(), REFRESH_INTERVAL_S)
    return keys is not None and (not keys or b"q" in keys.lower())
