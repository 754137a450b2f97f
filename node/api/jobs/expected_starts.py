"""Serve the expected start times of waiting jobs."""

from typing import Any, Literal

import msgspec

from node.api.framework.forward import at_leader, job_id
from node.api.framework.parameters import Parameter
from node.api.framework.request import RequestContext
from node.api.framework.routes import ResponseType, route
from node.base.errors import InvalidValue
from node.driver.start_forecasts import StartForecasts

IDS_MAX = 1_000


class ExpectedStartDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The seconds until a job's next task is expected to start, with a likely range.

    Without `latest_in_s`, the range is open. `note` has a caveat, or the reason why there is no time.
    """

    job: int
    start_in_s: float | None
    earliest_in_s: float | None
    latest_in_s: float | None
    note: str


class ExpectedStartsDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The part of the latest forecast that is still valid. The next one is expected in `refresh_in_s`."""

    status: Literal["ready", "computing", "off"]
    age_s: float | None
    refresh_in_s: float | None
    jobs: list[ExpectedStartDocument]


@route(
    "GET /v1/queue/starts",
    Parameter("ids", "string", "only these job IDs, such as `1001,2004`"),
    responses=(ResponseType(ExpectedStartsDocument),),
)
async def show(context: RequestContext, *, forecasts: StartForecasts) -> Any:
    """Show when waiting jobs are expected to start. Users see only their own jobs."""
    ids = _parse_ids(context.text("ids"))

    async def handle_locally() -> ExpectedStartsDocument:
        owner = None if context.principal.operator else context.principal.name
        current = await forecasts.current(ids, owner)
        jobs = [
            ExpectedStartDocument(
                job=row.job,
                start_in_s=row.start_s,
                earliest_in_s=row.earliest_s,
                latest_in_s=row.latest_s,
                note=row.note,
            )
            for row in current.starts
        ]
        return ExpectedStartsDocument(
            status=current.status, age_s=current.age_s, refresh_in_s=current.refresh_in_s, jobs=jobs
        )

    if not forecasts.is_enabled:
        return await handle_locally()
    return await at_leader(context, handle_locally)


def _parse_ids(text: str) -> set[int]:
    words = [word for word in text.split(",") if word]
    if len(words) > IDS_MAX:
        raise InvalidValue("ids", text[:80], f"Use a comma-separated list of at most {IDS_MAX:,} job IDs.")
    return set(map(job_id, words))
