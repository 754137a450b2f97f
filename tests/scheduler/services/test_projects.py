"""Services of two projects never replace each other, and what earlier releases deployed is found again."""

from __future__ import annotations

from msgspec.structs import replace

from scheduler.model.job import JobKind, JobSpec
from scheduler.model.resources import Resources
from scheduler.model.service import Service, ServiceVersion, is_service_name
from scheduler.model.spec.placement import Placement
from scheduler.services.projects import (
    LABEL,
    PROJECT_LENGTH_MAX,
    in_same_project,
    is_marked_only,
    is_of_another,
    name_inside,
    name_to_deploy,
    names_meant,
    shortened,
    whole_name,
)

POSTGRES = JobSpec("db", (), Resources(1000, 1 << 28), image="postgres:15", kind=JobKind.SERVICE)
BLOG = replace(POSTGRES, env=(("POSTGRES_DB", "blog"), ("POSTGRES_PASSWORD", "b")))
SHOP = replace(POSTGRES, env=(("POSTGRES_DB", "shop"), ("POSTGRES_PASSWORD", "s")))


def of(project: str, spec: JobSpec) -> JobSpec:
    return replace(spec, placement=Placement(labels=(LABEL + project,)))


def there(**specs: JobSpec) -> dict[str, Service]:
    names = {name.replace("_", "-"): spec for name, spec in specs.items()}
    return {name: Service("ana", name, 1, "n1", (ServiceVersion(1, spec),), 1) for name, spec in names.items()}


def test_each_project_has_a_service_of_a_name():
    known = there(blog_db=of("blog", BLOG))
    assert name_to_deploy(known.get, "db", of("blog", SHOP)) == "blog-db"
    assert name_to_deploy(known.get, "db", of("shop", BLOG)) == "shop-db"
    assert name_to_deploy(known.get, "db", BLOG) == "db"


def test_what_an_earlier_release_deployed_from_the_file_is_the_projects_own():
    known = there(db=BLOG)
    newer = replace(BLOG, image="postgres:16", env=(*BLOG.env, ("TZ", "UTC")))
    assert name_to_deploy(known.get, "db", of("blog", newer)) == "db"
    assert name_to_deploy(known.get, "db", of("shop", SHOP)) == "shop-db"
    marked = there(db=of("blog", BLOG))
    assert name_to_deploy(marked.get, "db", of("shop", BLOG)) == "shop-db"
    assert name_to_deploy(marked.get, "db", of("blog", SHOP)) == "db"
    assert is_marked_only(BLOG, of("blog", BLOG))
    assert not is_marked_only(BLOG, of("blog", newer))


def test_names_of_two_projects_that_come_out_the_same_are_told_apart():
    (service,) = there(a_b_c=of("a", BLOG)).values()
    assert whole_name("a-b", "c") == whole_name("a", "b-c") == service.name
    assert is_of_another(service, of("a-b", BLOG))
    assert not is_of_another(service, of("a", SHOP))
    assert not is_of_another(service, SHOP)
    assert in_same_project(service, SHOP) == of("a", SHOP)


def test_inside_a_project_its_own_service_answers_and_never_anothers():
    known = there(blog_db=of("blog", BLOG), cache=POSTGRES, shop_queue=of("shop", SHOP), mail=of("shop", SHOP))
    assert name_inside(known.get, known.values, "db", "blog") == "blog-db"
    assert name_inside(known.get, known.values, "db", "shop") == ""
    assert name_inside(known.get, known.values, "cache", "shop") == "cache"
    assert name_inside(known.get, known.values, "blog-db", "shop") == "blog-db"
    assert name_inside(known.get, known.values, "shop-mail", "blog") == "mail"
    assert (
        name_inside(known.get, known.values, "mail", "shop"),
        name_inside(known.get, known.values, "mail", "blog"),
    ) == ("mail", "")


def test_from_outside_a_name_will_do_while_only_one_project_has_it():
    known = there(blog_db=of("blog", BLOG), blog_web=of("blog", POSTGRES), shop_web=of("shop", POSTGRES), web2=POSTGRES)
    assert names_meant(known.values, "db") == ["blog-db"]
    assert names_meant(known.values, "web") == ["blog-web", "shop-web"]
    assert names_meant(known.values, "b") == []
    assert names_meant(there(db=of("blog", BLOG)).values, "blog-db") == ["db"]
    assert names_meant(known.values, "db", "postgres:17") == ["blog-db"]
    assert names_meant(known.values, "db", "redis") == []


def test_every_project_gives_a_name_that_services_can_have():
    for project in ("2024_shop", "job1", "task-1", "9a_b-", "x" * 200, "a" + "-" * 80):
        short = shortened(project, PROJECT_LENGTH_MAX)
        for name in ("db", "a-rather-long-name-of-a-service-that-is-allowed"):
            assert is_service_name(whole_name(short, name)), (project, name)
    assert whole_name("x" * 50, "a" * 20) != whole_name("x" * 50, "a" * 21)
