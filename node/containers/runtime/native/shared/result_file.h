/* The file in which a task can write its result. node/containers/allocations/task_logs/reported_result.py has the same
 * path and limit, and parses the text. */

#ifndef FOFOCA_RESULT_FILE_H
#define FOFOCA_RESULT_FILE_H

/* Every container has its own /dev/shm, which is writable even below a read-only root and is emptied for each task. */
#define RESULT_DIRECTORY "/dev/shm"
#define RESULT_NAME "fofoca-result.json"

enum { RESULT_BYTES_MAX = 4096, NO_RESULT = -1, UNREADABLE_RESULT = -2 };

struct result_file {
    int size; /* the bytes in `text`, NO_RESULT or UNREADABLE_RESULT. It exceeds the limit if the file does. */
    char text[RESULT_BYTES_MAX + 1];
};

/* Read a regular file with a single name, as openat() finds it. The task controls the file, and the caller may be
 * root. */
void read_result_file(int directory, const char *path, struct result_file *result);

#endif
