"""The configuration from which every new host starts: in a lab, and with `cluster create`, `join` or `restore`.

A safe value belongs here only if it would disturb existing hosts as the agent's own default. The package's agent.toml
has the same values.
"""

from node.config.agent import AgentConfig
from node.config.host import LOGIN, HostSection
from node.config.limits import LimitsSection
from node.config.sections import RuntimeSection
from node.host.user_ranges import FIRST_USER_ID


def new_host_config() -> AgentConfig:
    return AgentConfig(
        runtime=RuntimeSection(first_user_id=FIRST_USER_ID),
        host=HostSection(isolation=LOGIN),
        limits=LimitsSection(dedicated_cores=True),
    )
