"""Show progress on a single terminal line. Without a terminal, optionally print only the slow steps."""

import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext

from fofoca_cli import output
from fofoca_cli.base.terminal.streams import verbatim
from node.base.plain_text import printable

STEP_BYTES = 4 << 20
ELLIPSIS = " ..."


@contextmanager
def progress_line(slow_s: float = 0.0) -> Iterator[Callable[[str], None]]:
    """Yield a function that displays progress on one line of stderr. The line is erased on exit.

    If stderr is not a terminal and `slow_s` is set, the current step is printed every `slow_s` seconds, provided that
    it has changed.
    """
    if not sys.stderr.isatty():
        reporter = _slow_steps(slow_s) if slow_s else nullcontext(lambda text: None)
        with reporter as report:
            yield report
        return
    try:
        yield lambda text: replace_line(f"{_truncate(printable(text))}{ELLIPSIS}" if text else "")
    finally:
        replace_line("")


def replace_line(text: str) -> None:
    """Overwrite the terminal's current line, on stderr."""
    print(verbatim("\r\x1b[K", sys.stderr) + text, end="", file=sys.stderr, flush=True)


@contextmanager
def _slow_steps(every_s: float) -> Iterator[Callable[[str], None]]:
    current_step = ""
    stopped = threading.Event()

    def set_step(text: str) -> None:
        nonlocal current_step
        current_step = text

    def report() -> None:
        last_reported = ""
        while not stopped.wait(every_s):
            if current_step not in ("", last_reported):
                last_reported = current_step
                print(f"{printable(last_reported)}{ELLIPSIS}", file=sys.stderr, flush=True)

    reporter = threading.Thread(target=report, daemon=True)
    reporter.start()
    try:
        yield set_step
    finally:
        stopped.set()
        reporter.join()


def with_progress(chunks: Iterable[bytes], label: str = "") -> Iterator[bytes]:
    """Yield the chunks while displaying `label` and the number of bytes transferred."""
    count = last_reported = 0
    with progress_line() as report:
        for chunk in chunks:
            yield chunk
            count += len(chunk)
            if count - last_reported >= STEP_BYTES:
                last_reported = count
                report(f"{label}{output.size(count)}")


@contextmanager
def transfer_progress(verb: str) -> Iterator[Callable[[str, int, int], None]]:
    """Yield a `fofoca.files.Progress` function that displays a transfer, with a bar if its total size is known."""
    with progress_line() as report:

        def show(name: str, count: int, total: int) -> None:
            if total:
                amount = f"{output.bar(count / total)} {output.size(count)} of {output.size(total)}"
            else:
                amount = output.size(count)
            report(f"{verb} {name} {amount}" if count else f"reading {name}")

        yield show


def _truncate(text: str) -> str:
    """Truncate `text` to the terminal width, because a wrapped line cannot be erased."""
    columns = output.terminal_columns(sys.stderr)
    if columns is None:
        return text
    return text[: max(0, columns - len(ELLIPSIS) - 1)]
