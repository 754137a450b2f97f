#include "supervise_output.h"

#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <termios.h>
#include <time.h>
#include <unistd.h>

#include "supervise_files.h"
#include "supervise_range.h"
#include "supervise_result.h"
#include "supervise_state.h"

enum {
    WRITER_MS = 10000,
    PIPE_BYTES_MAX = 1 << 20,
    TIMES_MS = 1000,
    TIMES_BYTES = 128,
};

/* Create the newest segment's data file or, with the prefix "times.", its timestamp file. */
static int open_part(struct stream *stream, const char *kind) {
    char path[64];
    if (stream->tails[1]) {
        snprintf(path, sizeof path, "%s%s.%lld", kind, stream->name, stream->tails[1]);
    } else {
        snprintf(path, sizeof path, "%s%s", kind, stream->name);
    }
    return has_directory() ? open(path, O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0600) : -1;
}

/* Make room in a full head by reserving a share of the quota that the owner's running tasks have together. A share is
 * a lock on one byte of a file, so the quota holds without the agent, and a killed supervisor releases its shares. */
static int extend_head(struct stream *stream) {
    long long share_bytes = config.output_quota_bytes / QUOTA_SHARES;
    if (!share_bytes || stream->tails[1] || stream->file < 0 || lseek(stream->file, 0, SEEK_CUR) != stream->size) {
        return 0;
    }
    if (self.output_lock < 0) {
        self.output_lock = open(config.output_lock, O_WRONLY | O_CREAT | O_CLOEXEC, 0600);
    }
    for (int share = 0; share < QUOTA_SHARES; share++) {
        struct flock lock = {.l_type = F_WRLCK, .l_whence = SEEK_SET, .l_start = share, .l_len = 1};
        if (!self.has_share[share] && fcntl(self.output_lock, F_SETLK, &lock) == 0) {
            self.has_share[share] = 1;
            stream->segment_end += share_bytes;
            stream->times_left += share_bytes / TIMES_BYTES;
            return 1;
        }
    }
    return 0;
}

static void next_segment(struct stream *stream) {
    char path[64];
    long long head = config.log_bytes / 2, tail = config.log_bytes / 4;
    if (stream->file >= 0) {
        close(stream->file);
    }
    if (stream->times >= 0) {
        close(stream->times);
        stream->times = -1;
    }
    if (stream->size || stream->segment_end) {
        if (stream->tails[0]) {
            self.output_lost = 1;
            snprintf(path, sizeof path, "%s.%lld", stream->name, stream->tails[0]);
            unlink(path);
            snprintf(path, sizeof path, "times.%s.%lld", stream->name, stream->tails[0]);
            unlink(path);
        }
        stream->tails[0] = stream->tails[1];
        stream->tails[1] = stream->size;
    }
    stream->segment_end = stream->size + (stream->size ? tail : head);
    stream->times_left = (stream->size ? tail : head) / TIMES_BYTES;
    stream->file = open_part(stream, "");
}

/* Record a timestamp for the next output, if a second has passed or 128 bytes were written since the last one. */
static void record_time(struct stream *stream) {
    long long now = now_ms(CLOCK_REALTIME), notes[] = {0, self.started_unix_ms, stream->size, now};
    int first = stream->times < 0, head = !stream->tails[1];
    /* The start time is precise enough. */
    if (first && head && (!self.started_unix_ms || now < self.started_unix_ms + TIMES_MS)) {
        return;
    }
    if (!first && stream->size < stream->noted + TIMES_BYTES && now < stream->noted_ms + TIMES_MS) {
        return;
    }
    if (first) {
        stream->times = open_part(stream, "times.");
    }
    int skipped = first && head ? 0 : 2;
    if (stream->times_left-- > 0 &&
        write(stream->times, notes + skipped, sizeof notes - skipped * sizeof *notes) < 0) { /* disk full */
    }
    stream->noted = stream->size;
    stream->noted_ms = now;
}

