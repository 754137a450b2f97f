"""Build node reports and cluster views for placement tests."""

from scheduler.model.config import SchedulerConfig
from scheduler.model.report import Report
from scheduler.model.resources import Resources
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.custom_score import ScoreFunction
from scheduler.placement.node import Membership
from scheduler.placement.score import policy_of

CAPACITY = Resources(1000, 1000)
NOTHING = Resources()


def report(name: str, sequence: int, committed: Resources = NOTHING, **overrides: object) -> Report:
    """Build a node report with the default capacity."""
    fields: dict[str, object] = {"capacity": CAPACITY, "allocatable": CAPACITY, **overrides}
    return Report(node=name, number=int(name[1:]), boot_epoch=1, sequence=sequence, committed=committed, **fields)


def view_of(*reports: Report, policy: str = "best-fit", score_function: ScoreFunction | None = None) -> ClusterView:
    """Build n1's view of a cluster in which all reporting nodes are alive."""
    view = ClusterView("n1", 1, policy_of(SchedulerConfig(policy=policy, score_function=score_function)), 5)
    for report in reports:
        view.set_membership(report.node, Membership.ALIVE, report.number)
        view.update_report(report)
    return view
