"""Describe the options of sbatch, srun and salloc that are accepted but have no effect, or only a partial one."""

from collections.abc import Iterator, Mapping, Sequence

from fofoca.documents import NodeDocument
from fofoca_cli.slurm.options.grammar import ignored_mail_types
from fofoca_cli.slurm.options.option_parser import OptionSupport, OptionTable

NETWORKS = ("host", "bridge", "none")
"""The --network values that Fofoca uses. Other values configure switches in Slurm."""
HINTS = ("nomultithread", "multithread", "compute_bound")
UNSENT_MAIL_TYPES = ("TIME_LIMIT_90", "TIME_LIMIT_80", "TIME_LIMIT_50", "STAGE_OUT", "ARRAY_TASKS")
NEED_NODE_SUPPORT = ("hint", "threads-per-core", "switches")
"""The options whose effect depends on the configuration of the nodes."""


def ignored_options(options: Mapping[str, str], table: OptionTable) -> list[str]:
    """Return a warning for each option or value of a new job that has no effect."""
    given = (table.options[name] for name in options)
    warnings = [
        f"--{option.name} is ignored: {option.why}" for option in given if option.meaning is OptionSupport.IGNORED
    ]
    return [*warnings, *value_warnings(options)]


def value_warnings(options: Mapping[str, str]) -> Iterator[str]:
    """Yield a warning for each value that is ignored completely or in part."""
    if "network" in options and options["network"] not in NETWORKS:
        yield f"--network={options['network']} is ignored: the supported values are {', '.join(NETWORKS)}"
    if "hint" in options and options["hint"] not in HINTS:
        yield f"--hint={options['hint']} is ignored: the supported values are {', '.join(HINTS)}"
    _, *within_node = options.get("distribution", "").lower().replace(",", ":").split(":")
    if not {"*", "block"}.issuperset(within_node):
        yield f"--distribution={options['distribution']} is ignored in part: a node's tasks get consecutive cores"
    first, comma, _ = options.get("reservation", "").partition(",")
    if comma:
        yield f"--reservation={options['reservation']} is ignored in part: the job uses only {first}"
    if options.get("exclusive"):
        yield f"--exclusive={options['exclusive']} is ignored in part: the job shares its nodes with no other job"
    for word in options.get("mail-type", "").upper().split(","):
        if word in UNSENT_MAIL_TYPES:
            yield f"--mail-type={word} is ignored: no mail is sent for this event"
    for word in ignored_mail_types(options.get("mail-type", "")):
        yield f"--mail-type={word} is ignored: the events are BEGIN, END, FAIL, REQUEUE and ALL"
    if "time-min" in options and "deadline" not in options:
        yield "--time-min is ignored: only a --deadline shortens the time limit"


def node_warnings(options: Mapping[str, str], nodes: Sequence[NodeDocument]) -> Iterator[tuple[str, str]]:
    """Yield the name of each option that the cluster's nodes are not configured for, with a warning."""
    labels = [node["labels"] for node in nodes if node.get("labels")]
    unbound = sum("cpu-binding" not in node_labels for node_labels in labels)
    for name in ("hint", "threads-per-core"):
        if name in options and unbound:
            yield name, f"--{name} is ignored on {unbound} of {len(labels)} nodes: they do not dedicate cores to jobs"
    if "switches" in options and not any("switch" in node_labels for node_labels in labels):
        yield "switches", "--switches is ignored: no node has the label `switch`"
