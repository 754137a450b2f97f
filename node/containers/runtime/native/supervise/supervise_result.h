/* Captures the result that a task reports: the file that $FOFOCA_RESULT names, or else the last line of its stdout.
 *
 * A container's /dev/shm disappears with it, so join.c sends a descriptor of that directory before the command starts.
 * In a warm container, the command server sends the file's content before its cleanup. A plain process gets a path on
 * the host. The result becomes the last field of the exit record:
 *
 *   result file HEX, result line HEX   The text. A line is recorded only if it is enclosed in braces.
 *   result long_file, result long_line It exceeds RESULT_BYTES_MAX.
 *   result unreadable                  The path is a link, a FIFO or the like.
 *   result lost                        The disk had no space for the text. */

#ifndef FOFOCA_SUPERVISE_RESULT_H
#define FOFOCA_SUPERVISE_RESULT_H

#include "result_file.h"

enum { RESULT_FIELD_BYTES = 2 * RESULT_BYTES_MAX + 32 };

/* The socket on which the container's directory arrives, or -1. */
extern int result_link;

/* Call this before the command's process is forked, with the command's environment. */
void prepare_result(void);

/* Call this in the forked process. */
void pass_result_link(void);

/* Receive the directory. A descriptor in transit would count against a limit of the container's user. */
void on_result_link(void);

/* Receive the file from a warm container. Return whether the message was valid. */
int receive_result(int link);

void remember_output(const char *data, long long count);

/* Append the field to an exit record, if the task has a result, and reset the state for the next task. */
void append_result(char *exit_record);

#endif
