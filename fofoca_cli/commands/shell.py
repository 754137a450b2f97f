"""`fofoca version` and `fofoca completion`."""

import click
lazy from click.shell_completion import get_completion_class

lazy from fofoca_cli.program import program
lazy from node.base import version as versions


@click.command()
def version() -> None:
    """Print the version."""
    print(f"fofoca {versions.version()}")


@click.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
def completion(shell: str) -> None:
    """Print a shell completion script. For bash, add `eval "$(fofoca completion bash)"` to ~/.bashrc."""
    completion_class = get_completion_class(shell)
    if completion_class is None:
        raise click.UsageError(f"Completion is not available for {shell}.")
    print(completion_class(program, {}, "fofoca", "_FOFOCA_COMPLETE").source())
    if shell == "bash":  # otherwise bash splits `busybox:la` at the colon
        print("COMP_WORDBREAKS=${COMP_WORDBREAKS//:}")
