"""Read the two sides of `fofoca sim compare`."""

import copy
from collections.abc import Sequence
from typing import NamedTuple

lazy from msgspec.structs import replace

from fofoca_cli.sim.changes import Changes, Study, begin_study, describe_changes
from fofoca_cli.sim.cluster_files import ClusterFiles, parse_files
from fofoca_cli.sim.compare_builtin import with_builtin_scheduler
from fofoca_cli.sim.compare_gaps import describe_differences
from fofoca_cli.sim.description import Description
from fofoca_cli.sim.loader import TABLES_IGNORED, load_description
from fofoca_cli.support.exit_codes import CommandError
from scheduler.model.errors import InvalidSpec
from scheduler.model.setting_checks import check_setting
from scheduler.model.settings import Account, AnySetting, Association, Partition
from scheduler.placement.fit import first_unmet
from scheduler.settings.job_policy import NODE
from sim.purchase.offers import Offer
from sim.traces.batch import NO_RULES
from sim.traces.batch_trace import BatchTrace


class Sides(NamedTuple):
    study: Study
    after: str
    """The name of the second side, or "" if there is neither a second cluster nor a change."""
    change: str
    """The difference between the sides, in words."""


def load_sides(
    before: ClusterFiles, after: str | None, alternatives: Sequence[Changes], offers: Sequence[Offer] = ()
) -> list[Sides]:
    """Read both sides, and apply each set of changes to the second. Raises CommandError if a side is invalid."""
    if before.cluster is None:
        raise CommandError("There is no cluster. Specify the one that ran the jobs, such as slurm.conf or live.")
    files = parse_files(after).replacing(before)
    first = load_description(before, as_operated=True)
    if files == before:
        second = first._replace(findings=copy.deepcopy(first.findings))
    else:
        second = load_description(files, as_operated=True)
        if _is_cluster_file(second) and not _is_cluster_file(first) and not files.settings:
            second = _with_inherited_rules(second, first)
    has_same_file = before.settings and before.settings == files.settings
    if has_same_file and second.replaced_settings and dict(second.replaced_settings) != dict(first.replaced_settings):
        gap = f"the settings in {files.cluster} ({files.settings} replaces them)"
        second = second._replace(not_simulated=(*second.not_simulated, gap))
    first.findings.path = "before"
    second.findings.path = "after"
    differences = describe_differences(first, second)
    studies = [begin_study(first, changes, second, offers) for changes in alternatives]
    first, *futures = with_builtin_scheduler([first, *(study.proposed for study in studies)])
    sides = []
    for study, future in zip(studies, futures, strict=True):
        phrases = describe_changes(study.changes)
        change = ", ".join([*differences, *phrases]) or "the same nodes and settings"
        name = f"{files} with {', '.join(phrases)}" if phrases else str(files) if after else ""
        sides.append(Sides(study._replace(recorded=first, proposed=future), name, change))
    return sides


def _is_cluster_file(description: Description) -> bool:
    return description.live is None and description.site is None


def _with_inherited_rules(after: Description, before: Description) -> Description:
    """Give a cluster file, which cannot contain settings, those of a slurm.conf or a snapshot."""
    settings = dict(before.settings)
    labels = [{NODE: spec.name, **dict(spec.labels)} for spec in before.nodes.specs]
    for name, setting in before.settings:
        if isinstance(setting, Partition) and not any(first_unmet(setting.constraints, node) for node in labels):
            settings[name] = replace(setting, constraints=())
    after.findings.retract(TABLES_IGNORED)
    after.findings.assume("the settings are those of CLUSTER, and a partition that had all nodes still has all")
    if before.live is not None:
        after.findings.assume("the cluster file replaces the snapshot's policies and ratios, and has no services")
    return after._replace(
        settings=list(settings.items()),
        slurm=before.slurm if after.slurm == NO_RULES else after.slurm,
        site=before.site,
        not_simulated=before.not_simulated,
    )


def with_recorded_accounts(descriptions: Sequence[Description], source: BatchTrace) -> Sequence[Description]:
    """Define all accounts of the history, if a slurm.conf without associations has rules for some of them.

    Otherwise a rule for one account would also change the fair-share tree.
    """
    kinds = {type(setting) for description in descriptions for _, setting in description.settings}
    if Account not in kinds or Association in kinds or not all(description.site for description in descriptions):
        return descriptions
    source.bad.assume("the accounts are those of the history, with equal shares and without sub-accounts")
    recorded: dict[str, AnySetting] = {}
    for account in sorted({job.account for job in source.workload.details} - {""}):
        try:
            check_setting(f"account/{account}", Account())
        except InvalidSpec:
            source.bad.assume("jobs run without an account whose name is not valid in Fofoca", account)
        else:
            recorded[f"account/{account}"] = Account()
    completed = []
    for description in descriptions:
        settings = recorded | dict(description.settings)
        completed.append(description._replace(settings=list(settings.items())))
    return completed
