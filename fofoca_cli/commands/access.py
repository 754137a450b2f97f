"""`fofoca key` and `fofoca token`: manage cluster keys and user tokens."""

import os
import sys
import time
from pathlib import Path
lazy import base64

import click
lazy import msgspec

from fofoca.documents import KeysDocument, RevokedTokenDocument, TokenDocument
from fofoca.errors import ClientError
from fofoca.local_system import require_linux
from fofoca.transport.agents import Agents, ApiResponse
from fofoca_cli import output
from fofoca_cli.commands.users import describe_workloads
from fofoca_cli.local_config import find_local_config, load_local_config
from fofoca_cli.names import KEY, TOKEN
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import TASK_FAILED, CommandError
from node.base.errors import ApiProblem, NodeError
from node.base.notation.quantities import parse_duration
lazy from cluster import KeyRing
lazy from fofoca_cli.lab import layout
lazy from node.security.keys import create_key, read_keys
lazy from node.security.tokens import PREFIX, Tokens, id_of

DEFAULT_KEY_FILE = Path("/etc/fofoca/cluster.key")


def _print_keys(response: KeysDocument) -> None:
    nodes = response["nodes"]
    head = ["NODE", "PRIMARY", "OTHER KEYS", "NOTE"]
    output.print_table(head, [[node["name"], node["seals"], " ".join(node["ids"][1:]), node["why"]] for node in nodes])


ROLES = ("user", "operator", "admin", "gateway", "door")


@click.group()
def keys() -> None:
    """Manage the keys that encrypt traffic between nodes and sign user tokens.

    The primary key encrypts and signs. Every installed key can decrypt and verify.

    To rotate the key of a running cluster, run `fofoca key add --new`, pass the printed ID to `fofoca key use`,
    create new tokens, and pass the old ID to `fofoca key rm`. You can send each command to any node, and it is
    applied on all live nodes. The commands are safe to repeat.
    """


@keys.command("create", short_help="Create a key file.")
@click.argument("path", metavar="FILE", type=click.Path(dir_okay=False, path_type=Path))
def keys_create(path: Path) -> None:
    """Create a key file that only its owner can read. Copy it to every node and keep it secret."""
    require_linux("`fofoca key create`", or_macos=True)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        create_key(path)
    except FileExistsError:
        raise CommandError(f"{path} already exists. A key file is never overwritten, so choose another path.") from None
    except OSError as error:
        raise CommandError(f"Cannot create {path}: {error.strerror}.") from None


@keys.command("add", short_help="Add a key on every node.")
@click.argument("path", metavar="[FILE]", required=False, type=click.Path(dir_okay=False, path_type=Path))
@click.option("--new", is_flag=True, help="Generate the key on the node, so that the client does not send it.")
@connect.connection_options
def keys_add(path: Path | None, new: bool) -> None:
    """Install an additional key on every live node and print its ID.

    The key is the first key in FILE, or a generated key with --new. Nodes then accept messages that are encrypted with
    it.
    """
    if new == (path is not None):
        raise CommandError("Specify either FILE or --new.")
    key = "new" if path is None else _first_key(path)
    response = _change_keys({"add": key})
    print(response["id"])
    _check_applied_everywhere(response)


def _first_key(path: Path) -> str:
    require_linux("Reading a key file", or_macos=True)
    return base64.b64encode(read_keys(path).primary).decode()


@keys.command("use", short_help="Make a key the primary key.")
@click.argument("key_id", type=KEY, metavar="ID")
@connect.connection_options
def keys_use(key_id: str) -> None:
    """Make every live node encrypt and sign with the key ID. The command fails if a live node does not have the key."""
    _check_applied_everywhere(_change_keys({"use": key_id}))


@keys.command("remove", short_help="Remove a key from every node.")
@click.argument("key_id", type=KEY, metavar="ID")
@click.option("--force", is_flag=True, help="Remove the key even if secrets may still need it.")
@connect.connection_options
def keys_remove(key_id: str, force: bool) -> None:
    """Remove a key from every live node. Tokens signed with the key become invalid.

    All secrets are first encrypted with the primary key. If some could not be, a script needs --force.
    A node that is down now and has no newer key cannot communicate with the cluster when it returns.
    """
    _check_applied_everywhere(_change_keys({"remove": key_id}, force=force))


@keys.command("list", short_help="List the key IDs on each node.")
@output.json_option(_print_keys)
@connect.connection_options
def keys_list() -> KeysDocument:
    """List the IDs of the keys on each node, and show which key is primary. The keys themselves are never shown."""
    return connect.agents().get_keys().json()


def _change_keys(change: dict[str, str], *, force: bool = False) -> KeysDocument:
    return connect.agents().post_keys(change, force="yes" if force else None).json()


def _check_applied_everywhere(response: KeysDocument) -> None:
    """Report the nodes that the key change did not reach, and raise CommandError if any must be retried.

    Nodes that are down are reported too, because they matter before a key is removed.
    """
    for node in response["nodes"]:
        if node["why"] and node["name"] not in response["lacking"]:
            print(f"fofoca: {node['name']} was {node['why']}", file=sys.stderr)
    if response["lacking"]:
        names = ", ".join(response["lacking"])
        raise CommandError(f"The change was not applied on {names}. Run the command again.", TASK_FAILED)


