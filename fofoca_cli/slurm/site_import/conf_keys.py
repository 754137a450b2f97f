"""Classify the keys of slurm.conf, so that the importer reports every key that it neither uses nor can ignore.

The kinds of line are "nodename", "partitionname" and "" (global parameters). All keys are in lower case.
"""

import re

IMPORTED = {
    "nodename": {"nodename", "cpus", "procs", "boards", "sockets", "socketsperboard", "corespersocket",
                 "threadspercore", "realmemory", "gres", "feature", "features", "state"},
    "partitionname": {"partitionname", "nodes", "default", "maxtime", "defaulttime", "allowaccounts", "state",
                      "prioritytier", "priority", "tresbillingweights", "preemptmode"},
    "": {"clustername", "selecttype", "selecttypeparameters", "prioritytype", "priorityweightage", "prioritymaxage",
         "priorityweightfairshare", "prioritydecayhalflife", "preempttype", "preemptmode", "preemptexempttime",
         "licenses", "schedulertype"},
}  # fmt: skip
IRRELEVANT = {
    "nodename": re.compile("nodeaddr|nodehostname|bcastaddr|port|reason|comment|tmpdisk|cpubind"),
    # A trace records the memory that each job received, so defaults for requests do not matter.
    "partitionname": re.compile("hidden|allocnodes|disablerootjobs|cpubind|def(mem|cpu)per.*"),
    "": re.compile(
        "(slurm|acct|auth|backup|control|cred|debug|jobacct|jobcomp|jobcredential|mail|mpi|proctrack|propagate|task"
        "|srun|health|log|plug|switch|unkillable|x11|launch|communication|checkpoint|crypto|cpufreq|accountingstor"
        "|def(mem|cpu)per).*|.*(prolog|epilog|timeout|dir|file|location).*|grestypes|returntoservice|inactivelimit"
        "|killwait|killonbadexit|minjobage|waittime|fastschedule|firstjobid|maxjobid|maxarraysize|maxjobcount"
        "|maxstepcount|tmpfs|treewidth|usepam|cachegroups|disablerootjobs|rebootprogram|enforcepartlimits"
        "|defaultstorage.*|schedulerport|jobcontainertype|privatedata|trackwckey"
    ),
}


def is_accounted_for(kind: str, key: str) -> bool:
    """Return whether a key is imported or is known not to affect scheduling."""
    return key in IMPORTED[kind] or IRRELEVANT[kind].fullmatch(key) is not None
