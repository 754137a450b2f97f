/* Applies the soft resource limits of the process that submitted a job or a step. */

#ifndef FOFOCA_ULIMITS_H
#define FOFOCA_ULIMITS_H

/* Set the limits in a list of the form "RESOURCE:VALUE,...", where -1 is unlimited. The hard limits cap the values. */
void set_soft_limits(char *text);

#endif
