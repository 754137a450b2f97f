"""Tests for parsing the WWW-Authenticate and Retry-After headers of registries and their proxies."""

import pytest

from node.base.http.outbound import retry_after_s
from node.images.registry.challenge import best_challenge

TOKENS = {"realm": "https://auth.example/token?a=1", "service": "r", "scope": "repository:x:pull"}
BEARER = ",".join(f'{name}="{value}"' for name, value in TOKENS.items())
LATER = "Wed, 21 Oct 2026 07:28:00 GMT"


@pytest.mark.parametrize(
    ("headers", "scheme", "parameters"),
    [
        ([f"Bearer {BEARER}"], "bearer", TOKENS),
        ([f"Bearer {BEARER}", 'Basic realm="x"'], "bearer", TOKENS),
        ([f'Basic realm="the ""registry, ours", Bearer {BEARER}'], "bearer", TOKENS),
        ([f'BEARER {BEARER}, BASIC realm="x"'], "bearer", TOKENS),
        (["Negotiate, Basic realm=x"], "basic", {"realm": "x"}),
        ([r'Basic realm="the \"old\" one"'], "basic", {"realm": 'the "old" one'}),
    ],
)
def test_supported_challenge_is_selected_among_several(
    headers: list[str], scheme: str, parameters: dict[str, str]
) -> None:
    challenge = best_challenge(headers)
    assert challenge is not None
    assert (challenge.scheme, challenge.parameters) == (scheme, parameters)
    assert best_challenge(['Digest realm="x"']) is best_challenge([]) is None


@pytest.mark.parametrize(
    ("value", "date", "expected"),
    [
        ("5", "", 5.0),
        (LATER, "Wed, 21 Oct 2026 07:27:00 GMT", 60.0),
        ("Wed Oct 21 07:28:00 2026", "Wednesday, 21-Oct-26 07:27:50 GMT", 10.0),
        ("Wed, 21 Oct 2015 07:28:00 GMT", "", 0.0),
        ("soon", LATER, None),
        ("", LATER, None),
    ],
)
def test_retry_after_is_measured_by_registry_clock(value: str, date: str, expected: float | None) -> None:
    assert retry_after_s(value, date) == expected
