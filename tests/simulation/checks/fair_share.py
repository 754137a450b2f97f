"""Checks of the reported fair share against the hosts' containers and the manual's formula."""

import math
from collections import Counter

from scheduler.model.settings import Account, Association, Qos, User
from sim.checks.policy import Settings, account_names
from tests.simulation.checks.model import Job, Snapshot, end_of
from tests.simulation.checks.registry import Evidence, check_of, verdict

GIB = 1 << 30
TOLERANCE = 0.06
"""Usage decays from the middle of its day, and the agents measure run times slightly differently."""
Owner = tuple[str, str]
"""An account and a user."""


def _rate(state: Snapshot, job: Job) -> float:
    request = job.spec.request
    amounts = {"cpu": request.cpu_milli / 1000, "memory": request.memory_bytes / GIB, "gpu": request.get("gpu")}
    rate = max(amounts["cpu"], amounts["memory"] / 4)
    if weights := state.partition(job).billing or state.ranking.billing:
        rate = sum(weight * amounts[name] for name, weight in weights.items())
    return rate * state.settings.get(f"qos/{job.spec.queueing.qos}", Qos()).usage_factor


@check_of("shares")
def fair_share_counts_real_usage(evidence: Evidence):
    """The workload requests the shares only after the cluster has been idle for longer than a report's age."""
    model = evidence.model
    for report in model.successes("GET /v1/shares"):
        state = Snapshot(model, report.sent_unix_s)
        half_life_s = state.ranking.half_life_s
        real: Counter[Owner] = Counter()
        for run in (run for run in model.runs if end_of(run) < state.unix_s):
            job = model.jobs[run.job]
            owner = (job.spec.queueing.account, job.owner)
            usage_s = _rate(state, job) * (end_of(run) - run.started_unix_s)
            real[owner] += usage_s * 0.5 ** ((state.unix_s - run.started_unix_s) / half_life_s)
        reported = Counter({(row["account"], row["user"]): row["usage_s"] for row in report.document["shares"]})
        for owner, usage_s in real.items():
            text = f"{owner} has the usage {reported[owner]:.1f} instead of {usage_s:.1f}"
            yield verdict(math.isclose(reported[owner], usage_s, rel_tol=TOLERANCE), state.unix_s, text)


def _shares(settings: Settings, name: str) -> int:
    if name.startswith("account/"):
        return settings.get(name, Account()).shares
    user = settings.get(f"user/{name.partition(':')[2]}", User())
    return settings.get(name, Association()).shares or user.shares


def _factor(settings: Settings, usage: dict[Owner, float], owner: Owner) -> float:
    paths = {
        (account, user): (*reversed(account_names(settings, account)), f"association/{account}:{user}")
        for account, user in usage
    }
    ratios = []
    for depth, name in enumerate(paths[owner]):
        siblings: Counter[str] = Counter()
        for other, path in paths.items():
            if path[:depth] == paths[owner][:depth]:
                siblings[path[depth]] += usage[other]
        share = _shares(settings, name) / sum(_shares(settings, sibling) for sibling in siblings)
        ratios.append(siblings[name] / siblings.total() / share)
    top, *sub_accounts, user = ratios
    return 2 ** -(top * math.prod((1 + ratio) / 2 for ratio in sub_accounts) + user)


@check_of("shares")
def fair_share_follows_the_formula(evidence: Evidence):
    for report in evidence.model.successes("GET /v1/shares"):
        settings = evidence.model.settings.at(report.sent_unix_s)
        rows = {(row["account"], row["user"]): row for row in report.document["shares"] if row["user"]}
        usage = {owner: row["usage_s"] for owner, row in rows.items() if row["usage_s"]}
        for owner, row in rows.items():
            factor = _factor(settings, usage, owner) if owner in usage else row["factor"]
            text = f"{owner} has the factor {row['factor']} instead of {factor}"
            yield verdict(math.isclose(row["factor"], factor, abs_tol=0.002), report.sent_unix_s, text)
