"""Progress display, Ctrl-C handling and output files for long simulations."""

import os
import re
import signal
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import click

from fofoca_cli import output
from fofoca_cli.progress import progress_line, replace_line
from fofoca_cli.support.exit_codes import CommandError

REFRESH_S = 0.1
_FILE_METAVAR = re.compile(r"TRACE|FILE|DUMP|HISTORY|CLUSTER|AFTER|[A-Z]\.[A-Za-z]")


def check_writable(option: str, path: str | None) -> None:
    """Check an output file before a long replay starts.

    Raises CommandError if `path` is a directory, if its parent is missing, or if another argument names the same file.
    """
    if path is None:
        return
    if Path(path).is_dir() or not Path(path).absolute().parent.is_dir():
        raise CommandError(f"{option}: Cannot write {path}. Specify a file in an existing directory.")
    _check_not_in_use(path, option)


def _check_not_in_use(path: str, option: str = "") -> None:
    """Raise CommandError if an argument of the current command, other than `option`, names the same file."""
    context = click.get_current_context(silent=True)
    if context is None:
        return
    for parameter in context.command.params:
        value = context.params.get(parameter.name or "")
        metavar = parameter.metavar or parameter.human_readable_name
        if option in parameter.opts or not _FILE_METAVAR.search(metavar):
            continue
        values = value if isinstance(value, tuple) else (value,)
        others = [other for text in values if isinstance(text, str) for other in (text, *text.split(","))]
        if any(is_same_file(path, other) for other in others):
            if isinstance(parameter, click.Option):
                argument_name = parameter.opts[-1]
            else:
                argument_name = parameter.human_readable_name.strip("[]")
            problem = (
                f"Cannot write {path}, because that would overwrite the file of {argument_name}. Choose another name."
            )
            raise CommandError(f"{option}: {problem}" if option else problem)


def is_same_file(first: str, second: str) -> bool:
    """Return whether both paths refer to one regular file, which need not exist yet."""
    if os.path.exists(first) and os.path.exists(second):
        return os.path.isfile(first) and os.path.samefile(first, second)
    return os.path.realpath(first) == os.path.realpath(second)


@contextmanager
def open_result(path: str, label: str = "") -> Iterator[Any]:
    """Open an output file. If `label` is given, it is inserted before the file's suffix."""
    target = Path(path)
    if label:
        target = target.with_name(f"{target.stem}-{label}{target.suffix}")
        _check_not_in_use(str(target))
    try:
        with target.open("w", encoding="utf-8", newline="\n") as out:
            yield out
    except OSError as error:
        raise CommandError(f"Cannot write {target}: {error.strerror}.") from None


@contextmanager
def watching(title: str, total: int) -> Iterator[Callable[[int, float], bool]]:
    """Yield a `watch` callback that shows progress on a terminal and stops the replay on Ctrl-C."""
    interrupts = []
    previous_handler = signal.signal(signal.SIGINT, lambda _number, _frame: interrupts.append(True))
    is_terminal = sys.stderr.isatty()
    began = shown = time.monotonic()

    def watch(done: int, virtual_s: float) -> bool:
        nonlocal shown
        now = time.monotonic()
        if is_terminal and now - shown >= REFRESH_S:
            shown = now
            replace_line(_progress(title, done, total, now - began, virtual_s))
        return not interrupts

    try:
        yield watch
    finally:
        signal.signal(signal.SIGINT, previous_handler)
        if shown > began:
            replace_line("")


def with_count[Result](results: Iterable[Result], total: int) -> Iterator[Result]:
    """Yield the results of parallel replays, with a progress bar if stderr is a terminal."""
    began = time.monotonic()
    with progress_line() as show:
        for done, result in enumerate(results, 1):
            show(_progress("replays", done, total, time.monotonic() - began, 0.0))
            yield result


def _progress(title: str, done: int, total: int, passed_s: float, virtual_s: float) -> str:
    speed = done / passed_s if passed_s else 0.0
    left_s = (total - done) / speed if speed else 0.0
    share = done / total if total else 1.0
    day = f"  day {virtual_s / 86_400:,.1f}" if virtual_s else ""
    return (
        f"{title} {output.bar(share, 20)} {share:4.0%}  {done:,} of {total:,}  {speed:,.0f}/s{day}  ETA {left_s:.0f}s"
    )
