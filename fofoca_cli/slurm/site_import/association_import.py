"""Import a Slurm site's accounts, users, associations and QOS from the tables that `sacctmgr show` prints."""

from collections import Counter
from collections.abc import Iterable, Mapping

from fofoca_cli.slurm.limit_words import Fields, find_word, set_word
from fofoca_cli.slurm.site_import.slurm_conf import SlurmSite
from node.base.errors import InvalidValue

_LIMITS = ("Priority", "GrpJobs", "GrpTRES", "GrpSubmit", "GrpWall", "GrpTRESMins", "GrpTRESRunMins", "MaxTRES",
           "MaxTRESPerNode", "MaxTRESMins", "MaxWall")  # fmt: skip
ASSOCIATION_NEEDS = ("Account", "User", "Share")
ASSOCIATION_MAY_HAVE = ("Cluster", "Partition", "Par Name", "ParentName", "MaxJobs", "MaxSubmit", "QOS", "Def QOS",
                        *_LIMITS)  # fmt: skip
QOS_NEEDS = ("Name",)
QOS_MAY_HAVE = ("Flags", "Preempt", "UsageFactor", "UsageThres", "MaxTRESPU", "MaxJobsPU", "MaxSubmitPU", "MaxTRESPA",
                "MaxJobsPA", "MaxSubmitPA", "MinTRES", "GraceTime", *_LIMITS)  # fmt: skip
_DEFAULTS = (("UsageFactor", "1.000000"), ("PreemptMode", "cluster"), ("GraceTime", "00:00:00"))
_IDENTITY = ("Account", "User", "Cluster", "Partition", "Name")


def add_qos(site: SlurmSite, rows: Iterable[Mapping[str, str]]) -> None:
    """Add the QOS from the rows of `sacctmgr show qos`. Their priorities are converted with the site's weights."""
    skipped: Counter[str] = Counter()
    added = []
    for row in rows:
        added.append({"kind": "qos", "name": row["Name"], **convert_fields("qos", row, skipped)})
        if requires_reservation(row):
            site.reservation_qos.append(row["Name"])
    highest = max((qos.get("priority", 0) for qos in added), default=0)
    for qos in added:
        slurm_priority = qos.pop("priority", 0)
        points = round(site.qos_points * slurm_priority / (highest or 1))
        if points:
            qos["priority"] = points
    site.settings += added
    site.not_taken = [note for note in site.not_taken if not note.startswith("priorityweightqos=")]
    for reason, count in skipped.items():
        site.skip(f"{count} QOS: {reason}")


def requires_reservation(words: Mapping[str, str]) -> bool:
    return any(word.lower() == "flags" and "requiresreservation" in text.lower() for word, text in words.items())


def close_qos(name: str, fields: Fields) -> str:
    """Make a QOS that requires a reservation accept no jobs, because Fofoca lacks that rule. Return a note."""
    fields["submitted_jobs_max"] = 0
    return f"the reservations that QOS {name} requires (it gets GrpSubmitJobs=0 instead)"


def add_associations(site: SlurmSite, rows: Iterable[Mapping[str, str]]) -> None:
    """Add accounts, users and associations from the rows of `sacctmgr show associations`.

    A user's first account becomes the default account. Call `add_qos` first.
    """
    settings = {(setting["kind"], setting["name"]): setting for setting in site.settings}
    skipped: Counter[str] = Counter()
    for row in sorted(rows, key=lambda row: bool(row.get("Partition"))):
        account = row["Account"]
        user = row["User"]
        cluster = row.get("Cluster") or site.name
        if site.name and cluster.lower() != site.name.lower():
            skipped[f"the cluster is {cluster}, but ClusterName in slurm.conf is {site.name}"] += 1
            continue
        if account in ("", "root"):
            if user not in ("", "root") or any(map(row.get, (*_LIMITS, "MaxJobs", "MaxSubmit"))):
                skipped["users and limits of the root account"] += 1
            continue
        kind, name = ("association", f"{account}:{user}") if user else ("account", account)
        if row.get("Partition"):
            skipped["limits per partition (the user's first association in an account applies to all partitions)"] += 1
            if (kind, name) in settings:
                continue
        settings.setdefault(("account", account), {"kind": "account", "name": account})
        fields = settings[kind, name] = {"kind": kind, "name": name, **convert_fields(kind, row, skipped)}
        if fields.get("qos") == ["normal"] and not settings["account", account].get("qos"):
            del fields["qos"]
        for qos in {*fields.get("qos", ()), fields.get("default_qos", "")} - {"", "normal"}:
            if ("qos", qos) not in settings:
                settings["qos", qos] = {"kind": "qos", "name": qos}
                site.not_taken.append(f"the limits of QOS {qos} (add --qos FILE)")
        if user:
            settings.setdefault(("user", user), {"kind": "user", "name": user, "account": account})
    site.settings = list(settings.values())
    for reason, count in skipped.items():
        noun = "association" if count == 1 else "associations"
        site.not_taken.append(f"{count} {noun}: {reason}")


def convert_fields(kind: str, row: Mapping[str, str], skipped: Counter[str]) -> Fields:
    """Convert a row's columns to a setting's fields, and count the values that have no equivalent in `skipped`."""
    fields: Fields = {}
    for column, value in row.items():
        text = value.removesuffix(".0")
        name = column.replace(" ", "")
        if not text or column in _IDENTITY or (name, text) in _DEFAULTS:
            continue
        if name.lower() in ("share", "fairshare") and text == "0":
            skipped[f"Share={text} (imported as 1)"] += 1
            continue
        try:
            syntax = find_word(kind, name).syntax
        except InvalidValue:
            is_parent_of_association = kind == "association" and name.startswith("Par")
            skipped[column] += 0 if is_parent_of_association else 1
            continue
        if syntax not in ("tres", "flags"):
            set_word(kind, fields, name, "=", text)
        else:
            operator = "+=" if syntax == "flags" else "="
            for part in text.split(","):
                try:
                    set_word(kind, fields, name, operator, part)
                except InvalidValue:
                    skipped[f"{part.partition('=')[0]} of {column}"] += 1
    skipped += Counter()  # Drops the zero counts.
    return {field: value for field, value in fields.items() if value != ""}
