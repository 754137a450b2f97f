/* Freezes a task while its write lease is expired. node/containers/runtime/write_leases.py documents the file. */

#ifndef FOFOCA_SUPERVISE_WRITE_LEASE_H
#define FOFOCA_SUPERVISE_WRITE_LEASE_H

/* Wait for a valid lease, at most until `until`. Return whether the task may start. */
int await_write_lease(long long until);

/* Read the lease, set the time of the next check, and return whether the task may write. */
int may_write(long long now);

/* Freeze or thaw a running task according to its lease. The time limit does not count while it is frozen. */
void follow_write_lease(long long now);

/* Thaw a task that was frozen for its lease. Call this only after sending SIGKILL, or with a valid lease. */
void end_pause(void);

#endif
