"""Create administrator tokens for a lab, signed with the lab's key."""

import time

from fofoca_cli.lab import layout
from node.base.lab_hints import ADMINISTRATOR
lazy from node.security import keys
lazy from node.security.tokens import LIFETIME_S_DEFAULT, Role, Tokens

SHORT_TOKEN_S = 3600.0


def new_token(lifetime_s: float | None = None) -> str:
    tokens = Tokens(keys.read_keys(layout.key_path()).primary)
    return tokens.create(ADMINISTRATOR, Role.ADMIN, time.time(), lifetime_s or LIFETIME_S_DEFAULT)
