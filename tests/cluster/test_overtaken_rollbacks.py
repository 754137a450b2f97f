"""A rollback that reacts to a failed deployment must not undo the deployment that was queued behind it."""

from cluster.operations import DEPLOYMENT, ROLLBACK, Operation, is_rollback_overtaken

FAILURE = {"code": "unhealthy"}


def finished(kind: str, created_unix_s: float, finished_unix_s: float, error: dict | None = None) -> Operation:
    return Operation(
        id=f"{kind}-{created_unix_s}",
        owner="ana",
        kind=kind,
        subject="shop",
        targets=("shop",),
        node="n1",
        rules=(),
        created_unix_s=created_unix_s,
        finished_unix_s=finished_unix_s,
        error=error,
    )


def test_each_failed_deployment_accounts_for_one_rollback() -> None:
    history = [
        finished(DEPLOYMENT, 0, 10, FAILURE),
        finished(DEPLOYMENT, 1, 20, FAILURE),
        finished(DEPLOYMENT, 2, 30),
        finished(ROLLBACK, 11, 31),
    ]
    assert is_rollback_overtaken(history, 40)
    history.append(finished(ROLLBACK, 40, 41))
    assert not is_rollback_overtaken(history, 50)
