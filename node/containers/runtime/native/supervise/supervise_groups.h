/* Creates a container's cgroups when LXC does not. join.c explains why. */

#ifndef FOFOCA_SUPERVISE_GROUPS_H
#define FOFOCA_SUPERVISE_GROUPS_H

int make_group(const char *parent, const char *name, char *path);

/* Create the cgroups and set their limits. The container's first process joins a leaf below each limited group. */
void make_groups(void);

/* Watch for OOM events of the container's own limit and of the parent group's shared limit. */
void watch_memory(void);

/* Remove the cgroups, and return whether all are gone. The agent later removes any that are still busy. */
int remove_groups(void);

/* Set the environment variables that configure join.c in lxc-execute. The pipe `made` signals that the cgroups
 * exist. */
void set_join_environment(int made);

/* Return whether the container's setup is complete. LXC's hook signals this by opening the pipe. join.c holds the
 * pipe open from the start, and writes a byte instead. */
int is_ready(void);

#endif
