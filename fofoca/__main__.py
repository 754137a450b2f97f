"""`python -m fofoca login|logout|whoami`, for the client-only distribution, which has no `fofoca` command."""

import argparse
import os
import sys
from collections.abc import Sequence

from fofoca.client import Client
from fofoca.errors import ClientError
from fofoca.login import log_in, log_out

FAILURE = 2
INTERRUPTED = 130


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser("python -m fofoca", description="Manage the logins of the Python client.")
    commands = parser.add_subparsers(dest="command", required=True)
    login = commands.add_parser("login", help="Store a cluster's address and a token, and make it the default.")
    login.add_argument("url", help="The address of any node, or the name of a stored login.")
    login.add_argument("--name", help="Name of the stored login. The default is the cluster's name.")
    login.add_argument("--ca-file", metavar="FILE", help="CA certificates for HTTPS, in PEM format.")
    commands.add_parser("logout", help="Remove a stored login.").add_argument("name", nargs="?")
    commands.add_parser("whoami", help="Show your user and role in the selected cluster.")
    options = parser.parse_args(arguments)
    try:
        if options.command == "login":
            print(log_in(options.url, options.name, options.ca_file, os.environ.get("FOFOCA_CA_FILE")))
        elif options.command == "logout":
            print(log_out(options.name))
        else:
            identity = Client().whoami()
            print(f"{identity.user} ({identity.role}) in the cluster {identity.cluster}, through node {identity.node}")
    except ClientError as error:
        print(f"fofoca: {error}".replace("`fofoca log", "`python -m fofoca log"), file=sys.stderr)
        return FAILURE
    except KeyboardInterrupt:
        return INTERRUPTED
    return 0


if __name__ == "__main__":
    sys.exit(main())
