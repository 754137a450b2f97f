"""Tests for the etcd findings of `fofoca node check`."""

from typing import Any

import pytest
import trio

from node.host.preflight.checks import Severity
from node.ledger.etcd import check
from node.ledger.etcd.client import EtcdError

GOOD: dict[str, Any] = {
    "status": {"header": {"revision": "900000"}, "version": "3.4.23", "dbSize": str(20 << 20)},
    "list": {"members": [{}, {}, {}]},
    "alarm": {},
    "range": EtcdError("required revision has been compacted", 11),
}


class Etcd:
    def __init__(self, **responses: Any) -> None:
        self._responses = {**GOOD, **responses}

    async def call(self, path: str, body: dict[str, Any]) -> dict[str, Any]:
        await trio.lowlevel.checkpoint()
        kind = path.rpartition("/")[2]
        if kind == "range" and "revision" not in body:
            return {"header": {"revision": "1"}}
        response = self._responses[kind]
        if isinstance(response, Exception):
            raise response
        return dict(response)


async def severities(url: str = "https://10.0.0.5:2379", **responses: Any) -> dict[str, Severity]:
    findings = [finding async for finding in check.check_etcd(Etcd(**responses), url, "/fofoca")]  # type: ignore[arg-type]
    assert all(
        finding.fix and finding.meaning
        for finding in findings
        if finding.severity in (Severity.WARNING, Severity.ERROR)
    )
    return {
        finding.name.removeprefix("etcd "): finding.severity
        for finding in findings
        if finding.severity is not Severity.OK
    }


async def test_healthy_etcd_has_no_findings() -> None:
    assert await severities() == {}


@pytest.mark.parametrize(
    ("lacks", "name", "severity"),
    [
        ({"status": EtcdError("refused")}, "etcd", Severity.ERROR),
        ({"status": {**GOOD["status"], "version": "3.4.16"}}, "version", Severity.ERROR),
        ({"list": {"members": [{}]}}, "members", Severity.WARNING),
        ({"list": {"members": [{}, {}, {}, {}]}}, "members", Severity.WARNING),
        ({"alarm": {"alarms": [{"alarm": "NOSPACE"}]}}, "alarms", Severity.ERROR),
        ({"range": {"kvs": []}}, "history", Severity.WARNING),
        ({"status": {**GOOD["status"], "dbSize": str(3 << 30)}}, "history", Severity.WARNING),
    ],
)
async def test_each_problem_is_reported_with_explanation_and_fix(
    lacks: dict[str, Any], name: str, severity: Severity
) -> None:
    assert await severities(**lacks) == {name: severity}


async def test_new_etcd_is_not_expected_to_be_compacted() -> None:
    young = {**GOOD["status"], "header": {"revision": "49000"}}
    assert await severities(status=young, range={"kvs": []}) == {}


@pytest.mark.parametrize(("url", "good"), [("http://10.0.0.5:2379", False), ("http://127.0.0.1:2379", True)])
async def test_plain_http_is_accepted_only_on_loopback(url: str, good: bool) -> None:
    assert await severities(url) == ({} if good else {"transport": Severity.WARNING})
