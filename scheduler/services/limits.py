"""Find the limits that keep a service's new instances waiting, however many old instances stop."""

from scheduler.model.errors import InvalidSpec, OperationNotAllowed
from scheduler.model.service import Service
from scheduler.services.instance_spec import instance_spec
from scheduler.settings.job_limits import describe_exceeded_quotas
from scheduler.settings.job_policy import JobPolicy


def exceeded_limit(policy: JobPolicy, service: Service, unix_s: float) -> str:
    """Describe a setting that forbids even one instance of the desired version, or return ""."""
    if policy.settings.empty or service.spec_of(service.version) is None:
        return ""
    try:
        queued = policy.apply(service.owner, instance_spec(service, service.version), unix_s)
    except (InvalidSpec, OperationNotAllowed) as error:
        return str(error)
    return next(describe_exceeded_quotas(policy.settings, service.owner, queued), "")
