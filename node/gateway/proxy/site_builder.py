"""Build a site's container specification from a site request and the catalogue. This module performs no I/O."""

import re
from collections.abc import Iterator

import msgspec

from node.base.errors import InvalidConfig, InvalidValue
from node.base.notation.quantities import parse_cpu, parse_duration, parse_size
from node.gateway.proxy.catalogue import ANY_NUMBER, App, Catalogue, ChosenApp
from node.gateway.proxy.site_request import SiteRequest, is_host
from node.images.errors import ImageError
from node.images.reference import check_reference
from scheduler.model.errors import InvalidSpec
from scheduler.model.job import JobKind, JobSpec
from scheduler.model.resources import Resources
from scheduler.model.site import PORT_VARIABLE, SITE_VARIABLE, Site
from scheduler.model.spec.files import HOMES, Files, Scratch, Volume
from scheduler.model.spec.health import Health, HttpCheck
from scheduler.model.spec.life import Life
from scheduler.model.spec.networking import Networking
from scheduler.model.spec.placement import Placement
from scheduler.model.user_names import short_name
from scheduler.model.validate import validate

MIB = 1 << 20
TMP = "/tmp"  # noqa: S108 (a path inside the container)
ATTEMPTS_MAX = 1000


def build_site(request: SiteRequest, catalogue: Catalogue, *, host: str = "", field: str = "application") -> Site:
    """Return the site that a request describes.

    `host` is the requested host name, or empty. `field` is the name of the application field in error messages.

    Raises NotFound or InvalidValue if the catalogue does not have the application or its options.
    """
    chosen = catalogue.choose(request.application, field)
    app = chosen.app
    real_hosts = [request.realhost] if request.realhost else []
    declared = tuple(dict.fromkeys((*request.domains, *real_hosts)))
    min_instances = _min_instances(request, chosen)
    if request.idle_minutes is None:
        idle_s = parse_duration(app.idle)
    else:
        idle_s = request.idle_minutes * 60
    requested_hosts = [host] if is_host(host) else []
    frozen_s = parse_duration(app.frozen) if request.frozen_minutes is None else request.frozen_minutes * 60
    return Site(
        key=request.backend,
        owner=request.user,
        spec=_spec(request, chosen),
        port=chosen.port,
        hosts=tuple(dict.fromkeys((*declared, *requested_hosts))),
        declared=declared,
        realhost=request.realhost,
        application=request.application,
        idle_s=idle_s,
        frozen_s=frozen_s,
        weight=request.weight,
        always_on=request.always_on or request.number <= min_instances,
        ready_s=parse_duration(app.ready_timeout),
        ready_path=app.ready_path,
        cron=tuple(chosen.fill(word) for word in app.cron) if chosen.cron_s else (),
        cron_s=chosen.cron_s,
    )


def find_faults(catalogue: Catalogue) -> list[InvalidConfig]:
    """Return the errors that would prevent the catalogue's applications from starting for any user."""
    return [fault for name in catalogue.names() for fault in _faults(name, catalogue.get(name))]


def _faults(name: str, app: App) -> Iterator[InvalidConfig]:
    """Yield all errors of an application.

    Each invalid field is reset to its default in order to find the next error.
    """
    defaults = {field.name: field.default for field in msgspec.structs.fields(App) if isinstance(field.default, str)}
    variants = [name]  # The bare name selects the first value of each option.
    for option, values in app.options.items():
        variants += [f"{name};{option}={value}" for value in values[1:] if not value.endswith(ANY_NUMBER)]
    for application in variants:
        while (fault := _fault(name, application, app)) is not None:
            yield fault
            field = fault.field.rpartition(".")[2]
            if field not in defaults:
                return
            app = msgspec.structs.replace(app, **{field: defaults.pop(field)})


