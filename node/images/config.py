"""The run configuration of an image: command, environment, user and working directory.

The configuration is a record in the canonical tar, so it is covered by the digest and reaches every node with the
content. It has the fields of the OCI image configuration's "config" object that define the process. Ports, volumes and
labels are set by the job instead.

In that record and in `image.json`, the health check is stored as a variable, because a digest must identify the same
image in every release. Only `to_stored` and `from_stored` use that form.
"""

import re

import msgspec
from msgspec.structs import replace

from node.base.plain_text import is_text
from node.images.errors import ArchiveError
from scheduler.model.errors import InvalidSpec
from scheduler.model.spec import health
from scheduler.model.spec.health import Health
from scheduler.model.spec.part import VARIABLE, VARIABLE_EXPECTED
from scheduler.model.spec.security import USER_PATTERN

CONFIG_BYTES_MAX = 64 * 1024
ARGUMENTS_MAX = 1_000
HEALTHCHECK = "FOFOCA_HEALTHCHECK"

_WORKDIR = re.compile(r"/[^\0\n]{0,1023}")


class ImageConfig(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The defaults for jobs that use this image. Every field may be empty."""

    entrypoint: tuple[str, ...] = ()
    cmd: tuple[str, ...] = ()
    env: tuple[tuple[str, str], ...] = ()
    user: str = ""
    """A user name or ID, optionally followed by a colon and a group."""
    workdir: str = ""
    health: Health | None = None

    @property
    def command(self) -> tuple[str, ...]:
        return self.entrypoint + self.cmd

    def with_health(self, check: Health | None) -> ImageConfig:
        """Return the configuration with this health check, and without a variable that would be read back as one."""
        env = tuple((name, value) for name, value in self.env if name != HEALTHCHECK)
        return replace(self, env=env, health=check)

    def __bool__(self) -> bool:
        return self != EMPTY


EMPTY = ImageConfig()
_decode = msgspec.json.Decoder(ImageConfig).decode


def to_stored(config: ImageConfig) -> ImageConfig:
    """Return a configuration in the form that files and digests have."""
    if config.health is None:
        return config
    encoded_check = msgspec.json.encode(config.health).decode()
    return replace(config, env=(*config.env, (HEALTHCHECK, encoded_check)), health=None)


def from_stored(config: ImageConfig) -> ImageConfig:
    """Reverse `to_stored`. Raises msgspec.DecodeError if the health check is damaged."""
    encoded = dict(config.env).get(HEALTHCHECK)
    if encoded is None:
        return config
    return config.with_health(msgspec.json.decode(encoded, type=Health))


def encode(config: ImageConfig) -> bytes:
    """Return the canonical encoding that the digest covers. An empty configuration is encoded as b""."""
    return msgspec.json.encode(to_stored(config)) if config else b""


def decode(text: bytes) -> ImageConfig:
    """Decode and validate the output of `encode`. Raises ArchiveError if it is invalid."""
    if not text:
        return EMPTY
    try:
        return validate_config(from_stored(_decode(text)))
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ArchiveError(f"The image configuration in the tar archive is damaged: {error}.") from None


def validate_config(config: ImageConfig) -> ImageConfig:
    """Return the configuration unchanged. Raises ArchiveError if a container could not run with it."""
    for word in config.command:
        _require(is_text(word), "command", word, "Arguments must be valid text without NUL bytes.")
    _require(
        len(config.command) <= ARGUMENTS_MAX,
        "command",
        f"{len(config.command)} arguments",
        f"The limit is {ARGUMENTS_MAX} arguments.",
    )
    for name, value in config.env:
        _require(VARIABLE.fullmatch(name) and is_text(name), "env", name, VARIABLE_EXPECTED)
        _require(is_text(value), "env", name, "The value must be valid text without NUL bytes.")
    _require(not config.user or USER_PATTERN.fullmatch(config.user), "user", config.user, "Use USER or USER:GROUP.")
    is_valid_workdir = (
        _WORKDIR.fullmatch(config.workdir) and ".." not in config.workdir.split("/") and is_text(config.workdir)
    )
    _require(not config.workdir or is_valid_workdir, "workdir", config.workdir, "Use an absolute path without '..'.")
    _check_health(config)
    size = len(encode(config))
    _require(size <= CONFIG_BYTES_MAX, "size", f"{size} bytes", f"The limit is {CONFIG_BYTES_MAX} bytes in total.")
    return config


def _check_health(config: ImageConfig) -> None:
    try:
        health_check = config.health
        if health_check is not None:
            health.check(health_check)
            _require(health_check.command, "HEALTHCHECK", "no command", "The health check needs a command.")
    except InvalidSpec as error:
        raise ArchiveError(f"The image's HEALTHCHECK is invalid: {error}") from None


def _require(condition: object, field: str, value: str, expected: str) -> None:
    if not condition:
        raise ArchiveError(f"Image configuration: {field}: {value[:80]!r} is not valid. {expected}")
