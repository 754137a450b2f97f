/* Messages, time and environment variables for all parts of srun. */

#ifndef FOFOCA_SRUN_SUPPORT_H
#define FOFOCA_SRUN_SUPPORT_H

#include <stdint.h>

enum { PATH_LENGTH = 4096 };

int64_t now_ms(void);

__attribute__((format(printf, 1, 2))) void print_message(const char *format, ...);

/* Print `what` with the current errno, and exit. */
__attribute__((noreturn)) void fail(const char *what);

int env_number(const char *name, int otherwise);

void set_number(const char *name, int value);

#endif
