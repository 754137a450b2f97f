"""A fake node with the full API, for testing the console together with it."""

import pytest

from tests.node.api.conftest import FakeNode, make_cluster


@pytest.fixture
def fake_node() -> FakeNode:
    return make_cluster(1)["n1"]
