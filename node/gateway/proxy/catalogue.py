"""The application catalogue: a TOML file that maps `tomcat8;jdk=8` to images, a command, a port and defaults.

    [app.tomcat8]
    about = "Apache Tomcat 8.5"
    options = { jdk = ["8", "11"] }             # options allowed after `;`; the first value is the default
    image = "tomcat8;jdk-{jdk};debian"          # an image stack: application, runtime, base
    command = ["/opt/tomcat/bin/catalina.sh", "run"]
    port = 8080
    env = { JAVA_HOME = "/opt/jdk-{jdk}" }
    memory = "256M"
    cpu = "500m"
    idle = "5m"
    ready_timeout = "30s"

`{option}` is replaced by the option's value in `image`, `command`, `env`, `port`, `cron` and `cron_every`. The value
`"*"`, as in `["8080", "*"]`, allows any whole number. This module only parses and validates the file.
"""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import msgspec

from node.base import logs
from node.base.aligned_sleep import aligned_sleep
from node.base.errors import InvalidConfig, InvalidValue, NotFound, shorten
from node.base.notation.quantities import parse_cpu, parse_duration, parse_size
from node.base.notation.toml_files import read_text
from scheduler.model.job import OnLost
from scheduler.text_encoding import BadText, describe_field_error, parse_toml

APPLICATIONS_MAX = 1000
BYTES_MAX = 16 << 20
APPLICATION_LENGTH_MAX = 256
ANY_NUMBER = "*"
CRON_S_MIN = 60.0
PORT_MAX = 65_535

_NAME = re.compile(r"[a-z0-9][a-z0-9._-]{0,62}", re.ASCII)
_VALUE = re.compile(r"[A-Za-z0-9][A-Za-z0-9._+-]{0,62}", re.ASCII)
_PATH = re.compile(r"/[!-~]{0,200}", re.ASCII)
_FIELD = re.compile(r"\{([a-z0-9_-]+)\}")

Texts = Annotated[dict[str, str], msgspec.Meta(max_length=100)]


POLL_INTERVAL_S = 2.0
log = logs.get("door")


