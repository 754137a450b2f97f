"""Read the files of a Slurm site for `fofoca slurm import`."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from fofoca.documents import NodeDocument
from fofoca_cli.slurm.associations import AccountTree
from fofoca_cli.slurm.limit_words import with_fields
from fofoca_cli.slurm.site_import.account_dump import Settings, attach_to_root, read_dump
from fofoca_cli.slurm.site_import.hazard import Hazard, Loss
from fofoca_cli.slurm.site_import.live_import import add_live_rules, close_references
from fofoca_cli.slurm.site_import.node_import import add_default_memory, add_shards, missing_nodes
from fofoca_cli.slurm.site_import.slurm_conf import DEFAULT_MEMORY
from fofoca_cli.slurm_files import read_site
from fofoca_cli.support.exit_codes import CommandError
from node.base.errors import InvalidValue
from node.base.plain_text import printable
from scheduler.model.risk import Risk, RiskCode
from sim.text_files import read_text

DEFAULT_MEMORY_FIELDS = frozenset(DEFAULT_MEMORY.values())
OWN_FIELDS = ("default_for_services", "sandbox")
"""The fields of a partition that have no equivalent in slurm.conf."""


def site_settings(
    conf: str, dump: str | None, qos: str | None, tree: AccountTree, nodes: Sequence[NodeDocument] = ()
) -> tuple[Settings, list[str]]:
    """Return a site's settings merged with the cluster's own, and what they lack. Raises CommandError."""
    site = read_site(conf, assoc=None, qos=qos)
    imported = {}
    for setting in site.settings:
        if setting["kind"] != "account":
            key = setting.pop("kind"), setting.pop("name")
            imported[key] = setting
    path = conf  # The file that is being read, for error messages.
    try:
        skipped = [*add_live_rules(site, imported), *_retained_rules(site.rules, imported, tree)]
        skipped += add_default_memory(site, imported, tree, nodes)
        skipped += add_shards(site, imported)
        skipped += missing_nodes(site, nodes)
        settings: Settings = {
            (kind, name): _merged(kind, tree.fields(kind, name), fields) for (kind, name), fields in imported.items()
        }
        skipped += _retained_fields(imported, settings)
        if dump is not None:
            path = dump
            all_settings = {**tree.settings, **settings}
            merged = ({"kind": kind, "name": name, **fields} for (kind, name), fields in all_settings.items())
            dump_settings, notes = read_dump(read_text(dump), AccountTree(merged))
            settings = settings | dump_settings
            skipped = skipped + notes
    except InvalidValue as error:
        raise CommandError(f"{path}: {error}") from None
    if site.rules.get("preempttype", "").lower() != "preempt/qos":
        for (_, qos_name), fields in settings.items():
            if fields.pop("preempts", None):
                skipped.append(f"the Preempt list of QOS {qos_name} (PreemptType is not preempt/qos)")
    has_members = any(kind == "association" for kind, _ in (*settings, *tree.settings))
    if settings["policy", "default"]["require_association"] and not has_members:
        skipped.append(Hazard("the accounts, without which no user can submit a job (add --sacctmgr-dump FILE)"))
    skipped += _ensure_default_partition(settings, tree)
    skipped += close_references(settings, tree.settings)
    attach_to_root(settings, tree)
    if any(kind == "partition" and fields["default"] for (kind, _), fields in settings.items()):
        for name in tree.names("partition"):
            if ("partition", name) not in settings:
                settings["partition", name] = tree.fields("partition", name) | {"default": False}
    skipped += _refused_services(settings, tree)
    return settings, skipped


def _retained_fields(imported: Settings, settings: Settings) -> list[str]:
    """Return notes about the fields that the merged `settings` have although the import lacks them."""
    notes: list[str] = []
    for (kind, name), fields in imported.items():
        retained = [
            field for field, value in settings[kind, name].items() if value and field not in (*fields, *OWN_FIELDS)
        ]
        for switch in ("preemptible", "requeue"):
            if settings[kind, name].get(switch) is False and switch not in fields:
                notes.append(Loss(f"partition {name}: {switch}=true (an import removes nothing, so set it yourself)"))
        if kind == "partition" and retained:
            notes.append(f"partition {name}: the absence of {', '.join(retained)} (an import removes nothing)")
    return notes


def _refused_services(settings: Settings, tree: AccountTree) -> Iterator[Hazard]:
    """Yield a note if services would use a partition with a maximum time, which refuses them."""
    partitions = {name: fields for (kind, name), fields in {**tree.settings, **settings}.items() if kind == "partition"}
    if any(fields.get("default_for_services") for fields in partitions.values()):
        return
    advice = "To allow them, run `fofoca settings set partition/services default_for_services=true`"
    for name, fields in partitions.items():
        if fields.get("default") and fields.get("time_limit_max_s"):
            yield Hazard(f"a partition for services (the MaxTime of {name} refuses them. {advice})")


def format_differences(skipped: Sequence[str]) -> Iterator[str]:
    """Yield the lines that list the differences from Slurm, with the hazards first."""
    hazards = [note for note in skipped if isinstance(note, Hazard)]
    others = [note for note in skipped if not isinstance(note, Hazard)]
    for heading, notes in (
        ("Differences that can kill, repeat or block jobs:", hazards),
        ("Other differences:", others),
    ):
        if notes:
            yield heading
            yield from (f"not imported: {note}" for note in notes)
            yield ""


def import_risks(skipped: Sequence[str]) -> Iterator[Risk]:
    """Yield a risk if jobs can lose work because of the differences."""
    if losses := [note.partition(" (")[0] for note in skipped if isinstance(note, Loss)]:
        danger = f"Jobs can be killed, repeated or set up differently, because the import omits: {'; '.join(losses)}."
        yield Risk(RiskCode.SLURM_DIFFERENCES, printable(danger), "Follow the advice in the list above.")


def import_warnings(settings: Settings) -> Iterator[str]:
    """Yield a warning for each imported rule that works as in Slurm, but can lose work."""
    names = [f"{kind}/{name}" for (kind, name), fields in settings.items() if fields.get("preempt_notice_s")]
    if names and settings.get(("preemption", "default"), {}).get("mode") == "requeue":
        yield (
            f"warning: GraceTime in {', '.join(names)} terminates a preempted job's steps but not its script. "
            "As in Slurm, a script that then exits with 0 is COMPLETED and is not requeued. "
            "Use `srun ... || exit` or `set -e` in such scripts."
        )


def _ensure_default_partition(settings: Settings, tree: AccountTree) -> Iterator[str]:
    """Choose a default partition if there is none. A job without a partition could use the nodes of all of them."""
    imported = {name: fields for (kind, name), fields in settings.items() if kind == "partition"}
    earlier_defaults = [name for name in tree.names("partition") if tree.fields("partition", name).get("default")]
    has_default = any(partition["default"] for partition in imported.values())
    if imported and not has_default and set(earlier_defaults) <= imported.keys():
        name = next(iter(earlier_defaults or imported))
        imported[name]["default"] = True
        yield f"the lack of a default partition (jobs without a partition use {name}, instead of being rejected)"


def _retained_rules(rules: Mapping[str, str], imported: Settings, tree: AccountTree) -> Iterator[str]:
    """Keep the cluster-wide rules that the file lacks, and yield a note for each."""
    if tree.fields("policy", "default").get("require_association") and "accountingstorageenforce" not in rules:
        imported["policy", "default"]["require_association"] = True
        yield "the absence of AccountingStorageEnforce (an import removes nothing, so require_association stays)"
    policy = tree.fields("policy", "default")
    for directive, field, current_s in (
        ("KillWait", "stop_grace_max_s", policy.get("stop_grace_max_s")),
        ("SlurmdTimeout", "batch_lost_grace_s", policy.get("batch_lost_grace_s") or None),
    ):
        if directive.lower() in rules or current_s is None:
            continue
        if imported["policy", "default"].pop(field) != current_s:
            yield f"the absence of {directive} (an import removes nothing, so {field} stays {current_s:g})"
    mode = tree.fields("preemption", "default").get("mode", "off")
    if mode != "off" and "mode" not in imported.get(("preemption", "default"), {}):
        yield Loss(f"the absence of preemption (an import removes nothing, so preemption/default keeps mode={mode})")


def _merged(kind: str, fields: dict[str, Any], imported: dict[str, Any]) -> dict[str, Any]:
    """Return a setting with the imported fields. Rules that an operator has added remain."""
    if kind == "preemption" and fields.get("by_qos"):  # It would disable preemption by partition.
        return fields | {"by_qos": False} | imported
    if kind != "partition" or not fields:
        return with_fields(fields, imported)
    if imported.keys() & DEFAULT_MEMORY_FIELDS:  # A partition can have only one kind of default.
        fields = {name: value for name, value in fields.items() if name not in DEFAULT_MEMORY_FIELDS}
    sizes = (name for name in ("job_resources_max", "job_resources_min") if name in imported)
    merged = {name: fields.get(name, {}) | imported[name] for name in sizes}
    return fields | {"constraints": []} | imported | merged
