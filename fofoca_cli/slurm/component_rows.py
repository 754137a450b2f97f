"""Present each component of a heterogeneous job as a job of its own, which consists of some of the gang's members."""

from collections.abc import Iterator
from typing import Any, cast

from fofoca_cli.slurm.jobs import ListedComponent, ListedJob
from scheduler.model.ranges import ranges_contain


def components_of(job: ListedJob) -> Iterator[ListedComponent]:
    """Yield a job's components if they are listed separately."""
    first = 0
    for offset, component in enumerate(job["asked"].get("script_components", ())):
        last = first + component["nodes"] - 1
        yield ListedComponent(offset, component.get("id") or job["id"], ((first, last),))
        first = last + 1


def only_component(job: ListedJob, component: ListedComponent) -> ListedJob:
    """Return a job's summary with only the request and the members of one component."""
    request: dict[str, Any] = {**job["asked"], "memory_per_cpu_bytes": 0}
    if sizes := request.pop("components", ()):  # Equal components all have the job's own size.
        member_sizes = [size for size in sizes for _ in range(size.get("nodes", 1))]
        first_member, _ = component.members[0]
        request |= {"extra": {}, **member_sizes[first_member]}
    request |= job["asked"]["script_components"][component.offset]
    members = [task for task in job.get("listed", ()) if ranges_contain(component.members, task["index"])]
    return cast("ListedJob", {**job, "asked": request, "listed": members, "component": component})
