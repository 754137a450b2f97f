"""A small synchronous client for the agent's API, used by the command line.

It uses no HTTP library, so that commands start quickly. Start with `Agents` in `api_client.py`.
"""