@click.group()
def token() -> None:
    """Manage the tokens that authenticate users. Tokens are signed with the cluster key."""


@token.command("list", short_help="List the valid tokens.")
@output.json_option(
    output.Table[TokenDocument](
        ID=lambda token: token["id"],
        USER=lambda token: token["name"],
        ROLE=lambda token: token["role"],
        ISSUED=lambda token: _day(token["issued_unix_s"]),
        EXPIRES=lambda token: _day(token["expires_unix_s"]),
    )
)
@connect.connection_options
def token_list() -> list[TokenDocument]:
    """List the IDs of valid tokens. Administrators see the tokens of all users."""
    return output.note_absent(connect.agents().list_tokens())


def _day(unix_s: float) -> str:
    return time.strftime("%Y-%m-%d", time.gmtime(unix_s))


@token.command("revoke", short_help="Revoke tokens before they expire.")
@click.argument("ids", type=TOKEN, metavar="ID...", nargs=-1, required=True)
@connect.connection_options
def token_revoke(ids: tuple[str, ...]) -> None:
    """Revoke tokens on all nodes. Specify each token by its ID, as shown by `fofoca token ls`, or by its value.

    Unreachable nodes receive the revocation when they return. The user's schedules, services, sites and jobs keep
    running, and the command lists them. To stop them, run `fofoca user suspend`.
    """
    for token_id in ids:
        response = _revoke(token_id, connect.agents())
        if missing := response.missing:
            print(f"fofoca: No response from {missing}. The revocation will be delivered later.", file=sys.stderr)
        revoked = response.json()
        lines = describe_workloads(revoked["workloads"]) if "workloads" in revoked else []
        if lines:
            name = revoked["name"]
            advice = f"To stop them without deleting anything, an operator can run `fofoca user suspend {name}`."
            heading = f"fofoca: the token is revoked, but these workloads of {name} keep running:"
            print(heading, *lines, advice, sep="\n", file=sys.stderr)
        if not revoked.get("name"):
            print(
                "fofoca: The token is revoked. No node has seen this token, so check the ID.",
                file=sys.stderr,
            )


def _revoke(text: str, agents: Agents) -> ApiResponse[RevokedTokenDocument]:
    """Revoke a token, given its ID or the token itself. Only the ID appears in the request path."""
    if not text.startswith(PREFIX):
        return agents.remove_token(text)
    token_id = id_of(text)
    try:
        return agents.with_token(text).remove_token(token_id)
    except ApiProblem as problem:
        if problem.status not in (401, 403):
            raise
        return agents.remove_token(token_id)  # the token is invalid here or is a gateway token


@token.command("create", short_help="Create a token and print it.")
@click.argument("name", required=False)
@click.option("--user", metavar="NAME", help="Alternative to the NAME argument.")
@click.option("--role", type=click.Choice(ROLES), default="user", show_default=True, metavar="ROLE",
              help="user, operator, admin, or gateway for a reverse proxy.")  # fmt: skip
@click.option("--lifetime", metavar="TIME", default="365d", show_default=True, help="How long the token is valid.")
@click.option(
    "--key", "path", metavar="FILE", type=click.Path(dir_okay=False, path_type=Path),
    help="Cluster key file. [default: the lab's key, or that of this host's agent]",
)  # fmt: skip
def token_create(name: str | None, user: str | None, role: str, lifetime: str, path: Path | None) -> None:
    """Create a token for the user NAME and print it. Set FOFOCA_TOKEN to the token to use it.

    The token's ID, which you can use to revoke it, is printed on stderr. The command also registers the ID with the
    cluster, so that `fofoca token ls` shows it.
    """
    require_linux("`fofoca token create`", or_macos=True)
    if (name is None) == (user is None):
        raise click.UsageError("Specify the user exactly once, either as NAME or with --user NAME.")
    key = read_keys(path or _key_file()).primary
    new_token = Tokens(key).create(name or user or "", role, time.time(), parse_duration(lifetime, "lifetime"))
    print(new_token, flush=True)
    _register(new_token, key)
    print(f"fofoca: To revoke this token, run `fofoca token revoke {id_of(new_token)}`.", file=sys.stderr)


def _register(new_token: str, key: bytes) -> None:
    """Register a token's claims. The token itself is not sent, because another cluster may be selected."""
    ((key_id, _),) = KeyRing(key).list()
    try:
        claims = msgspec.to_builtins(Tokens(key).read(new_token, time.time()))
        connect.agents().register_token(claims | {"key_id": key_id})
    except (ClientError, NodeError) as error:
        print(f"fofoca: The token will be listed only after its first use: {error}", file=sys.stderr)


def _key_file() -> Path:
    lab_key_file = layout.key_path()
    if os.access(lab_key_file, os.R_OK):
        return lab_key_file
    if config := find_local_config():
        return load_local_config(config).key_file
    if not os.access(DEFAULT_KEY_FILE, os.R_OK):
        raise CommandError(
            "Cannot find the cluster key. Run this command as root on a node, or name the key file with --key. An "
            "agent without cluster.key_file has cluster.key in its data directory."
        )
    return DEFAULT_KEY_FILE
