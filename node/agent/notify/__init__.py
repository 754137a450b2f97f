"""Notifies people when a job begins or ends, by a web request or by mail, as the job's owner asked."""
