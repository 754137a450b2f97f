"""The agent's configuration file: its sections, defaults and validation.

Start reading at `AgentConfig` in `agent.py`. `Section` in `section.py` is the base class of all sections, and
`reference.py` generates the configuration reference from them.
"""
