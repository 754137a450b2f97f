"""Released records keep their length when they gain fields."""

from sim import PurchaseRequest


def test_new_fields_are_available_only_by_name():
    request = PurchaseRequest((), budget=5, confidence=0.5)._replace(months=3)
    _offers, _targets, budget, _growth, months, *others = request
    assert (budget, months, len(others), request[-1]) == (5, 3, 5, False)
    assert request.confidence == 0.5
    assert PurchaseRequest(**request._asdict()) == request
