"""The digests of a module's variables are equal in the client and in a task if the values are."""

from types import ModuleType

import pytest

from fofoca.functions.worker.digests import ITEMS_MAX, digest_of, digests_of


def digests(source: str) -> dict[str, int]:
    module = ModuleType("own")
    exec(source, vars(module))
    return digests_of(module, ["own"], [])


@pytest.mark.parametrize(
    ("template", "in_client", "in_task"),
    [
        ("PATH = %r", "data\\table.csv", "data/table.csv"),
        ("class Point:\n def __hash__(self): return %r", 1, 2),
        ("class Base:\n __slots__ = ('__address__',)\nvalue = Base()\nvalue.__address__ = %r", 1, 2),
    ],
    ids=["path of Windows", "generated hash", "special slot"],
)
def test_value_that_belongs_to_one_process_is_no_difference(template, in_client, in_task):
    assert digests(template % in_client) == digests(template % in_task)


def test_lazy_proxy_is_not_evaluated():
    evaluations = []

    class Proxy:
        __class__ = property(evaluations.append)

    digest_of([Proxy()], ())
    assert not evaluations


def test_nested_containers_share_the_limit_of_items():
    module, visited = ModuleType("own"), []
    module.table = [[[] for _ in range(100)] for _ in range(100)]
    digests_of(module, (), visited)
    assert len(visited) < 2 * ITEMS_MAX
