"""A handler receives the components that it declares, and none has a default."""

import pytest

from node.api.framework.providers import Providers
from node.base.errors import NotFound


class Vault:
    pass


def requires(_request, *, vault: Vault):
    return vault


def accepts(_request, *, vault: Vault | None):
    return vault


@pytest.mark.parametrize("handler", [requires, accepts])
def test_component_that_no_feature_supplies_fails_before_any_request(handler):
    with pytest.raises(LookupError, match=f"Vault that {handler.__name__} needs"):
        Providers().bind(handler)


def test_absent_component_fails_only_the_handlers_that_require_it():
    providers = Providers()
    providers.add_optional(Vault, None, "This node has no vault.")
    assert providers.bind(accepts)("request") is None
    refusing = providers.bind(requires)
    with pytest.raises(NotFound, match="no vault"):
        refusing("request")
