"""The `load` and `dump` commands of sacctmgr."""

import sys
from collections.abc import Sequence
from pathlib import Path

from fofoca_cli.slurm import settings_writer
from fofoca_cli.slurm.agent_client import AgentClient
from fofoca_cli.slurm.associations import AccountTree
from fofoca_cli.slurm.cluster_name import cluster_name
from fofoca_cli.slurm.options.clusters import check_cluster_names
from fofoca_cli.slurm.options.option_parser import OptionError
from node.base.errors import InvalidValue
lazy from fofoca_cli.slurm.site_import.account_dump import format_dump, omitted_from_dump, read_dump
lazy from scheduler.text_encoding import BadText, decode_text

FILE_BYTES_MAX = 16 << 20


def _arguments(words: Sequence[str]) -> tuple[str, list[str]]:
    """Return the value of `File=`, and the words without a name."""
    pairs = [word.partition("=") for word in words]
    if unknown := [name for name, equals, _ in pairs if equals and name.lower() not in ("file", "cluster")]:
        raise OptionError(f"error: Unknown option: {unknown[0]}")
    for name, equals, value in pairs:
        if equals and name.lower() == "cluster":
            check_cluster_names(value, "Cluster=", cluster_name)
    path = next((value for name, equals, value in pairs if equals and name.lower() == "file"), "")
    return path, [name for name, equals, _ in pairs if not equals]


def load(words: Sequence[str], *, quiet: bool) -> int:
    """Add and change the accounts, users and QOS of a file. Nothing is removed."""
    path, positionals = _arguments(words)
    if "clean" in map(str.lower, positionals):
        raise OptionError("error: `clean` is not supported. Delete the obsolete accounts and users instead.")
    paths = [path, *positionals] if path else positionals
    if len(paths) != 1:
        raise OptionError("error: Specify one file, as in `sacctmgr load file=cluster.cfg`.")
    agent = AgentClient()
    tree = AccountTree(agent.list_settings())
    try:
        with open(paths[0], "rb") as file:
            content = file.read(FILE_BYTES_MAX + 1)
            if len(content) > FILE_BYTES_MAX:
                raise OptionError(f"error: {paths[0]} is larger than {FILE_BYTES_MAX >> 20} MiB.")
        settings, skipped = read_dump(decode_text(content), tree)
        changes = list(settings_writer.changes(settings, tree.settings))
    except OSError as error:
        raise OptionError(f"error: Cannot read {paths[0]}: {error.strerror}.") from None
    except (InvalidValue, BadText) as error:
        raise OptionError(f"error: {paths[0]}: {error}") from None
    for setting in skipped:
        print(f"sacctmgr: not imported: {setting}", file=sys.stderr)
    settings_writer.replace_all(agent, changes)
    if quiet:
        return 0
    for (kind, name), _ in changes:
        verb = "Modify" if tree.has(kind, name) else "Add"
        print(f" {verb} {kind} {name}")
    if not changes:
        print(" Nothing new added.")
    return 0


def dump(words: Sequence[str]) -> int:
    """Write the accounts, users and QOS to a file, by default CLUSTER.cfg."""
    path, positionals = _arguments(words)
    name = positionals[0] if positionals else cluster_name()
    check_cluster_names(name, "`sacctmgr dump`", cluster_name)
    path = path or f"{name}.cfg"
    tree = AccountTree(AgentClient().list_settings())
    lines = format_dump(name, tree)
    for setting in omitted_from_dump(tree):
        print(f"sacctmgr: not in the dump: {setting}", file=sys.stderr)
    try:
        Path(path).write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")
    except OSError as error:
        raise OptionError(f"error: Cannot write {path}: {error.strerror}.") from None
    return 0
