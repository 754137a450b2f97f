/* Gives each task of a node its own range of process IDs.
 *
 * Every PID namespace counts from 1, so scripts that name a file `work.$$` on a shared file system would overwrite each
 * other's files. A supervisor therefore reserves a range, and moves the namespace's counter to its start.
 *
 * A reservation is a lock on those bytes of the node's file `config.pid_file`, which the kernel releases when the
 * supervisor exits. Successive ranges are spread evenly over all IDs. A task that outgrows its range, or reuses the
 * name of a finished task's file, is thus unlikely to collide. Each node begins at a random ID for the same reason.
 *
 * Scripts also compute ports from `$$`, so ranges below 32,768 come first. Random ranges of different nodes would often
 * coincide there. Each node therefore shifts its ranges by its number, and a node with a high number does not use them.
 *
 * If any of this fails, the task still runs, with the namespace's usual IDs. */

#ifndef FOFOCA_SUPERVISE_PIDS_H
#define FOFOCA_SUPERVISE_PIDS_H

/* The first ID of the reserved range, or 0 if there is none. */
extern int first_pid;

/* Replace this supervisor's range with a new one. For a new container, join.c then moves the counter. */
void reserve_pids(void);

/* Ensure that the next process in the warm container gets an ID of this supervisor's range. `last_pid` is the last ID
 * that the container has used, or 0 if it is unknown. */
void move_guest_pids(int last_pid);

#endif
