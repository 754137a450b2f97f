#include "writer.h"

#include <errno.h>
#include <fcntl.h>
#include <grp.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <unistd.h>

#include "sockets.h"

int parse_groups(const char *text, gid_t *groups) {
    int count = 0;
    for (char *next; *text && count < GROUPS_MAX; text = *next ? next + 1 : next) {
        groups[count++] = strtoul(text, &next, 10);
    }
    return count;
}

int switch_user(uid_t uid, gid_t gid, const gid_t *groups, int count) {
    /* An unprivileged agent runs only its own user's jobs. */
    if (getuid() == uid && uid) {
        return 1;
    }
    if (setgroups(count, groups) < 0 || setresgid(gid, gid, gid) < 0 || setresuid(uid, uid, uid) < 0) {
        return 0;
    }
    if (uid == 0 || setuid(0) == 0) {
        _exit(126);
    }
    return 1;
}

void write_all(int fd, const char *data, ssize_t count) {
    while (count > 0) {
        ssize_t done = write(fd, data, count);
        if (done < 0 && errno == EINTR) {
            continue;
        }
        if (done <= 0) {
            return;
        }
        data += done;
        count -= done;
    }
    errno = 0;
}

/* One output file. `offset` is -1 unless the command writes to the file itself, and the writer follows it. */
struct output {
    int file, back, has_reported;
    off_t offset;
};

enum { LAG_BYTES_MAX = 64 << 20, PAUSE_MS_MIN = 10, PAUSE_MS_MAX = 320 };

static char buffer[1 << 16];

/* Receive the files if they have been opened, and return whether they are still awaited. */
static int await_files(int link, struct output *outputs) {
    int files[2] = {-1, -1}, waiting = receive_fds(link, files, 2, MSG_DONTWAIT);
    for (int i = 0; i < 2; i++) {
        outputs[i].file = files[i];
        if (files[i] >= 0 && (fcntl(files[i], F_GETFL) & O_ACCMODE) == O_RDWR) {
            outputs[i].offset = lseek(files[i], 0, SEEK_CUR);
        }
    }
    return waiting;
}

/* Copy what was added to a followed file to the task's log, and return whether there was anything.
 *
 * The size is needed only after a full buffer. Requesting it makes an NFS client flush the command's writes. */
static int follow(struct output *output) {
    struct stat status;
    if (output->offset < 0) {
        return 0;
    }
    ssize_t count = pread(output->file, buffer, sizeof buffer, output->offset);
    if (!count && output->offset && !pread(output->file, buffer, 1, output->offset - 1)) {
        output->offset = 0; /* the file was truncated */
        return 1;
    }
    if (count <= 0) {
        return 0;
    }
    write_all(output->back, buffer, count);
    output->offset += count;
    if (count == sizeof buffer && fstat(output->file, &status) == 0 &&
        status.st_size - output->offset > LAG_BYTES_MAX) {
        off_t skipped = status.st_size - output->offset - LAG_BYTES_MAX / 2;
        dprintf(output->back, "\nfofoca: %lld bytes are only in the output file.\n", (long long)skipped);
        output->offset += skipped;
    }
    return 1;
}

/* Write the buffer to the file and to the log. The log gets the data of a followed file from that file. */
static void deliver(struct output *output, ssize_t count) {
    errno = 0;
    if (output->file >= 0) {
        write_all(output->file, buffer, count);
    }
    int reason = errno;
    if (output->offset < 0 || reason) {
        write_all(output->back, buffer, count);
    }
    if (reason && !output->has_reported++) {
        dprintf(output->back, "\nfofoca: cannot write the output file: %s. Use `fofoca logs` to read the output.\n",
                strerror(reason));
    }
}

void write_files(int link, int *from, int *back) {
    struct output outputs[] = {{-1, back[0], 0, -1}, {-1, back[1], 0, -1}};
    int waiting = 1, pause_ms = PAUSE_MS_MIN;
    while (from[0] >= 0 || from[1] >= 0) {
        struct pollfd fds[] = {{from[0], POLLIN, 0}, {from[1], POLLIN, 0}, {waiting ? link : -1, POLLIN, 0}};
        if (poll(fds, 3, outputs[0].offset < 0 && outputs[1].offset < 0 ? -1 : pause_ms) < 0 && errno != EINTR) {
            _exit(1);
        }
        for (int i = 0; i < 2; i++) {
            if (!fds[i].revents) {
                continue;
            }
            ssize_t count = read(from[i], buffer, sizeof buffer);
            /* The files may have just been opened. */
            if (waiting) {
                waiting = await_files(link, outputs);
            }
            if (count > 0) {
                deliver(&outputs[i], count);
            } else {
                close(from[i]);
                from[i] = -1;
            }
        }
        if (waiting && fds[2].revents) {
            waiting = await_files(link, outputs);
        }
        int copied = follow(&outputs[0]) + follow(&outputs[1]);
        pause_ms = copied                    ? 0
                   : pause_ms < PAUSE_MS_MIN ? PAUSE_MS_MIN
                   : pause_ms < PAUSE_MS_MAX ? 2 * pause_ms
                                             : pause_ms;
    }
    for (int i = 0; i < 2; i++) {
        /* Other tasks may keep writing to the same file. */
        for (int turns = LAG_BYTES_MAX / sizeof buffer + 2; turns && follow(&outputs[i]); turns--) {
        }
    }
    /* Flush to network file systems before the exit is reported. */
    int own[] = {outputs[0].file, outputs[1].file, link, back[0], back[1]};
    for (int i = 0; i < 5; i++) {
        if (own[i] >= 0) {
            close(own[i]);
        }
    }
}
