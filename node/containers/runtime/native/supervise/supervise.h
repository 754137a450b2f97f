/* The supervisor's main loop, which range workers also run. supervise.c describes the program. */

#ifndef FOFOCA_SUPERVISE_H
#define FOFOCA_SUPERVISE_H

/* Start the command. The cgroups are created while lxc-execute loads its libraries. */
void start(char **command);

void prepare(void);

/* Move the supervisor to its cgroup. The kernel can block this call, so it overlaps with the command's startup. */
void join(void);

void supervise(void);

/* Clean up and record the result. Return whether the result was recorded. */
int finish(void);

#endif
