"""Shell completion for file names and `--option=value` arguments.

bash splits `--image=bu` into three words, while zsh and fish pass it as one. click needs the line as it was typed. Each
shell needs exactly the text that it will replace: the part after the equals sign for bash, and the whole word for zsh
and fish.
"""

import os
from collections.abc import Iterable

import click
from click.shell_completion import (
    BashComplete,
    CompletionItem,
    FishComplete,
    ShellComplete,
    ZshComplete,
    _resolve_context,
    _resolve_incomplete,
    add_completion_class,
    split_arg_string,
)


class _WholeWords(ShellComplete):
    whole = True

    def get_completions(self, args: list[str], incomplete: str) -> list[CompletionItem]:
        option, sign, _ = incomplete.partition("=")
        context = _resolve_context(self.cli, self.ctx_args, self.prog_name, args)
        target, value = _resolve_incomplete(context, args, incomplete)
        items = target.shell_complete(context, value)
        if not items and _is_free_text(target):
            items = [CompletionItem(value, type="file")]
        if self.whole and sign and option.startswith("--"):
            for item in items:
                item.value = f"{option}={item.value}"
        return items


def _is_free_text(target: click.Command | click.Parameter) -> bool:
    """Return whether a parameter takes any text. A shell completes file names there, as it does by default."""
    return isinstance(target, click.Parameter) and target.type in (click.STRING, click.UNPROCESSED)


class _Bash(_WholeWords, BashComplete):
    def get_completion_args(self) -> tuple[list[str], str]:
        words = split_arg_string(os.environ["COMP_WORDS"])
        cursor = int(os.environ["COMP_CWORD"])
        typed = rejoin_words(words[1 : cursor + 1])
        if cursor >= len(words):
            return typed, ""
        self.whole = typed[-1] == words[cursor]  # true if COMP_WORDBREAKS has no "="
        return typed[:-1], typed[-1]


class _Zsh(_WholeWords, ZshComplete):
    pass


class _Fish(_WholeWords, FishComplete):
    pass


def rejoin_words(words: Iterable[str]) -> list[str]:
    """Rejoin words that bash split at "=". A word that starts with `--` always starts a new word."""
    joined: list[str] = []
    for word in words:
        if joined and (word == "=" or (joined[-1].endswith("=") and not word.startswith("--"))):
            joined[-1] += word
        else:
            joined.append(word)
    return joined


def register() -> None:
    """Register the completion classes for bash, zsh and fish with click."""
    for kind in (_Bash, _Zsh, _Fish):
        add_completion_class(kind)
