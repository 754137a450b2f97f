"""Read the two sides of `fofoca sim compare`."""

import copy
import re
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

lazy from msgspec.structs import replace

from fofoca_cli.sim.changes import Changes, Study, begin_study, describe_changes
from fofoca_cli.sim.compare_builtin import with_builtin_scheduler
from fofoca_cli.sim.compare_gaps import describe_differences
from fofoca_cli.sim.description import Description
from fofoca_cli.sim.loader import TABLES_IGNORED, load_description
from fofoca_cli.sim.progress import is_same_file
from fofoca_cli.support.exit_codes import CommandError
from scheduler.model.errors import InvalidSpec
from scheduler.model.setting_checks import check_setting
from scheduler.model.settings import Account, AnySetting, Association, Partition
from scheduler.placement.fit import first_unmet
from scheduler.settings.job_policy import NODE
from sim.planning.live_snapshot import SNAPSHOT_BYTES_MAX
from sim.purchase.offers import Offer
from sim.text_files import read_text
from sim.traces.batch import NO_RULES
from sim.traces.batch_trace import BatchTrace

LIVE = "live"
HEADER_LINES_MAX = 10
"""The header of a table can follow a title."""
_FILE_KINDS = {"cluster": "the nodes", "settings": "settings", "assoc": "associations", "qos": "QOS"}


class Sides(NamedTuple):
    study: Study
    before: str
    after: str
    change: str
    """The difference between the sides, in words."""


def load_sides(
    before: str, after: str | None, changes: Changes, report: str | None, offers: Sequence[Offer] = ()
) -> Sides:
    """Read both sides. Raises CommandError if one is invalid, or if `report` would overwrite one of their files."""
    before_files = _files_of(before)
    if "cluster" not in before_files:
        raise CommandError(f"{before} describes no nodes. Add a cluster, as in cluster.toml,{before} or live,{before}.")
    after_files = before_files if after is None else before_files | _files_of(after)
    for path in (*before_files.values(), *after_files.values()):
        if report is not None and is_same_file(path, report):
            raise CommandError(f"--report: Cannot write {report}, because it is an input. Choose another name.")
    first = _load(before_files)
    if after_files == before_files:
        second = first._replace(findings=copy.deepcopy(first.findings))
    else:
        second = _load(after_files)
        if _is_cluster_file(second) and not _is_cluster_file(first) and "settings" not in after_files:
            second = _with_inherited_rules(second, first)
    has_same_file = "settings" in before_files and before_files["settings"] == after_files["settings"]
    if has_same_file and second.replaced_settings and dict(second.replaced_settings) != dict(first.replaced_settings):
        gap = f"the settings in {after_files['cluster']} ({after_files['settings']} replaces them)"
        second = second._replace(not_simulated=(*second.not_simulated, gap))
    first.findings.path = "before"
    second.findings.path = "after"
    phrases = describe_changes(changes)
    change = ", ".join([*describe_differences(first, second), *phrases]) or "the same nodes and settings"
    study = begin_study(first, changes, second, offers)
    first, second = with_builtin_scheduler([first, study.proposed])
    after_name = ",".join(after_files.values())
    if phrases:
        after_name += f" with {', '.join(phrases)}"
    return Sides(study._replace(recorded=first, proposed=second), before, after_name, change)


def _files_of(side: str) -> dict[str, str]:
    """Return the files of a side by their kind."""
    files: dict[str, str] = {}
    for path in [side] if Path(side).is_file() else filter(None, side.split(",")):
        kind = _kind_of(path)
        if kind in files:
            raise CommandError(f"Both {files[kind]} and {path} describe {_FILE_KINDS[kind]}. Use one on each side.")
        files[kind] = path
    return files


def _kind_of(path: str) -> str:
    if path == LIVE or Path(path).is_fifo():  # A pipe can be read only once.
        return "cluster"
    text = read_text(path, SNAPSHOT_BYTES_MAX).lstrip()
    if re.match(r"\[\s*[{\]]", text):
        return "settings"
    if text.startswith("{"):
        return "cluster"
    for line in text.splitlines()[:HEADER_LINES_MAX]:
        if "=" in line or "#" in line:
            continue
        columns = {column.strip('" ') for column in re.split(r"[|,;\t]", line.lower())}
        if {"account", "user"} <= columns:
            return "assoc"
        if "name" in columns:
            return "qos"
    return "cluster"


def _load(files: dict[str, str]) -> Description:
    path = None if files["cluster"] == LIVE else files["cluster"]
    return load_description(
        path,
        settings=files.get("settings"),
        assoc=files.get("assoc"),
        qos=files.get("qos"),
        tables_advice="write the side as slurm.conf,ASSOCIATIONS,QOS",
        as_operated=True,
    )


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
    after.findings.assume("the settings are those of BEFORE, and a partition that had all nodes still has all")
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
