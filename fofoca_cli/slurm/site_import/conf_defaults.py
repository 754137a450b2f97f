"""Slurm's defaults for the keys of slurm.conf, from slurm.conf(5) and `scontrol show config`.

No value is neutral for every key. NONE changes PropagateResourceLimits, and UNLIMITED changes OverTimeLimit. A key is
absent here if it has no default, or if Fofoca does not apply its default, as with MaxArraySize. The import reports
every value of such a key. All keys and values are in lower case.
"""

UNLIMITED = ("unlimited", "infinite", "-1")
_KEYS_BY_SPELLINGS = {
    ("0",): "completewait corespeccount defcpupergpu defmempergpu gracetime healthcheckinterval inactivelimit "
    "jobfileappend killonbadexit memspeclimit acctgathernodefreq extsensorsfreq priorityweightassoc "
    "priorityweightjobsize priorityweightpartition priorityweightqos propagateprioprocess restrictedcorespergpu "
    "resvoverrun vsizefactor",
    ("1",): "fairsharedampeningfactor fastschedule jobrequeue priorityjobfactor weight",
    ("0", "1"): "minnodes",
    ("no", "false", "0"): "accountingstorejobcomment allowspecresourcesusage disablerootjobs exclusivetopo "
    "exclusiveuser hidden lln oversubscribe powerdownonidle priorityfavorsmall reqresv rootonly shared trackwckey "
    "usepam",
    ("all",): "allocnodes allowgroups allowqos",
    ("any",): "healthchecknodestate",
    ("n/a",): "qos",
    ("none",): "cpubind mpidefault priorityusageresetperiod privatedata selecttypeparameters taskpluginparam",
    ("0", "none"): "overtimelimit",
    UNLIMITED: "maxcpuspernode maxcpuspersocket maxnodes",
    (*UNLIMITED, "0"): "maxmempercpu maxmempernode",
    (*UNLIMITED, "none"): "suspendtime",
}
DEFAULTS = {key: spellings for spellings, keys in _KEYS_BY_SPELLINGS.items() for key in keys.split()}
"""All spellings of each key's default."""
SELECT_TYPE = "select/cons_tres"
"""The default since Slurm 23.11."""


def has_effect(key: str, value: str) -> bool:
    """Return whether a parameter's value differs from leaving it out."""
    value = value.lower()
    is_no_plugin = key.endswith(("type", "plugin")) and value.rpartition("/")[2] == "none"
    return not is_no_plugin and value not in ("", "(null)", *DEFAULTS.get(key, ()))
