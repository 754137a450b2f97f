"""Tests that services of different projects never replace each other, and that services deployed by earlier releases
are recognized.
"""

from msgspec.structs import replace

from scheduler.model.job import JobKind, JobSpec
from scheduler.model.resources import Resources
from scheduler.model.service import Service, ServiceVersion, is_service_name
from scheduler.services.projects import (
    PROJECT_LENGTH_MAX,
    belongs_to_other_project,
    differs_only_in_marks,
    inherit_project,
    matching_names,
    name_to_deploy,
    qualified_name,
    resolve_in_project,
    truncate_with_hash,
)

POSTGRES = JobSpec("db", (), Resources(1000, 1 << 28), image="postgres:15", kind=JobKind.SERVICE)
BLOG = replace(POSTGRES, env=(("POSTGRES_DB", "blog"), ("POSTGRES_PASSWORD", "b")))
SHOP = replace(POSTGRES, env=(("POSTGRES_DB", "shop"), ("POSTGRES_PASSWORD", "s")))


def in_project(project: str, spec: JobSpec) -> JobSpec:
    return replace(spec, project=project)


def make_services(**specs: JobSpec) -> dict[str, Service]:
    names = {name.replace("_", "-"): spec for name, spec in specs.items()}
    return {name: Service("ana", name, 1, "n1", (ServiceVersion(1, spec),), 1) for name, spec in names.items()}


def test_same_service_name_is_separate_per_project():
    known = make_services(blog_db=in_project("blog", BLOG))
    assert name_to_deploy(known.get, "db", in_project("blog", SHOP)) == "blog-db"
    assert name_to_deploy(known.get, "db", in_project("shop", BLOG)) == "shop-db"
    assert name_to_deploy(known.get, "db", BLOG) == "db"


def test_project_keeps_its_service_with_a_short_name_and_adopts_no_other():
    known = make_services(db=BLOG)
    newer = replace(BLOG, image="postgres:16", env=(*BLOG.env, ("TZ", "UTC")))
    assert name_to_deploy(known.get, "db", in_project("blog", BLOG)) == "blog-db"
    assert name_to_deploy(known.get, "db", in_project("shop", SHOP)) == "shop-db"
    marked = make_services(db=in_project("blog", BLOG))
    assert name_to_deploy(marked.get, "db", in_project("shop", BLOG)) == "shop-db"
    assert name_to_deploy(marked.get, "db", in_project("blog", SHOP)) == "db"
    assert differs_only_in_marks(BLOG, in_project("blog", BLOG))
    assert not differs_only_in_marks(BLOG, in_project("blog", newer))


def test_colliding_full_names_of_two_projects_are_distinguished():
    (service,) = make_services(a_b_c=in_project("a", BLOG)).values()
    assert qualified_name("a-b", "c") == qualified_name("a", "b-c") == service.name
    assert belongs_to_other_project(service, in_project("a-b", BLOG))
    assert not belongs_to_other_project(service, in_project("a", SHOP))
    assert not belongs_to_other_project(service, SHOP)
    assert inherit_project(service, SHOP) == in_project("a", SHOP)


def test_short_name_inside_project_never_resolves_to_other_project():
    known = make_services(
        blog_db=in_project("blog", BLOG),
        cache=POSTGRES,
        shop_queue=in_project("shop", SHOP),
        mail=in_project("shop", SHOP),
    )
    assert resolve_in_project(known.get, known.values, "db", "blog") == "blog-db"
    assert resolve_in_project(known.get, known.values, "db", "shop") == ""
    assert resolve_in_project(known.get, known.values, "cache", "shop") == "cache"
    assert resolve_in_project(known.get, known.values, "blog-db", "shop") == "blog-db"
    assert resolve_in_project(known.get, known.values, "shop-mail", "blog") == "mail"
    assert (
        resolve_in_project(known.get, known.values, "mail", "shop"),
        resolve_in_project(known.get, known.values, "mail", "blog"),
    ) == ("mail", "")


def test_short_name_outside_project_matches_every_project_that_has_it():
    known = make_services(
        blog_db=in_project("blog", BLOG),
        blog_web=in_project("blog", POSTGRES),
        shop_web=in_project("shop", POSTGRES),
        web2=POSTGRES,
    )
    assert matching_names(known.values, "db") == ["blog-db"]
    assert matching_names(known.values, "web") == ["blog-web", "shop-web"]
    assert matching_names(known.values, "b") == []
    assert matching_names(make_services(db=in_project("blog", BLOG)).values, "blog-db") == ["db"]
    assert matching_names(known.values, "db", "postgres:17") == ["blog-db"]
    assert matching_names(known.values, "db", "redis") == []


def test_any_project_name_yields_valid_service_name():
    for project in ("2024_shop", "job1", "task-1", "9a_b-", "x" * 200, "a" + "-" * 80):
        short = truncate_with_hash(project, PROJECT_LENGTH_MAX)
        for name in ("db", "a-rather-long-name-of-a-service-that-is-allowed"):
            assert is_service_name(qualified_name(short, name)), (project, name)
    assert qualified_name("x" * 50, "a" * 20) != qualified_name("x" * 50, "a" * 21)


def test_rollback_restores_the_aliases():
    def version(number: int, alias: str) -> ServiceVersion:
        spec = JobSpec("db", ("true",), Resources(), kind=JobKind.SERVICE, project="shop")
        return ServiceVersion(number, replace(spec, deploy=replace(spec.deploy, aliases=(alias,))))

    rolled_back = Service("ana", "shop-db", 1, "n1", (version(1, "old"), version(2, "new")), 1)
    resolved = [resolve_in_project(lambda _: None, lambda: [rolled_back], name, "shop") for name in ("old", "new")]
    assert resolved == ["shop-db", ""]
