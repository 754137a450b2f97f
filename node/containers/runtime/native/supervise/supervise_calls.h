/* A seccomp filter that is installed before LXC starts.
 *
 * It blocks all 32-bit system calls, because LXC's filter cannot distinguish their socket calls and that kernel code
 * gets little review. It also blocks the calls on the deny list (lxc/seccomp.py) that LXC itself does not need. LXC
 * compiles its filter for each container, which takes milliseconds, while this filter needs no compilation. */

#ifndef FOFOCA_SUPERVISE_CALLS_H
#define FOFOCA_SUPERVISE_CALLS_H

/* Print the names of the blocked calls, one per line. */
void print_blocked_calls(void);

/* Install the filter. Return 0, or -1 with errno set. */
int install_filter(void);

#endif
