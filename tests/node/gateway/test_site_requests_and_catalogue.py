"""Tests for building sites from headers or JSON and the application catalogue, and for their validation errors."""

from pathlib import Path

import pytest
import trio

from node.base.errors import InvalidConfig, InvalidValue, NotFound
from node.gateway.proxy.catalogue import Catalogue, read_catalogue, reload_on_change
from node.gateway.proxy.site_builder import build_site, find_faults
from node.gateway.proxy.site_request import SiteRequest, check, from_headers, host_of, names_site
from scheduler.model.spec.files import Scratch, Volume
from scheduler.model.spec.placement import Placement
from scheduler.model.validate import validate

PLATFORM_HEADERS = {
    "host": "shimoo.com.br",
    "x-user": "shimoo",
    "x-user-domains": "shimoo.com.br, WWW.shimoo.com.br",
    "x-homedir": "ha-pool02/ha-pool02-fs02/shimoo/home",
    "x-application": "tomcat8;jdk=8",
    "x-instance": "1",
    "x-memory-limit": "256",
    "x-cpu-limit": "25",
    "x-idle-timeout": "5",
    "x-backend": "b:u:shimoo:1",
    "x-realhost": "shimoo.com.br",
}
CATALOGUE = """
[app.tomcat8]
options = { jdk = ["11", "8"] }
image = "tomcat8;jdk-{jdk};debian"
command = ["/opt/tomcat/bin/catalina.sh", "run"]
port = 8080
env = { JAVA_HOME = "/opt/jdk-{jdk}" }
"""


def catalogue(directory: Path, text: str = CATALOGUE) -> Catalogue:
    path = directory / "applications.toml"
    path.write_text(text)
    return read_catalogue(path)


def test_hosting_platform_headers_build_site(tmp_path: Path) -> None:
    assert names_site(PLATFORM_HEADERS)
    site = build_site(from_headers(PLATFORM_HEADERS), catalogue(tmp_path))
    spec = site.spec
    assert (site.key, site.owner, site.port, site.idle_s) == ("b:u:shimoo:1", "shimoo", 8080, 300)
    assert site.hosts == ("shimoo.com.br", "www.shimoo.com.br")
    assert spec.image == "tomcat8;jdk-8;debian"
    assert dict(spec.env)["JAVA_HOME"] == "/opt/jdk-8"
    assert (spec.limit.cpu_milli, spec.request.cpu_milli, spec.limit.memory_bytes) == (250, 250, 256 << 20)
    home = Volume(name="homes", target="/home/shimoo", folder="ha-pool02/ha-pool02-fs02/shimoo/home")
    assert spec.files.volumes == (home,)
    validate(spec)


def test_hostnames_are_normalized_as_in_browsers(tmp_path: Path) -> None:
    domains = "*.shop.example, Caf\u00e9.com.br, my_shop.example"
    names = ("*.shop.example", "xn--caf-dma.com.br", "my_shop.example")
    assert from_headers({**PLATFORM_HEADERS, "x-user-domains": domains.encode().decode("latin-1")}).domains == names
    site_request = SiteRequest(backend="b:u:ana:1", user="ana", application="demo", domains=tuple(domains.split(",")))
    check(site_request)
    assert site_request.domains == names
    site = build_site(SiteRequest(backend="b:u:ana:1", user="ana", application="demo", domains=names[::2]), Catalogue())
    assert dict(site.container.env)["FOFOCA_SITE_HOST"] == "my_shop.example"


def test_misspelt_idle_timeout_header_of_hosting_platform_is_accepted() -> None:
    headers = {name: value for name, value in PLATFORM_HEADERS.items() if name != "x-idle-timeout"}
    assert from_headers({**headers, "x-idle-timout": "7"}).idle_minutes == 7
    assert from_headers({**PLATFORM_HEADERS, "x-idle-timout": "5"}).idle_minutes == 5
    with pytest.raises(InvalidValue, match="its alias X-Idle-Timout"):
        from_headers({**PLATFORM_HEADERS, "x-idle-timout": "7"})


def test_container_hostname_derives_from_backend_key(tmp_path: Path) -> None:
    def named(user: str, number: int) -> str:
        site_request = SiteRequest(backend=f"b:u:{user}:{number}", user=user, application="demo")
        check(site_request)
        spec = build_site(site_request, catalogue(tmp_path)).spec
        validate(spec)
        return spec.networking.hostname

    assert named("shimoo", 1) == "b-u-shimoo-1"
    assert named("_a.b-", 9999) == "b-u--a-b--9999"
    assert len(named("x" * 32, 9999)) <= 63


def test_site_instances_up_to_the_configured_minimum_are_always_on(tmp_path: Path) -> None:
    apps = catalogue(tmp_path, CATALOGUE + "min_instances = 1\n")

    def always_on(number: int, **more: str) -> bool:
        headers = {**PLATFORM_HEADERS, "x-backend": f"b:u:shimoo:{number}", "x-instance": str(number), **more}
        return build_site(from_headers(headers), apps).always_on

    assert [always_on(number) for number in (1, 2)] == [True, False]
    assert [always_on(number, **{"x-min-instances": "2"}) for number in (1, 2, 3)] == [True, True, False]
    assert not always_on(1, **{"x-min-instances": "0"})


