"""Generate the definitions of jobs, services and projects from the option table."""

import copy
import json
import re
from collections.abc import Sequence
from typing import Any

import msgspec

from node.api.schema.job_schema import JobBody, job_spec
from node.api.workloads.service_routes import ServiceBody
from node.base.errors import InvalidValue
from scheduler.model.errors import InvalidSpec
from scheduler.model.options import OPTIONS, SERVICE_OPTIONS
from scheduler.model.validate import validate
from tests.simulation.workload import vocabulary
from tests.simulation.workload.features import EXCLUDED_OPTIONS
from tests.simulation.workload.values import UNKNOWN_JOB, Values, type_info

Body = dict[str, Any]
OPTION_FIELDS = tuple(
    dict.fromkeys(row.field for row in (*OPTIONS, *SERVICE_OPTIONS) if not row.field.startswith(EXCLUDED_OPTIONS))
)
MISTAKE_SHARE = 0.02


def is_valid(body: Body, kind: type[JobBody]) -> bool:
    if kind is ServiceBody:
        if body.keys() & {"array", "time_limit_s"}:
            return False
        body = body | {"kind": "service"}
    text = re.sub(r'"\$[^"]+"', UNKNOWN_JOB, json.dumps(body))
    try:
        validate(job_spec(msgspec.json.decode(text, type=kind), ""))
    except InvalidSpec, InvalidValue, msgspec.ValidationError:
        return False
    return True


def _as_sweep(body: Body) -> Body:
    """Take the command's last word from a table. The rows spell the same number with more and more leading zeros."""
    *words, number = body["argv"]
    rows = {"columns": ["number"], "values": [["0" * index + number] for index in range(1, 61)]}
    return body | {"argv": [*words, "{number}"], "array": "1-60", "rows": rows}


class Bodies:
    """A source of definitions that use the given fields of the option table."""

    def __init__(self, values: Values, fields: Sequence[str]) -> None:
        self._values = values
        self._fields = fields
        self._option_share = min(values.choose((0.4, 0.8)), 4 / len(fields))
        self._job_sizes = values.choose(((100, 500), (500, 1000, 2000), (2000, 2000, 4000), (500, 1000, 64_000)))
        self._replicas_share = values.choose((0.0, 0.5, 0.9))
        self._releases = 0

    def job(self) -> Body:
        body = self._with_options(JobBody, vocabulary.BATCH_COMMANDS, self._job_sizes)
        if body.get("array") in ("0-11", "0-59") and "argv" in body:
            body["argv"] = self._values.choose(vocabulary.SHORT_COMMANDS).split()
        if "retries" in body and "argv" in body and self._values.chance(0.5):
            body["argv"] = ["sleep", "1", "3"]
        return _as_sweep(body) if body.get("array") == "0-59" and body["name"] == "beta" and "argv" in body else body

    def service(self) -> Body:
        body = self._with_options(ServiceBody, vocabulary.SERVICE_COMMANDS, (100, 100, 500))
        self._releases += 1
        body["env"] = {"RELEASE": str(self._releases)}
        if self._values.chance(self._replicas_share):
            body["replicas"] = self._values.choose((1, 2, 3, 3))
        if self._values.chance(0.1):
            body["at_once"] = 2
        return body

    def project(self) -> Body:
        services = []
        if self._values.chance(0.5):
            awaited = self._values.choose(("service_started", "service_healthy"))
            services.append({"name": "db", "definition": self.service(), "awaited": awaited})
        if self._values.chance(0.5):
            command = self._values.choose(("sleep 2", "sleep 20", "sleep 20", "sleep 2 1"))
            definition = {"image": "busybox", "argv": command.split(), "cpu_milli": 100}
            services.append({"name": "migrate", "definition": definition, "awaited": "service_completed_successfully"})
        earlier = [service["name"] for service in services]
        services.append({"name": "front", "definition": self.service(), "depends_on": earlier})
        return {"services": services}

    def workflow(self) -> Body:
        steps: Body = {}
        for name in ("fetch", "train", "report"):
            needs = [earlier for earlier in steps if self._values.chance(0.6)]
            steps[name] = {"job": self.job() | {"name": name}, "needs": needs}
        return {"jobs": steps}

    def _with_options(self, kind: type[JobBody], commands: Sequence[str], sizes: Sequence[int]) -> Body:
        values = self._values
        body = {"image": "busybox", "argv": values.choose(commands).split(), "cpu_milli": values.choose(sizes)}
        if kind is JobBody:
            body["name"] = values.choose(vocabulary.VALUES["name"])
        for field in self._fields:
            if not values.chance(self._option_share):
                continue
            extended = copy.deepcopy(body)
            values.set_field(extended, type_info(kind), field)
            if field in ("arguments", "script.text"):
                extended.pop("argv", None)
            # The agent resolves and encrypts secrets before it validates a job.
            if field in ("files.secrets", "files.configs") or is_valid(extended, kind) or values.chance(MISTAKE_SHARE):
                body = extended
        return body
