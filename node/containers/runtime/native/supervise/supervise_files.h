/* Helpers for small files, and the parser for the settings file. */

#ifndef FOFOCA_SUPERVISE_FILES_H
#define FOFOCA_SUPERVISE_FILES_H

int read_text(const char *directory, const char *name, char *text, int size);

/* Read /proc/PID/status without the line of groups, which has no useful bound. Return the length, or 0 on failure. */
int read_status(int pid, char *text, int size);

int write_text(const char *directory, const char *name, const char *text);

long long read_number(const char *directory, const char *name, const char *key);

/* Write a file atomically: overwrite the file `hidden` in place, then rename it to `name`. Return whether the
 * whole text was written. */
int record(const char *hidden, const char *name, const char *text);

void record_supervisor(void);

void record_running(void);

/* Update the memory peak in DIR/running. The file keeps its length, so this also works on a full disk. */
void update_running(void);

void parse_config(char *text);

void read_config(const char *file);

#endif
