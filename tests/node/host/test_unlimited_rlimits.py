"""Python reports an unlimited resource as -1 until 3.14, and as the largest unsigned number since 3.15."""

import resource

import pytest

from fofoca_cli.slurm.options import ulimits
from node.containers.runtime.limits import hard_maximum
from scheduler.model.spec.limits import UNLIMITED


@pytest.fixture(params=[-1, 2**64 - 1], autouse=True)
def only_open_files_are_limited(request, monkeypatch):
    limits = {resource.RLIMIT_NOFILE: (1024, 4096)}
    monkeypatch.setattr(resource, "RLIM_INFINITY", request.param)
    monkeypatch.setattr(resource, "getrlimit", lambda kind: limits.get(kind, (request.param, request.param)))


def test_node_has_no_maximum_for_an_unlimited_resource():
    assert (hard_maximum("stack"), hard_maximum("nofile")) == (UNLIMITED, 4096)


def test_job_inherits_an_unlimited_resource_as_unlimited():
    assert ulimits.encode_limits(ulimits.current_limits(), "NOFILE,STACK") == "7:1024,3:-1"
