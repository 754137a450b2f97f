"""Explain the errors that a lab's network causes. On a real host, every hint is empty."""

import os
import re

ADMINISTRATOR = "lab"
"""The user name of a lab's owner."""
AGENT_VARIABLE = "FOFOCA_LAB_AGENT"
"""Set for the agents of every lab."""
NETWORK_VARIABLE = "FOFOCA_LAB_NETWORK"
"""Set to `SEALED` or `ONLINE` for the agents of a lab whose nodes have network namespaces."""
SHARED_FILES_VARIABLE = "FOFOCA_LAB_SHARED_FILES"
"""Set for the agents of a lab with containers that shares files. It is also the default of `lab up --shared-files`."""
IMAGE_VARIABLE = "FOFOCA_LAB_IMAGE"
"""The user sets this to give a lab a default image."""
SEALED = "sealed"
ONLINE = "online"

_SEALED_HINT = " This lab has no outside access. To enable it, run `fofoca lab down` and `fofoca lab up --online`."
_LOOPBACK_HINT = " A lab cannot reach this machine's loopback. Use another address of the machine."
_LOOPBACK = re.compile(r"localhost|127\.[0-9.]+|::1")
_LAB_NODE = re.compile(r"10\.78\.0\.[0-9]+")
_NETWORK_ERRORS = re.compile(
    r"network (is )?unreachable|ENETUNREACH|EAI_AGAIN|failure (in name resolution|resolving)"
    r"|(could not|couldn't|unable to) resolve host|name or service not known|dns error|server misbehaving"
    r"|can't find \S+ (SERVFAIL|REFUSED)|UnknownHostException|failed to fetch|from versions: none"
    r"|bad address '[\w.-]+\.(?!fofoca)\w+[:']",  # Other names are those of services and tasks.
    re.IGNORECASE,
)
"""The messages of common C libraries, language runtimes and package managers when there is no route or DNS server."""


def shares_files() -> bool:
    """Return whether this agent is in a lab that shares files. Other agents can inherit the user's variable."""
    return AGENT_VARIABLE in os.environ and SHARED_FILES_VARIABLE in os.environ


def has_gpus(node: str) -> bool:
    """Return whether this agent is the one node of a lab that offers the machine's GPUs."""
    return AGENT_VARIABLE in os.environ and node == "n1"


def default_image() -> str:
    """Return the default image of this agent's lab, or ""."""
    return os.environ.get(IMAGE_VARIABLE, "") if AGENT_VARIABLE in os.environ else ""


def sealed_hint() -> str:
    """Return the sentences to append to an error that outside access could prevent."""
    return _SEALED_HINT if os.environ.get(NETWORK_VARIABLE) == SEALED else ""


def connection_hint(host: str) -> str:
    """Return the sentences to append to the error of a failed connection to `host`."""
    if os.environ.get(NETWORK_VARIABLE) and _LOOPBACK.fullmatch(host):
        return sealed_hint() + _LOOPBACK_HINT
    return "" if _LAB_NODE.fullmatch(host) else sealed_hint()


def output_hint(output: str) -> str:
    """Return the sentences to append to the error of a program, if its output reports a missing network."""
    hint = sealed_hint()
    return hint if hint and _NETWORK_ERRORS.search(output) else ""
