"""Similar jobs share their equal parts in memory."""

from scheduler.model.spec.queueing import Queueing
from tests.scheduler.cluster import Cluster, replace_spec
from tests.scheduler.home.submissions import submit


def test_home_shares_only_equal_parts_of_specs():
    cluster = Cluster(nodes=1)
    jobs = [submit(cluster, replace_spec(queueing=Queueing(hold=hold))) for hold in (True, False, True)]
    first, different, equal = (cluster.agent("n1").spec(job).queueing for job in jobs)
    assert first is equal
    assert (first.hold, different.hold) == (True, False)
