#include "supervise_result.h"

#include <ctype.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#include "sockets.h"
#include "supervise_range.h"
#include "supervise_state.h"

#define VARIABLE "FOFOCA_RESULT"

/* The programs between the supervisor and LXC use fixed descriptors below this one. */
enum { LINK_FD_MIN = 20 };

int result_link = -1;

static int container_end = -1, directory = -1, has_file;

static struct result_file file;

static char plain_path[PATH_MAX + TEXT_MAX];

/* The end of stdout. It has space for the longest result and the white space around it. */
static char tail[RESULT_BYTES_MAX + 256];
static int tail_size;

static void close_once(int *fd) {
    if (*fd >= 0) {
        close(*fd);
    }
    *fd = -1;
}

static void name_plain_file(void) {
    char here[PATH_MAX];
    /* A range's own directory is removed while its long-running tasks continue. */
    if (range.active) {
        snprintf(plain_path, sizeof plain_path, "%s/.%s.%s", config.containers, range.name, RESULT_NAME);
    } else if (getcwd(here, sizeof here)) {
        snprintf(plain_path, sizeof plain_path, "%s/%s", here, RESULT_NAME);
    }
    unlink(plain_path);
    if (!plain_path[0] || setenv(VARIABLE, plain_path, 1) < 0) {
        fail("cannot name the task's result file: %s", strerror(errno));
    }
}

void prepare_result(void) {
    int ends[2];
    if (!config.lxc && getenv(VARIABLE)) {
        name_plain_file();
    }
    /* Only join.c keeps the socket out of the container. */
    if (!config.lxc || !getenv("LD_PRELOAD")) {
        return;
    }
    if (socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, ends) < 0) {
        fail("cannot create the socket for the task's result: %s", strerror(errno));
        return;
    }
    result_link = ends[0];
    container_end = ends[1];
}

void pass_result_link(void) {
    char number[16];
    if (container_end >= 0) {
        snprintf(number, sizeof number, "%d", fcntl(container_end, F_DUPFD, LINK_FD_MIN));
        setenv("FOFOCA_RESULT_LINK", number, 1);
    }
}

void on_result_link(void) {
    if (result_link >= 0) {
        receive_fds(result_link, &directory, 1, MSG_DONTWAIT);
    }
    close_once(&result_link);
    close_once(&container_end);
}

int receive_result(int link) {
    has_file = recv(link, &file, sizeof file, MSG_DONTWAIT) == sizeof file;
    return has_file;
}

void remember_output(const char *data, long long count) {
    int added = count < (long long)sizeof tail ? (int)count : (int)sizeof tail;
    int kept = tail_size + added > (int)sizeof tail ? (int)sizeof tail - added : tail_size;
    memmove(tail, tail + tail_size - kept, kept);
    memcpy(tail + kept, data + count - added, added);
    tail_size = kept + added;
}

static void write_text_field(char *field, const char *source, const char *text, int size) {
    if (size > RESULT_BYTES_MAX) {
        sprintf(field, "result long_%s\n", source);
        return;
    }
    field += sprintf(field, "result %s ", source);
    for (int i = 0; i < size; i++) {
        *field++ = "0123456789abcdef"[(unsigned char)text[i] >> 4];
        *field++ = "0123456789abcdef"[text[i] & 15];
    }
    strcpy(field, "\n");
}

static void write_last_line(char *field) {
    int end = tail_size, start;
    while (end && isspace((unsigned char)tail[end - 1])) {
        end--;
    }
    if (!end || tail[end - 1] != '}') {
        return;
    }
    /* A progress bar ends its line with a carriage return. */
    for (start = end; start && tail[start - 1] != '\n' && tail[start - 1] != '\r';) {
        start--;
    }
    int is_cut = !start && self.out.size > tail_size;
    while (isspace((unsigned char)tail[start])) {
        start++;
    }
    if (is_cut || tail[start] == '{') {
        write_text_field(field, "line", tail + start, is_cut ? INT_MAX : end - start);
    }
}

void append_result(char *exit_record) {
    char *field = exit_record + strlen(exit_record);
    on_result_link();
    if (directory >= 0) {
        read_result_file(directory, RESULT_NAME, &file);
    } else if (plain_path[0]) {
        read_result_file(AT_FDCWD, plain_path, &file);
    } else if (!has_file) {
        file.size = NO_RESULT;
    }
    if (file.size == NO_RESULT) {
        write_last_line(field);
    } else if (file.size < 0) {
        strcpy(field, "result unreadable\n");
    } else {
        write_text_field(field, "file", file.text, file.size);
    }
    if (plain_path[0] && file.size != NO_RESULT) {
        remove(plain_path);
    }
    close_once(&directory);
    has_file = tail_size = plain_path[0] = 0;
}
