"""Check whether an etcd cluster is suitable for ledgers, and suggest fixes. The checks are read-only."""

import re
import time
from collections.abc import AsyncIterator
from urllib.parse import urlsplit

from cluster.replication.model import VERSION_MIN
from node.host.preflight.checks import Finding, Severity, finding
from node.ledger.etcd.client import EtcdClient, EtcdError

MEMBERS_MIN = 3
SPACE_BYTES = 1 << 30
REVISIONS_MAX = 50_000
ROUND_TRIP_S = 0.02
ROUND_TRIPS = 5
COMPACTION = "start every member with --auto-compaction-mode=periodic --auto-compaction-retention=1h"


async def check_etcd(etcd: EtcdClient, url: str, prefix: str) -> AsyncIterator[Finding]:
    """Yield a finding for each property of an etcd that matters to ledgers.

    `prefix` is a key prefix that the etcd user may read.
    """
    key = f"{prefix.rstrip('/')}/".encode()
    try:
        status = await etcd.call("/v3/maintenance/status", {})
    except EtcdError as error:
        meaning = "nodes whose ledger is in this etcd cannot accept new work"
        yield Finding(
            "etcd", Severity.ERROR, str(error), meaning, "make sure that etcd is running and reachable from this node"
        )
        return
    yield _version(str(status.get("version", "")))
    yield _transport(url)
    yield await _members(etcd)
    yield await _alarms(etcd)
    yield await _history(etcd, key, int(status["header"]["revision"]), int(status.get("dbSize", 0)))
    yield await _round_trip(etcd, key)


def _version(version: str) -> Finding:
    numbers = tuple(map(int, re.findall(r"\d+", version)[:3]))
    meaning = "its JSON gateway rejects responses above 4 MiB, such as a large ledger"
    fix = "use etcd 3.4.17 or newer (on Debian: apt-get install etcd-server)"
    return finding(
        name="etcd version",
        state=version,
        passed=numbers >= VERSION_MIN,
        severity=Severity.ERROR,
        meaning=meaning,
        fix=fix,
    )


def _transport(url: str) -> Finding:
    parts = urlsplit(url)
    is_private = parts.scheme == "https" or parts.hostname in ("127.0.0.1", "::1", "localhost")
    meaning = "anyone on the network path can read every job's command and environment"
    fix = "configure TLS certificates for etcd, and set ledger.etcd_ca_file"
    return finding(
        name="etcd transport",
        state=parts.scheme,
        passed=is_private,
        severity=Severity.WARNING,
        meaning=meaning,
        fix=fix,
    )


async def _members(etcd: EtcdClient) -> Finding:
    try:
        response = await etcd.call("/v3/cluster/member/list", {})
        count = len(response.get("members", ()))
    except EtcdError as error:
        return Finding("etcd members", Severity.NOTE, str(error))
    if count < MEMBERS_MIN:
        meaning = "losing a member makes the ledgers unavailable"
    else:
        meaning = "an even member count tolerates no additional failures"
    is_recommended_size = count >= MEMBERS_MIN and count % 2 == 1
    fix = "run three or five members on separate hosts"
    return finding(
        name="etcd members",
        state=str(count),
        passed=is_recommended_size,
        severity=Severity.WARNING,
        meaning=meaning,
        fix=fix,
    )


async def _alarms(etcd: EtcdClient) -> Finding:
    try:
        response = await etcd.call("/v3/maintenance/alarm", {"action": "GET"})
    except EtcdError as error:
        return Finding("etcd alarms", Severity.NOTE, str(error))
    names = sorted({str(alarm.get("alarm", "")) for alarm in response.get("alarms", ())})
    meaning = "etcd rejects writes until the cause is fixed and the alarm is disarmed"
    fix = "etcdctl compact REVISION, etcdctl defrag, etcdctl alarm disarm"
    return finding(
        name="etcd alarms",
        state=", ".join(names) or "none",
        passed=not names,
        severity=Severity.ERROR,
        meaning=meaning,
        fix=fix,
    )


async def _history(etcd: EtcdClient, key: bytes, revision: int, size_bytes: int) -> Finding:
    """Check whether etcd compacts its history and has enough space."""
    uncompacted = revision > REVISIONS_MAX and await _has_revision(etcd, key, revision - REVISIONS_MAX)
    state = f"revision {revision}, {size_bytes >> 20} MiB"
    if uncompacted:
        state += ", not compacted recently"
    meaning = "etcd retains every version of every row until it runs out of space and rejects writes"
    return finding(
        name="etcd history",
        state=state,
        passed=not uncompacted and size_bytes < SPACE_BYTES,
        severity=Severity.WARNING,
        meaning=meaning,
        fix=COMPACTION,
    )


async def _has_revision(etcd: EtcdClient, key: bytes, revision: int) -> bool:
    try:
        await etcd.call("/v3/kv/range", {"key": key, "revision": str(revision), "count_only": True})
    except EtcdError:
        return False
    return True


async def _round_trip(etcd: EtcdClient, key: bytes) -> Finding:
    """Check the fastest of a few quorum reads, which approximates the cost of a commit without its fsync."""
    best_s = 1e9
    try:
        for _ in range(ROUND_TRIPS):
            started = time.monotonic()
            await etcd.call("/v3/kv/range", {"key": key, "count_only": True})
            best_s = min(best_s, time.monotonic() - started)
    except EtcdError as error:
        return Finding("etcd round trip", Severity.ERROR, str(error), "nodes cannot read their ledgers")
    meaning = "every submission and task start waits for several round trips"
    fix = "run etcd closer to the nodes, on disks with fast fsync"
    return finding(
        name="etcd round trip",
        state=f"{best_s * 1000:.1f} ms",
        passed=best_s < ROUND_TRIP_S,
        severity=Severity.NOTE,
        meaning=meaning,
        fix=fix,
    )
