"""Add a host to a cluster with an invitation.

Start reading at `Invitation` in `invitation.py`. `Invitations` issues and redeems invitations, and `host_setup.py`
configures the joining host.
"""
