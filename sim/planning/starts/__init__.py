"""Forecast when the waiting jobs of a live cluster will start. Begin reading at `forecast.py`."""
