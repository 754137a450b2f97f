"""Requests for certificates stay within the limits of Let's Encrypt."""

import pytest

from cluster.certificates import DAY_S, HOUR_S, Attempts, Validity, next_batch


@pytest.mark.parametrize("name_count", [1, 100])
def test_failing_names_are_retried_within_the_limits(name_count):
    times = {f"{number}.example": [] for number in range(name_count)}
    attempts = {}
    for unix_s in range(0, int(8 * HOUR_S), 20):
        for host in next_batch(list(times), attempts, unix_s):
            times[host].append(unix_s)
            attempts[host] = Attempts("", len(times[host]), unix_s)
    for own in times.values():
        assert len(own) >= 3
        assert all(fifth - first > HOUR_S for first, fifth in zip(own, own[4:], strict=False))
    assert sum(unix_s < 3 * HOUR_S for own in times.values() for unix_s in own) < 300
    assert next_batch([*times, "new.example"], attempts, 8 * HOUR_S) == ["new.example"]


@pytest.mark.parametrize(("day", "expected"), [(59, (False, False)), (61, (True, False)), (77, (True, True))])
def test_renewal_starts_long_before_the_warning(day, expected):
    validity = Validity(0, 90 * DAY_S)
    assert (validity.needs_renewal(day * DAY_S), validity.expires_soon(day * DAY_S)) == expected
