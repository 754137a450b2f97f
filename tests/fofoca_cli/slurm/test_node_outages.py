"""`sacctmgr show event` lists the true outages of nodes."""

from fofoca_cli.slurm.output.node_outages import outages


def periods(*rows):
    events = [
        {"unix_s": unix_s, "source": source, "kind": f"node.{kind}", "node": node, "text": kind}
        for unix_s, (source, kind, node) in enumerate(map(str.split, rows), 1)
    ]
    return [(outage.node, outage.state, outage.end_unix_s) for outage in outages(events)]


def test_failures_that_an_isolated_node_reports_are_omitted():
    rows = "n3 lost n1", "n1 lost n3", "n3 lost n2", "n3 unfit n3", "n1 back n3"
    assert periods(*rows) == [("n3", "DOWN*", 5), ("n3", "FAIL", 5)]


def test_both_sides_of_an_undecidable_partition_end_together():
    assert periods("n2 lost n1", "n1 lost n2", "n1 back n2") == [("n1", "DOWN*", 3), ("n2", "DOWN*", 3)]


def test_drain_outlasts_a_reboot():
    assert periods("n2 drained n2", "n1 lost n2", "n1 back n2") == [("n2", "DRAIN", 0), ("n2", "DOWN*", 3)]
