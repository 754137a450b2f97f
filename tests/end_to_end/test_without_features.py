"""An agent runs jobs without its optional features."""

from urllib.error import HTTPError

import pytest

from tests.end_to_end.agents import Agents

WITHOUT_FEATURES = """
import runpy, sys
from node import features
sys.modules.update({f"node.features.{name}": None for name in features.NAMES})  # An import now fails.
features.NAMES = ()
runpy.run_module("fofoca_cli", run_name="__main__")
"""


def test_agent_without_features_runs_a_job(tmp_path):
    agents = Agents(tmp_path, 1)
    agent = agents["n1"]
    agent.program = ("-c", WITHOUT_FEATURES)
    try:
        agents.start()
        assert agent.wait(agent.submit(argv=["true"]))["state"] == "succeeded"
        assert agent.get("/v1/volumes") == []
        assert b'fofoca_problems{kind="snapshot-failing"' in agent.read("/metrics")
        for path in ("/console/", "/v1/ingress", "/v1/cluster/snapshots"):
            with pytest.raises(HTTPError, match="404"):
                agent.read(path)
    finally:
        agents.end()
