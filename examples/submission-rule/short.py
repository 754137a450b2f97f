"""A submission rule that sends small, short jobs to their own partition."""

HOUR_S = 3600


def rule(job):
    if job.gpus and job.cpus > 16 * job.gpus:
        job.refuse("Request at most 16 cores for each GPU.")
    if job.partition not in ("batch", "short") or job.is_running:
        return
    is_short = job.time_limit_s is not None and job.time_limit_s <= HOUR_S
    job.partition = "short" if is_short and job.cpus <= 8 else "batch"
