/* The commands with which fofoca-slurm registers and controls steps. srun.c lists their arguments. */

#ifndef FOFOCA_SRUN_CONTROL_H
#define FOFOCA_SRUN_CONTROL_H

int hold_claim(int count, char **words);

int signal_step(unsigned id, int number);

int limit_step(unsigned id, unsigned limit_s);

int request_launchers(unsigned id, int request);

int print_step_usage(unsigned id);

#endif
