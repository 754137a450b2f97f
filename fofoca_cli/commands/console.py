"""`fofoca console`: print a link that logs the user in to the web console."""

import socket
import sys
from urllib.parse import urlsplit

import click

from fofoca_cli import output
from fofoca_cli.support import connect
lazy from fofoca_cli.commands import lab


@click.command(short_help="Log in to the web console.")
@connect.connection_options
def console() -> None:
    """Print a link that logs you in to the web console with your account on this node.

    The link works once, within five minutes. `fofoca token ls` lists the session, and `fofoca token revoke` ends it.
    Jobs and callers with a token get no link. If a lab is selected, this runs `fofoca lab console`.
    """
    if connect.lab_runtime():
        click.get_current_context().invoke(lab.console, name=None)
        return
    link = connect.agents().post_console_link().json()
    # No browser is started, because other users could read the code in its command line.
    print(link["url"], flush=True)
    validity = output.duration(link["valid_s"])
    session = output.duration(link["session_s"])
    print(f"The link works once within {validity}, and logs you in as {link['user']} for {session}.", file=sys.stderr)
    url = urlsplit(link["url"])
    if url.scheme == "https":
        print("If your browser does not trust the node, import `fofoca cluster certificate`.", file=sys.stderr)
    tunnelled_url = url._replace(netloc=f"127.0.0.1:{url.port}").geturl()
    print(
        f"If your browser cannot reach {url.netloc}, run this on the browser's machine:\n"
        f"  ssh -N -L {url.port}:{url.netloc} {socket.gethostname()}\n"
        f"Then open {tunnelled_url}",
        file=sys.stderr,
    )