void store_output(struct stream *stream, const char *data, long long count) {
    if (stream == &self.out) {
        remember_output(data, count);
    }
    while (count > 0) {
        if (stream->size >= stream->segment_end && !extend_head(stream)) {
            next_segment(stream);
        }
        record_time(stream);
        long long part = stream->segment_end - stream->size < count ? stream->segment_end - stream->size : count;
        long long done = stream->file < 0 ? -1 : write(stream->file, data, part);
        /* Disk full: leave a gap and start a new segment. */
        if (done <= 0) {
            stream->segment_end = stream->size + (done = part);
            self.output_lost = 1;
        }
        stream->size += done;
        data += done;
        count -= done;
    }
}

/* Return the offset that a client has read up to, or -1 if no client is reading the stream. */
static long long reader_at(struct stream *stream) {
    char path[64], text[64];
    long long offset = 0, until = 0;
    snprintf(path, sizeof path, "reader.%s", stream->name);
    int found = read_text("", path, text, sizeof text) > 0 && sscanf(text, "%lld %lld", &offset, &until) == 2;
    return found && now_ms(CLOCK_BOOTTIME) < until ? offset : -1;
}

/* Return whether an active reader has not yet read the segment that would be deleted next. */
static int is_unread(struct stream *stream) {
    long long offset = stream->tails[0] ? reader_at(stream) : -1;
    return offset >= 0 && offset < stream->tails[1];
}

void drain(struct stream *stream, int turns) {
    while (turns-- > 0 && stream->pipe >= 0) {
        long long capacity = stream->segment_end - stream->size;
        if ((stream->paused = !capacity && is_unread(stream))) {
            return;
        }
        if (!capacity) {
            capacity = config.log_bytes / 4;
        }
        ssize_t count =
            read(stream->pipe, buffer, capacity < (long long)sizeof buffer ? (size_t)capacity : sizeof buffer);
        if (count > 0) {
            store_output(stream, buffer, count);
        } else if (count < 0 && (errno == EAGAIN || errno == EINTR)) {
            return;
        } else {
            close(stream->pipe);
            stream->pipe = -1;
        }
    }
}

void drain_rest(struct stream *stream) {
    struct pollfd more = {stream->pipe, POLLIN, 0};
    /* A stream that is still empty has no segment to extend. */
    if (stream->segment_end && reader_at(stream) >= 0) {
        stream->segment_end += PIPE_BYTES_MAX;
    }
    do {
        drain(stream, PIPE_BYTES_MAX / sizeof buffer);
    } while (config.writer && !stream->paused && stream->pipe >= 0 && poll(&more, 1, WRITER_MS) > 0);
}

int open_stream(struct stream *stream) {
    int ends[2];
    if (pipe2(ends, O_CLOEXEC) < 0) {
        fail("cannot create an output pipe: %s", strerror(errno));
        return -1;
    }
    stream->pipe = ends[0];
    stream->file = stream->times = -1;
    fcntl(ends[0], F_SETFL, O_NONBLOCK);
    /* Lets the command reopen /dev/stdout. */
    if (config.owner >= 0 && fchown(ends[1], config.owner, config.owner) < 0) {
        fail("cannot change the output pipe's owner to user %lld: %s", config.owner, strerror(errno));
    }
    return ends[1];
}

int open_terminal(struct stream *stream) {
    stream->pipe = posix_openpt(O_RDWR | O_NOCTTY | O_NONBLOCK | O_CLOEXEC);
    int end = stream->pipe < 0 || unlockpt(stream->pipe) < 0
                  ? -1
                  : open(ptsname(stream->pipe), O_RDWR | O_NOCTTY | O_CLOEXEC);
    struct termios plain, locked = {.c_oflag = OPOST};
    if (end < 0) {
        fail("cannot open a pseudo-terminal: %s", strerror(errno));
    }
    /* The container's own terminal has already translated newlines. */
    else if (config.lxc && tcgetattr(end, &plain) == 0) {
        plain.c_oflag &= ~OPOST;
        tcsetattr(end, TCSANOW, &plain);
        ioctl(end, TIOCSLCKTRMIOS, &locked);
    }
    return end;
}

void open_input(void) {
    int ends[2];
    if (pipe2(ends, O_CLOEXEC) < 0 || dup2(ends[0], 0) < 0 || dup3(ends[1], INPUT_FD, O_CLOEXEC) < 0 ||
        close(ends[1]) < 0 || (config.owner >= 0 && fchown(0, config.owner, config.owner) < 0)) {
        fail("cannot create the input pipe: %s", strerror(errno));
    }
}