def test_anti_affinity_is_set_only_for_multiple_instances(tmp_path: Path) -> None:
    def placement(number: int, **more: str) -> Placement:
        headers = {**PLATFORM_HEADERS, "x-backend": f"b:u:shimoo:{number}", "x-instance": str(number), **more}
        spec = build_site(from_headers(headers), catalogue(tmp_path)).spec
        validate(spec)
        return spec.placement

    apart = Placement(labels=("site=shimoo",), prefer_apart=("label:site=shimoo",))
    assert placement(1) == Placement()
    assert placement(2) == apart
    assert placement(1, **{"x-min-instances": "2"}) == apart


def test_home_variable_points_to_mounted_home(tmp_path: Path) -> None:
    site = build_site(from_headers(PLATFORM_HEADERS), catalogue(tmp_path))
    assert dict(site.spec.env)["HOME"] == site.spec.files.volumes[0].target == "/home/shimoo"


def test_health_path_becomes_http_health_check(tmp_path: Path) -> None:
    text = CATALOGUE + 'health_path = "/ok"\nhealth_interval = "20s"\nready_timeout = "45s"\n'
    site = build_site(from_headers(PLATFORM_HEADERS), catalogue(tmp_path, text))
    validate(site.spec)
    health = site.spec.life.health
    assert health is not None
    assert health.http is not None
    assert (health.http.port, health.http.path, health.interval_s, health.start_period_s) == (8080, "/ok", 20, 45)


def test_application_has_own_timeout_and_scratch_space(tmp_path: Path) -> None:
    known = catalogue(tmp_path, CATALOGUE + 'answer_timeout = "10m"\ntmp = "1G"\n')
    assert (known.response_timeout_s("tomcat8;jdk=8", 60.0), known.response_timeout_s("demo", 60.0)) == (600.0, 60.0)
    site = build_site(from_headers(PLATFORM_HEADERS), known)
    assert site.spec.files.scratch == Scratch(1 << 30, "/tmp")
    validate(site.spec)


async def test_catalogue_is_reloaded_and_invalid_change_is_ignored(tmp_path: Path, autojump_clock: object) -> None:
    known = catalogue(tmp_path)
    path = tmp_path / "applications.toml"
    async with trio.open_nursery() as nursery:
        nursery.start_soon(reload_on_change, known, str(path))
        for text, names in (
            (CATALOGUE.replace("tomcat8]", "tomcat9]"), ["demo", "tomcat9"]),
            ("[app.x]\nport = 'no'", ["demo", "tomcat9"]),
            (CATALOGUE, ["demo", "tomcat8"]),
        ):
            await trio.sleep(3)
            path.write_text(text)
            await trio.sleep(3)
            assert known.names() == names
        nursery.cancel_scope.cancel()


def test_example_catalogue_is_valid() -> None:
    apps = read_catalogue(Path(__file__).parents[3] / "docs/examples/gateway/applications.toml")
    assert not find_faults(apps)
    for name in apps.names():
        validate(build_site(SiteRequest(backend="b:u:ana:1", user="ana", application=name, home="p/ana"), apps).spec)


def test_omitted_values_come_from_catalogue(tmp_path: Path) -> None:
    few = {name: PLATFORM_HEADERS[name] for name in ("x-user", "x-backend", "x-application")}
    site = build_site(from_headers(few), catalogue(tmp_path), host="shimoo.com.br")
    assert (site.idle_s, site.spec.limit.memory_bytes, site.spec.limit.cpu_milli) == (300, 128 << 20, 0)
    assert site.hosts == ("shimoo.com.br",)


@pytest.mark.parametrize(
    ("header", "value"),
    [
        ("x-backend", "b:u:other:1"),
        ("x-backend", "shimoo"),
        ("x-user", "Shi Moo"),
        ("x-user", "../root"),
        ("x-user-domains", "shimoo.com.br,bad_host!"),
        ("x-homedir", "../../etc"),
        ("x-homedir", "/etc"),
        ("x-homedir", "a//b"),
        ("x-instance", "0"),
        ("x-instance", "one"),
        ("x-instance", "2"),
        ("x-weight", "0"),
        ("x-weight", "1.5"),
        ("x-min-instances", "-1"),
        ("x-min-instances", "10000"),
        ("x-memory-limit", "1"),
        ("x-memory-limit", "-256"),
        ("x-memory-limit", "256M"),
        ("x-memory-limit", "9" * 5000),
        ("x-cpu-limit", "0"),
        ("x-cpu-limit", "2.5"),
        ("x-idle-timeout", "0"),
        ("x-idle-timeout", "soon"),
        ("x-idle-timeout", "999999"),
        ("x-realhost", "a b"),
    ],
)
def test_invalid_header_is_named(header: str, value: str) -> None:
    with pytest.raises(InvalidValue) as raised:
        from_headers({**PLATFORM_HEADERS, header: value})
    assert raised.value.field.lower() == header


