/* Messages, time and environment variables for all parts of srun. */

#ifndef FOFOCA_SRUN_SUPPORT_H
#define FOFOCA_SRUN_SUPPORT_H

#include <stdint.h>

enum { PATH_LENGTH = 4096 };

int64_t now_ms(void);

/* Return the time for deadlines, which does not change when the clock is set. A deadline of 0 never expires. */
int64_t monotonic_ms(void);

int is_due(int64_t deadline_ms);

/* Return a timeout for poll() that ends at the deadline, or after `timeout_ms` if that is earlier and not -1. */
int timeout_until(int64_t deadline_ms, int timeout_ms);

/* Close a descriptor unless it is -1, and set it to -1. */
void close_file(int *file);

const char *env_text(const char *name, const char *otherwise);

/* The text after "srun: " in each message. It separates the messages from the tasks' output in a relayed stream. */
extern const char *message_mark;

__attribute__((format(printf, 1, 2))) void print_message(const char *format, ...);

/* Print `what` with the current errno, and exit. */
__attribute__((noreturn)) void fail(const char *what);

/* Return the path of a program in srun's directory. The next call overwrites it. */
char *sibling_program(const char *name);

int env_number(const char *name, int otherwise);

void set_number(const char *name, int value);

/* Return the host's count of OOM kills, or -1 if it is unknown. A step has no cgroup with a count of its own. */
int64_t count_oom_kills(void);

/* Return whether that count is known, and still has an earlier value. */
int has_no_oom_kill_since(int64_t count);

#endif
