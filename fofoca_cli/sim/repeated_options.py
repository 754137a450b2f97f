"""Refuse the repetition of an option that takes one value, of which click would keep only the last."""

from collections import Counter

import click

from fofoca_cli.support.exit_codes import CommandError


class RepetitionChecked(click.Command):
    """A copy of a command that checks its arguments for repeated options."""

    def __init__(self, own: click.Command) -> None:
        super().__init__(own.name, callback=own.callback, params=own.params, help=own.help, short_help=own.short_help)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        _, _, given = self.make_parser(ctx).parse_args(list(args))
        for option, count in Counter(given).items():
            takes_one_value = isinstance(option, click.Option) and not (option.multiple or option.is_flag)
            if count > 1 and takes_one_value and not ctx.resilient_parsing:
                raise CommandError(f"{option.opts[-1]} can be given only once. Run the command once for each value.")
        return super().parse_args(ctx, args)


def with_repetition_check(command: click.Command) -> click.Command:
    """Return the command with the check. A group receives it in each of its commands."""
    if not isinstance(command, click.Group):
        return RepetitionChecked(command)
    command.commands = {name: with_repetition_check(member) for name, member in command.commands.items()}
    return command
