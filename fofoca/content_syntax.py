"""Parse the text syntax of secrets and configs, and read their content from files and variables."""

import base64
import os
import sys
from pathlib import Path
from typing import Any, BinaryIO

from fofoca.errors import ClientError

SECRET_BYTES_MAX = 500 * 1024
"""The nodes' limit. It also stops the client from reading an endless file."""
STORED = "stored:"


class InvalidContent(ClientError):
    """A secret or config is malformed or unreadable. The message never contains the content."""

    def __init__(self, message: str, field: str = "") -> None:
        super().__init__(message)
        self.field = field


def parse_secret(text: str) -> dict[str, Any]:
    """Parse a secret and read its content.

    The content cannot be given inline, because all users on the host can read command lines.
    """
    name, _, source = text.partition("=")
    if name and source.startswith(STORED) and source != STORED:
        return {"name": name, "stored": source.removeprefix(STORED)}
    if not name or not _is_external_source(source):
        raise InvalidContent(
            f"secret: {name}=... is not valid. Use NAME=@FILE, NAME='$VARIABLE' or NAME=-. For a stored secret, use "
            "NAME=stored:SECRET.",
            "secret",
        )
    return {"name": name, "content": base64.b64encode(_content(f"--secret {name}", source)).decode()}


def parse_config(text: str) -> dict[str, Any]:
    """Parse a config and read its content. A file that is executable locally is also executable in the task."""
    target, _, source = text.partition("=")
    kind, colon, content = source.partition(":")
    if target.startswith("/") and source.startswith(STORED) and content:
        return {"target": target, "stored": content}
    is_inline = bool(colon) and kind == "text"
    if not target.startswith("/") or not (is_inline or _is_external_source(source)):
        raise InvalidContent(
            f"config: {target}=... is not valid. Use TARGET=@FILE, such as /etc/app.toml=@app.toml.", "config"
        )
    data = content.encode() if kind == "text" else _content(f"--config {target}", source)
    config: dict[str, Any] = {"target": target, "content": base64.b64encode(data).decode()}
    if source.startswith("@") and os.access(source[1:], os.X_OK):
        config["executable"] = True
    return config


def _is_external_source(source: str) -> bool:
    """Return whether a source is standard input (`-`), `@FILE` or `$VARIABLE`."""
    return source == "-" or source.startswith(("@", "$"))


def with_base(value: Any, base: Path) -> Any:
    """Return the value of a secret or config option, with each relative `@FILE` starting at `base`."""
    if isinstance(value, list):
        return [with_base(child, base) for child in value]
    if not isinstance(value, str):
        return value
    name, _, source = value.partition("=")
    return f"{name}=@{base / source[1:]}" if source.startswith("@") else value


def _content(name: str, source: str) -> bytes:
    def read_limited(file: BinaryIO, label: str) -> bytes:
        data = file.read(SECRET_BYTES_MAX + 1)
        if len(data) <= SECRET_BYTES_MAX:
            return data
        size_bytes = os.fstat(file.fileno()).st_size  # not meaningful for pipes and devices
        size_text = f"has {size_bytes:,} bytes" if size_bytes >= len(data) else "is too large"
        raise InvalidContent(
            f"{name}: {label} {size_text}, and the limit is {SECRET_BYTES_MAX:,} bytes. Use a volume instead."
        )

    if source == "-":
        return read_limited(sys.stdin.buffer, "The standard input")
    if source.startswith("$"):
        if source[1:] not in os.environ:
            raise InvalidContent(f"{name}: The environment variable {source[1:]} is not set.")
        return os.fsencode(os.environ[source[1:]])
    try:
        with Path(source[1:]).open("rb") as file:
            return read_limited(file, source[1:])
    except OSError as error:
        raise InvalidContent(f"{name}: Cannot read {source[1:]}: {error.strerror}.") from None