class App(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One application as it is written in the catalogue file."""

    image: str
    port: int | str
    command: Annotated[list[str], msgspec.Meta(max_length=100)] = []
    about: str = ""
    options: dict[str, list[str]] = {}
    env: Texts = {}
    memory: str = "128M"
    cpu: str = "250m"
    cpu_limit: str = ""
    idle: str = "5m"
    frozen: str = "15m"
    ready_timeout: str = "30s"
    ready_path: str = ""
    health_path: str = ""
    health_interval: str = "10s"
    answer_timeout: str = ""
    min_instances: Annotated[int, msgspec.Meta(ge=0, le=1000)] = 0
    tmp: str = ""
    cron: Annotated[list[str], msgspec.Meta(max_length=100)] = []
    cron_every: str = "15m"
    home: str = "/home/{user}"
    single_writer: bool | None = None
    stop_timeout: str = ""
    pids: Annotated[int, msgspec.Meta(ge=8, le=1 << 22)] = 256

    @property
    def on_lost(self) -> OnLost:
        """The job option that `single_writer` stands for."""
        if self.single_writer is None:
            return OnLost.AUTO
        return OnLost.SINGLE if self.single_writer else OnLost.REQUEUE


class _File(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    app: dict[str, dict[str, Any]] = {}


class ChosenApp(NamedTuple):
    """An application together with the values chosen for its options."""

    name: str
    app: App
    options: Mapping[str, str]

    def fill(self, text: str, **more: str) -> str:
        """Replace each `{name}` with its value in `more` or the options. Unknown placeholders stay as they are."""
        values = {**self.options, **more}
        return _FIELD.sub(lambda match: values.get(match[1], match[0]), text)

    @property
    def port(self) -> int:
        return int(self.fill(str(self.app.port)))

    @property
    def cron_s(self) -> float:
        """The interval between runs of `cron` in seconds, or 0 if it never runs."""
        if not self.app.cron:
            return 0.0
        seconds = parse_duration(self.fill(self.app.cron_every), "cron_every")
        return max(seconds, CRON_S_MIN) if seconds else 0.0


DEMO = App(
    image="busybox",
    port="{port}",
    command=["/bin/sh", "-c", "mkdir -p /tmp/www && cat >/tmp/www/index.html <<EOF && "
             "exec busybox httpd -f -p {port} -h /tmp/www\n"
             "hello from $(hostname)\nhost $FOFOCA_SITE_HOST\nsite $FOFOCA_SITE\n"
             "instance ${FOFOCA_SITE##*:}\nnode $FOFOCA_NODE\n"
             "job $FOFOCA_JOB_ID, attempt $FOFOCA_ATTEMPT\nEOF\n"],
    about="A tiny busybox web server for trying out the gateway",
    options={"port": ["8080", ANY_NUMBER]},
    memory="16M",
    cpu="50m",
    # Do not change this value. A site is replaced when its definition changes, so all releases must agree on it.
    pids=16,
)  # fmt: skip


class Catalogue:
    """All applications by name. Those of the host's file override the cluster's, and both override the built-in `demo`.

    `revision` increases each time the applications are replaced.
    """

    def __init__(self, apps: Mapping[str, App] | None = None) -> None:
        self.revision = 0
        self._cluster_text = ""
        self._cluster_apps: Mapping[str, App] = {}
        self.replace_apps(apps or {})

    def replace_apps(self, apps: Mapping[str, App]) -> None:
        """Replace the applications of the host's file."""
        self._own_apps = apps
        self._apps = {"demo": DEMO, **self._cluster_apps, **apps}
        self.revision += 1

    def use_cluster_text(self, text: str) -> None:
        """Replace the cluster's applications. Raises InvalidConfig."""
        if text != self._cluster_text:
            self._cluster_apps = parse_apps(text)
            self._cluster_text = text
            self.replace_apps(self._own_apps)

    def response_timeout_s(self, application: str, default_s: float) -> float:
        """Return the response timeout in seconds for an application name, which may include options."""
        app = self.find(application)
        if app is not None and app.answer_timeout:
            return parse_duration(app.answer_timeout)
        return default_s

    def find(self, application: str) -> App | None:
        """Return the definition of an application, whose name may include options."""
        return self._apps.get(application.partition(";")[0].strip())

    def names(self) -> list[str]:
        return sorted(self._apps)

    def get(self, name: str) -> App:
        """Return an application's definition. Raises NotFound if the catalogue has no such application."""
        app = self._apps.get(name)
        if app is None:
            raise NotFound(
                f"Application {shorten(name)} is not in this node's catalogue, which has: {', '.join(self.names())}. "
                "An administrator can add it with `fofoca app load FILE`. To try the gateway, request demo;port=8080."
            )
        return app

    def choose(self, text: str, field: str = "application") -> ChosenApp:
        """Parse `NAME;OPTION=VALUE;...`.

        Raises NotFound for an unknown application and InvalidValue for a bad option.
        """
        if len(text) > APPLICATION_LENGTH_MAX:
            raise InvalidValue(field, text, f"Use at most {APPLICATION_LENGTH_MAX} characters.")
        name, *pairs = (part.strip() for part in text.split(";"))
        app = self.get(name)
        options = {option: values[0] for option, values in app.options.items()}
        for pair in filter(None, pairs):
            option, equals, value = pair.partition("=")
            if not equals or option not in app.options:
                option_names = ", ".join(app.options) or "none"
                raise InvalidValue(field, pair, f"Use OPTION=VALUE. The options of {name} are: {option_names}.")
            if not _is_allowed(value, app.options[option]):
                raise InvalidValue(
                    field, pair, f"The option {option} must be {_describe_choices(app.options[option])}."
                )
            options[option] = value
        chosen = ChosenApp(name, app, options)
        if not 1 <= chosen.port <= PORT_MAX:
            raise InvalidValue(field, text, f"Use a port from 1 to {PORT_MAX}.")
        return chosen


def _describe_choices(values: list[str]) -> str:
    return " or ".join("any whole number" if value == ANY_NUMBER else value for value in values)


def _is_allowed(value: str, values: list[str]) -> bool:
    if value in values and value != ANY_NUMBER:
        return True
    is_number = value.isascii() and value.isdigit() and len(value) <= 10
    return is_number and ANY_NUMBER in values


def read_catalogue(path: str | Path | None) -> Catalogue:
    """Read and validate a catalogue. With None, return only the built-in applications. Raises InvalidConfig."""
    return Catalogue(None if path is None else read_apps(path))


def read_apps(path: str | Path) -> dict[str, App]:
    """Read and validate the applications of a catalogue file. Raises InvalidConfig for the first error."""
    try:
        return parse_apps(read_text(path, BYTES_MAX), path)
    except OSError as error:
        raise InvalidConfig("gateway.catalogue", str(path), f"The file cannot be read: {error.strerror}.") from None
    except BadText as error:
        raise InvalidConfig("gateway.catalogue", str(path), str(error)) from None


def parse_apps(text: str, path: str | Path = "catalogue/default") -> dict[str, App]:
    """Validate the text of a catalogue, which errors call `path`. Raises InvalidConfig for the first error."""
    try:
        tables = msgspec.convert(parse_toml(text), _File).app
    except BadText as error:
        raise InvalidConfig("gateway.catalogue", str(path), str(error)) from None
    except msgspec.ValidationError as error:
        raise InvalidConfig("gateway.catalogue", str(path), ": ".join(describe_field_error(error))) from None
    if len(tables) > APPLICATIONS_MAX:
        raise InvalidConfig(
            "gateway.catalogue",
            str(path),
            f"The file has {len(tables)} applications, and the limit is {APPLICATIONS_MAX}.",
        )
    apps = {name: _app(name, table) for name, table in tables.items()}
    for name, app in apps.items():
        for field, value, expected in problems(name, app):
            raise InvalidConfig(f"gateway.catalogue: app.{name}.{field}", value, expected)
    return apps


def _app(name: str, table: Mapping[str, Any]) -> App:
    """Convert one table of the file to an `App`. Raises InvalidConfig, naming the field that has the wrong type."""
    try:
        return msgspec.convert(table, App)
    except msgspec.ValidationError as error:
        field, expected = describe_field_error(error)
        top_level_key = re.split(r"[.\[]", field)[0]  # such as `env` in `env.HOME`, or `command` in `command[0]`
        value = table.get(top_level_key)
        if value is None:
            raise InvalidConfig("gateway.catalogue", f"app.{name}", f"Add the required key `{field}`.") from None
        raise InvalidConfig(f"gateway.catalogue: app.{name}.{field}", value, expected) from None


def problems(name: str, app: App) -> list[tuple[str, Any, str]]:
    """Return the errors in an application's definition, as (field, value, advice) tuples."""
    errors: list[tuple[str, Any, str]] = []
    if _NAME.fullmatch(name) is None:
        errors.append(("name", name, "Use lowercase letters, digits, '.', '_' and '-'."))
    for option, values in app.options.items():
        if _NAME.fullmatch(option) is None or not values or values[0] == ANY_NUMBER:
            errors.append(
                (
                    f"options.{option}",
                    values,
                    "Give the option a lowercase name and a list of values, with the default first.",
                )
            )
        errors += [
            (f"options.{option}", value, "Use letters, digits, '.', '_', '+' and '-'.")
            for value in values
            if value != ANY_NUMBER and _VALUE.fullmatch(value) is None
        ]
    for field, text in (
        ("image", app.image),
        *(("command", word) for word in app.command),
        *(("cron", word) for word in app.cron),
        ("cron_every", app.cron_every),
        *((f"env.{key}", value) for key, value in app.env.items()),
    ):
        errors += [
            (field, text, f"The placeholder {{{placeholder}}} is not an option of this application.")
            for placeholder in _FIELD.findall(text)
            if placeholder not in app.options
        ]
    for field, parse in (
        ("memory", parse_size),
        ("cpu", parse_cpu),
        ("idle", parse_duration),
        ("frozen", parse_duration),
        ("ready_timeout", parse_duration),
        ("health_interval", parse_duration),
        ("answer_timeout", parse_duration),
        ("stop_timeout", parse_duration),
        ("tmp", parse_size),
    ):
        try:
            text = getattr(app, field)
            if text or field not in ("answer_timeout", "stop_timeout", "tmp"):
                parse(text, field)
        except InvalidValue as error:
            errors.append((field, error.value, error.expected))
    errors += [
        (field, path, "Use a path without spaces, such as /health.")
        for field, path in (("ready_path", app.ready_path), ("health_path", app.health_path))
        if path and _PATH.fullmatch(path) is None
    ]
    errors += _check_cron_interval(_fill_defaults(app, app.cron_every))
    errors += _check_single_writer(app)
    port = _fill_defaults(app, str(app.port))
    if not port.isdecimal() or not 1 <= int(port) <= PORT_MAX:
        errors.append(("port", app.port, "Use a port from 1 to 65535, or a placeholder such as {option}."))
    return errors


def _fill_defaults(app: App, text: str) -> str:
    """Replace each option placeholder in `text` with the option's default value."""
    return _FIELD.sub(lambda match: (app.options.get(match[1]) or ["?"])[0], text)


def _check_single_writer(app: App) -> list[tuple[str, Any, str]]:
    errors: list[tuple[str, Any, str]] = []
    if app.single_writer and app.cron:
        errors.append(("cron", app.cron, "It runs in a second container. Remove it, or remove single_writer = true."))
    if app.single_writer and app.min_instances > 1:
        errors.append(("min_instances", app.min_instances, "Use 0 or 1, or remove single_writer = true."))
    return errors


def _check_cron_interval(every: str) -> list[tuple[str, Any, str]]:
    try:
        seconds = parse_duration(every, "cron_every")
    except InvalidValue as error:
        return [("cron_every", error.value, error.expected)]
    if 0 < seconds < CRON_S_MIN:
        return [("cron_every", every, f"Use {CRON_S_MIN:g}s or more, or 0 to disable it.")]
    return []


async def reload_on_change(catalogue: Catalogue, path: str | None) -> None:
    """Reload the catalogue whenever its file changes, until cancelled.

    An invalid file leaves the catalogue unchanged.
    """
    if path is None:
        return
    last_signature = _file_signature(path)
    while True:
        await aligned_sleep(POLL_INTERVAL_S)
        signature = _file_signature(path)
        if signature == last_signature:
            continue
        last_signature = signature
        try:
            catalogue.replace_apps(read_apps(path))
        except InvalidConfig as error:
            log.error("cannot reload the application catalogue; keeping the previous one", why=str(error))
        else:
            log.info("reloaded the application catalogue", applications=len(catalogue.names()))


def _file_signature(path: str) -> tuple[int, int, int] | None:
    """Return the file's inode, modification time and size, which change when it is rewritten or replaced."""
    try:
        stat = Path(path).stat()
    except OSError:
        return None
    return stat.st_ino, stat.st_mtime_ns, stat.st_size
