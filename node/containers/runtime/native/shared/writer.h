/* The writer process, which runs as the job's user and copies the job's output to
 * that user's files. */

#ifndef FOFOCA_WRITER_H
#define FOFOCA_WRITER_H

#include <sys/types.h>

/* The maximum number of a user's groups. */
enum { GROUPS_MAX = 1024 };

int parse_groups(const char *text, gid_t *groups);

int switch_user(uid_t uid, gid_t gid, const gid_t *groups, int count);

/* Write all the data. Afterwards, errno is 0 on success and holds the error otherwise. */
void write_all(int fd, const char *data, ssize_t count);

void write_files(int link, int *from, int *back);

#endif