def _fault(name: str, application: str, app: App) -> InvalidConfig | None:
    """Return the first error that would prevent the application from starting for a user with a home directory."""
    request = SiteRequest(backend="b:u:check:1", user="check", application=application, home="check/home")
    try:
        spec = build_site(request, Catalogue({name: app})).spec
        check_reference(spec.image)
        validate(spec)
    except (InvalidValue, InvalidSpec) as error:
        field = {"files.volumes.target": "home", "stop_grace_s": "stop_timeout"}.get(error.field, error.field)
        return InvalidConfig(f"app.{name}.{field}", error.value, error.expected)
    except ImageError as error:
        return InvalidConfig(f"app.{name}.image", app.image, str(error))
    return None


def _spec(request: SiteRequest, chosen: ChosenApp) -> JobSpec:
    app = chosen.app
    memory_bytes = parse_size(app.memory) if request.memory_mib is None else request.memory_mib * MIB
    limit_milli = 0
    if request.cpu_percent is not None:
        limit_milli = request.cpu_percent * 10
    elif app.cpu_limit:
        limit_milli = parse_cpu(app.cpu_limit, "cpu_limit")
    request_milli = parse_cpu(app.cpu)
    if limit_milli:
        request_milli = min(request_milli, limit_milli)
    env = {
        **({"HOME": _home(request, chosen)} if request.home else {}),
        **{name: chosen.fill(value) for name, value in app.env.items()},
        SITE_VARIABLE: request.backend,
        PORT_VARIABLE: str(chosen.port),
    }
    spec = JobSpec(
        name=f"site-{short_name(request.user)}-{request.number}",
        argv=tuple(chosen.fill(word) for word in app.command),
        request=Resources(max(1, request_milli), memory_bytes),
        limit=Resources(limit_milli, memory_bytes),
        image=chosen.fill(app.image),
        env=tuple(sorted(env.items())),
        kind=JobKind.SERVICE,
        attempts_max=ATTEMPTS_MAX,
        on_lost=app.on_lost,
        pids_max=app.pids,
        files=_files(request, chosen),
        networking=Networking(hostname=host_name(request.backend)),
        life=_life(chosen),
        placement=_placement(request, chosen),
    )
    return msgspec.structs.replace(spec, stop_grace_s=parse_duration(app.stop_timeout)) if app.stop_timeout else spec


def _min_instances(request: SiteRequest, chosen: ChosenApp) -> int:
    if request.min_instances is None:
        return chosen.app.min_instances
    return request.min_instances


def _placement(request: SiteRequest, chosen: ChosenApp) -> Placement:
    """Return a placement that spreads a site's instances over different nodes where possible.

    Controllers ignore it. It must stay, because a site is replaced when its spec changes.
    """
    if max(request.number, _min_instances(request, chosen)) < 2:
        return Placement()
    label = f"site={short_name(request.user)}"
    return Placement(labels=(label,), prefer_apart=(f"label:{label}",))


def host_name(key: str) -> str:
    """Return the host name of a site's container, which is its key as one DNS label, such as `b-u-shimoo-1`."""
    return re.sub(r"[^a-z0-9]", "-", key)


def _life(chosen: ChosenApp) -> Life:
    """Return the health check of the site's container.

    Like any task, the container is restarted when it is unhealthy.
    """
    app = chosen.app
    if not app.health_path:
        return Life()
    check = HttpCheck(port=chosen.port, path=app.health_path, status_max=499)
    start_s = parse_duration(app.ready_timeout)
    return Life(health=Health(http=check, interval_s=parse_duration(app.health_interval), start_period_s=start_s))


def _files(request: SiteRequest, chosen: ChosenApp) -> Files:
    home: tuple[Volume, ...] = ()
    if request.home:
        home = (Volume(name=HOMES, target=_home(request, chosen), folder=request.home),)
    tmp = Scratch(parse_size(chosen.app.tmp), TMP) if chosen.app.tmp else None
    return Files(volumes=home, scratch=tmp)


def _home(request: SiteRequest, chosen: ChosenApp) -> str:
    return chosen.fill(chosen.app.home, user=request.user)