@pytest.mark.parametrize("header", ["x-backend", "x-user", "x-application"])
def test_missing_header_is_named(header: str) -> None:
    with pytest.raises(InvalidValue, match="(?i)" + header):
        from_headers({name: value for name, value in PLATFORM_HEADERS.items() if name != header})


def test_requested_hostname_is_added_to_declared_ones(tmp_path: Path) -> None:
    def hosts(host: str, **more: str) -> tuple[str, ...]:
        return build_site(from_headers({**PLATFORM_HEADERS, **more}), catalogue(tmp_path), host=host).hosts

    assert hosts("shimoo.com.br") == ("shimoo.com.br", "www.shimoo.com.br")
    assert hosts("old.br") == ("shimoo.com.br", "www.shimoo.com.br", "old.br")
    assert hosts("[::1]", **{"x-user-domains": "", "x-realhost": ""}) == ()


def test_json_site_request_is_validated_like_headers() -> None:
    check(SiteRequest(backend="b:u:shimoo:1", user="shimoo", application="demo"))
    with pytest.raises(InvalidValue, match="memory_mib"):
        check(SiteRequest(backend="b:u:shimoo:1", user="shimoo", application="demo", memory_mib=0))


def test_hostname_is_lowercased_and_stripped_of_port() -> None:
    assert [host_of(text) for text in ("A.br:8080", "a.br.", "a.br")] == ["a.br"] * 3


def test_application_options_must_match_catalogue(tmp_path: Path) -> None:
    apps = catalogue(tmp_path)
    assert apps.choose("tomcat8").options == {"jdk": "11"}
    assert apps.choose("demo;port=9000").port == 9000
    for text in ("tomcat8;jdk=7", "tomcat8;java=8", "tomcat8;jdk", "demo;port=x;y", "demo;port=*", "demo;port=0",
                 "demo;port=65536", "demo;port=-1"):  # fmt: skip
        with pytest.raises(InvalidValue):
            apps.choose(text)
    with pytest.raises(NotFound, match="has: demo, tomcat8"):
        apps.choose("php")


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("[app.x]\nport = 80\n", "image"),
        ('[app.x]\nimage = "a"\nport = 0\n', "port"),
        ('[app.x]\nimage = "a{v}"\nport = 80\n', "not an option"),
        ('[app.x]\nimage = "a"\nport = 80\ncolour = 1\n', "colour"),
        ('[app.x]\nimage = "a"\nport = 80\nmemory = "lots"\n', "memory"),
        ('[app.x]\nimage = "a"\nport = 80\noptions = { v = [] }\n', "options.v"),
        ('[app."X Y"]\nimage = "a"\nport = 80\n', "name"),
        ('[app.x]\nimage = "a"\nport = 80\nworkdir = "/"\n', "workdir"),
        ('[app.x]\nimage = "a"\nport = 80\nhealth_path = "ok"\n', "health_path"),
        ('[app.x]\nimage = "a"\nport = 80\nhealth_interval = "often"\n', "health_interval"),
        ('[app.x]\nimage = "a"\nport = 80\n[app.y]\nimage = "a"\nport = 80\nmemory = 512\n', r"app\.y\.memory: 512"),
        ("not toml", "catalogue"),
    ],
)
def test_invalid_catalogue_names_the_error(tmp_path: Path, text: str, why: str) -> None:
    with pytest.raises(InvalidConfig, match=why):
        catalogue(tmp_path, text)


def test_catalogue_check_reports_applications_that_cannot_start(tmp_path: Path) -> None:
    wrong = 'memory = "512"\ncpu_limit = "0,5"\nhome = "home"\noptions = { v = ["8", "11+b"] }\n'
    apps = catalogue(tmp_path, f'[app.x]\nimage = "a-{{v}}"\nport = 80\n{wrong}')
    assert [fault.field.removeprefix("app.x.") for fault in find_faults(apps)] == [
        "cpu_limit",
        "memory",
        "home",
        "image",
    ]


def test_application_cron_applies_to_sites_with_interval_from_option(tmp_path: Path) -> None:
    text = CATALOGUE.replace("options = { ", 'options = { cron = ["0", "1h"], ')
    apps = catalogue(tmp_path, text + 'cron = ["wp-cron", "{jdk}"]\ncron_every = "{cron}"\n')
    assert not find_faults(apps)
    sites = [
        build_site(from_headers({**PLATFORM_HEADERS, "x-application": f"tomcat8{more}"}), apps)
        for more in ("", ";cron=1h")
    ]
    assert [(site.cron, site.cron_s) for site in sites] == [((), 0.0), (("wp-cron", "11"), 3600.0)]
    with pytest.raises(InvalidConfig, match="cron_every"):
        catalogue(tmp_path, CATALOGUE + 'cron = ["x"]\ncron_every = "5s"\n')
