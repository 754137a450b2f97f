"""The words for a service's state. The API adds them to its documents, and all clients print them."""

from typing import Any

from fofoca.documents import ServiceDocument


def describe(service: ServiceDocument, *, is_paused: bool = False) -> dict[str, Any]:
    """Return the fields `status`, `reason`, `serving` and `readiness`. `is_paused` refers to a failed update."""
    instances = service["instances"]
    serving = min(service["replicas"], sum(instance["ready"] for instance in instances))
    readiness = f"{serving} of {service['replicas']} instances ready"
    if any(instance["version"] != service["version"] for instance in instances):
        readiness += f", {service['ready']} updated"
    return {
        "status": _status(service, is_paused=is_paused),
        "reason": _reason(service),
        "serving": serving,
        "readiness": readiness if service["replicas"] else "",
    }


def described(service: ServiceDocument) -> ServiceDocument:
    """Return a document with the fields of `describe`, even if it is from an agent of release 0.10."""
    return service if service.get("status") else service | describe(service)  # type: ignore[return-value]


def is_stopping(service: ServiceDocument) -> bool:
    """Return whether a service was scaled to zero and still has instances that have not exited."""
    return not service["replicas"] and bool(service["leaving"] or service["instances"])


def _status(service: ServiceDocument, *, is_paused: bool) -> str:
    if not service["replicas"]:
        if "final_failure" in service or service["state"] == "failed":
            return "failed"
        return "stopping" if is_stopping(service) else "stopped"
    if is_paused:
        return "failed, paused"
    if service["instances"] and all(instance.get("paused") for instance in service["instances"]):
        return "paused"
    if service["state"] == "degraded" and not service["ready"]:
        # A failed host looks like a frozen agent, whose instances still serve.
        return "down (unconfirmed)" if service.get("unconfirmed") else "down"
    return service["state"]


def _reason(service: ServiceDocument) -> str:
    """Return the latest cause of trouble. An earlier version's failure does not explain a later version's state."""
    update_failure = service.get("update_failure", "")
    if update_failure and service["state"] == "updating":
        return f"deployment of version {service['version']} failed: {update_failure}"
    failed = service["failed_version"] or 0
    is_latest = failed > service["version"] and failed >= max(service["versions"], default=0)
    rollback = f"deployment of version {failed} failed: {service['failed_reason']}" if is_latest else ""
    reasons = (
        "" if service["state"] == "degraded" else rollback,
        *(instance["reason"] for instance in service["instances"]),
        service["doing"] if service["replicas"] else "",
        service.get("final_failure", ""),
        update_failure,
        rollback,
    )
    return next(filter(None, reasons), "")
