"""Redraw a full-screen display until the user presses q."""

from __future__ import annotations

import io
import os
import select
import sys
import termios
import time
import tty
from collections.abc import Callable, Iterator
from contextlib import contextmanager, redirect_stdout

from node.base.plain_text import without_controls
from node.base.terminal.streams import unfiltered

REFRESH_INTERVAL_S = 1.0
FOOTER = "Press q to quit."


def show_until_quit(print_once: Callable[[int, int], None]) -> None:
    """Show the output of `print_once(columns, lines)` every second on the terminal's alternate screen."""
    from rich.console import Console
    from rich.live import Live
    from rich.text import Text

    console = Console(file=unfiltered(sys.stdout))
    with _keyboard() as keyboard, Live(console=console, screen=True, auto_refresh=False) as live:
        while True:
            text = io.StringIO()
            columns, lines = console.size
            body_lines = lines - 1  # The last line is the footer.
            with redirect_stdout(text):
                print_once(columns, body_lines)
            shown = [*without_controls(text.getvalue()).splitlines()[:body_lines], FOOTER]
            live.update(Text("\n".join(shown)), refresh=True)
            if _wait_for_quit(keyboard):
                return


@contextmanager
def _keyboard() -> Iterator[int | None]:
    """Yield a descriptor that delivers single key presses, or None if stdin is not a terminal."""
    if not sys.stdin.isatty():
        yield None
        return
    descriptor = sys.stdin.fileno()
    settings = termios.tcgetattr(descriptor)
    tty.setcbreak(descriptor, termios.TCSANOW)
    try:
        yield descriptor
    finally:
        termios.tcsetattr(descriptor, termios.TCSADRAIN, settings)


def _wait_for_quit(keyboard: int | None) -> bool:
    """Wait until the next refresh or key press. Return True if the user pressed q or the terminal was closed."""
    if keyboard is None:
        time.sleep(REFRESH_INTERVAL_S)
        return False
    readable, _, _ = select.select([keyboard], [], [], REFRESH_INTERVAL_S)
    if not readable:
        return False
    keys = os.read(keyboard, 1024)
    return not keys or b"q" in keys.lower()
