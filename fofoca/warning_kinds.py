"""The kinds of the warnings of the client and the commands.

A warning reports a delay, a cost or advice, and is created by the function for that kind. If a result could be wrong
or lost, do the right thing, or refuse as in `risks.py`. `scheduler/model/job_warning.py` is the same for the agent.
"""

from typing import NewType

WarningText = NewType("WarningText", str)
"""A warning whose kind has been decided."""

as_delay = WarningText
"""Work or data arrives later than the user may expect."""
as_cost = WarningText
"""The work uses more or gets less than the user may expect, or has a risk that the user has accepted."""
as_advice = WarningText
"""The result is right, but a part of the request has no effect or could be better."""
relayed = WarningText
"""An agent or a task has sent the warning, and has decided its kind."""
