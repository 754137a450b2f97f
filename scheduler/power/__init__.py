"""The decisions about sleeping hosts. `scheduler/model/power.py` defines their states and records."""
