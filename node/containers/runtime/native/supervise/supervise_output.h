/* Stores the command's output. Only the head and a sliding tail are stored, so disk usage never
 * exceeds the configured limit. The head of a batch task first grows as far as its owner's quota allows. */

#ifndef FOFOCA_SUPERVISE_OUTPUT_H
#define FOFOCA_SUPERVISE_OUTPUT_H

#include "supervise_state.h"

void store_output(struct stream *stream, const char *data, long long count);

void drain(struct stream *stream, int turns);

/* Read all remaining output. If a client is reading, this data may exceed the size limit, so that none is lost. */
void drain_rest(struct stream *stream);

/* Create the stream's pipe and return its write end. */
int open_stream(struct stream *stream);

/* Create a pseudo-terminal for the stream and return the command's side. */
int open_terminal(struct stream *stream);

enum { INPUT_FD = 100 };

/* Replace stdin with a pipe, which the command inherits. Its other end is INPUT_FD, through which write_input.py can
 * send data. It stays open until SIGUSR1 arrives. */
void open_input(void);

#endif
