/* The properties that a command and its server must have in common. */

#ifndef FOFOCA_COMMAND_CONTEXT_H
#define FOFOCA_COMMAND_CONTEXT_H

#include <stdint.h>
#include <sys/types.h>

enum { CONTEXT_BYTES = 1 << 15 };

/* Read a whole file as a string. Return whether it was read and fits. */
int read_text(int directory, const char *path, char *text, size_t capacity);

/* Describe a process's privileges and its view of the host in up to CONTEXT_BYTES. Return whether that succeeded.
 * fofoca_cli/support/server/context.py makes the same comparison for the server. */
int read_context(pid_t pid, char *context);

/* Return a hash of this process's context, the installation, and all settings that a worker inherits from its server
 * instead of receiving them. The hash only selects a server, and grants no access. */
uint64_t server_key(const char *context, const char *installation);

#endif
