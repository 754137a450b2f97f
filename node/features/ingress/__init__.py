"""HTTPS by host name, with a Caddy that the agent manages. cluster/ingress.py makes the decisions."""
