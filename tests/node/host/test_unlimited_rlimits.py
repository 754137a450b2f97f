"""Python reports an unlimited resource as the largest unsigned number, which Fofoca stores as -1."""

import resource

import pytest

from fofoca_cli.slurm.options import ulimits
from node.containers.runtime.limits import hard_maximum
from scheduler.model.spec.limits import UNLIMITED


@pytest.fixture(autouse=True)
def only_open_files_are_limited(monkeypatch):
    limits = {resource.RLIMIT_NOFILE: (1024, 4096)}
    monkeypatch.setattr(resource, "getrlimit", lambda kind: limits.get(kind, (resource.RLIM_INFINITY,) * 2))


def test_node_has_no_maximum_for_an_unlimited_resource():
    assert (hard_maximum("stack"), hard_maximum("nofile")) == (UNLIMITED, 4096)


def test_job_inherits_an_unlimited_resource_as_unlimited():
    assert ulimits.encode_limits(ulimits.current_limits(), "NOFILE,STACK") == "7:1024,3:-1"
