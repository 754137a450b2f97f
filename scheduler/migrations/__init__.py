"""Convert the stored data of every earlier release to the current form. No other part of the scheduler knows old forms.

Every conversion leaves current data unchanged, so an interrupted one can simply be repeated.
docs/internals/stored-formats.md lists the conversions, and when each runs.
"""
