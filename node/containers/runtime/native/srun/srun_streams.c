#include "srun_streams.h"

#include <errno.h>
#include <limits.h>
#include <poll.h>
#include <signal.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/time.h>
#include <unistd.h>

#include "srun_signals.h"
#include "srun_support.h"

enum { PIECE_BYTES = 1 << 16, STUCK_MS = 2000 };

/* How far one task can read ahead of another. */
enum { INPUT_BYTES = 8 << 20 };

/* A ring buffer. `end` and each task's `input_sent` count from the last time that it was empty. */
static struct {
    char *data;
    int64_t end;
    int is_closed;
} input;

static struct {
    char text[PIECE_BYTES];
    size_t length;
} messages;

static void on_alarm(int number, siginfo_t *info, void *context) {
    (void)context;
    if (info->si_code == SI_USER && info->si_pid) {
        send_request(getpid(), number); /* it is meant for the tasks */
    }
}

void prepare_streams(void) {
    struct sigaction action = {.sa_sigaction = on_alarm, .sa_flags = SA_SIGINFO};
    sigaction(SIGALRM, &action, NULL);
}

/* Interrupt blocked calls at an interval, or never if it is 0. O_NONBLOCK is no option for srun's own streams, because
 * it would also apply to the other processes that share them. */
static void interrupt_every(int interval_ms) {
    struct timeval interval = {0, interval_ms * 1000};
    setitimer(ITIMER_REAL, &(struct itimerval){interval, interval}, NULL);
}

static int64_t smaller(int64_t left, int64_t right) {
    return left < right ? left : right;
}

int is_in_background(void) {
    pid_t foreground = tcgetpgrp(0);
    return foreground > 0 && foreground != getpgrp();
}

int has_unsent_input(const struct task *task) {
    return task->input >= 0 && task->input_sent < input.end;
}

static int64_t buffered_bytes(void) {
    int64_t start = input.end;
    for (struct task *task = self.here; task < self.here + self.local; task++) {
        if (task->input >= 0) {
            start = smaller(start, task->input_sent);
        }
    }
    return input.end - start;
}

int needs_input(void) {
    for (struct task *task = self.here; task < self.here + self.local; task++) {
        if (task->input >= 0 && !has_unsent_input(task)) {
            return buffered_bytes() < INPUT_BYTES;
        }
    }
    return 0;
}

void read_input(void) {
    if (!input.data && !(input.data = malloc(INPUT_BYTES))) {
        fail("cannot buffer the input");
    }
    /* Tasks that keep up then use only the buffer's first pages. */
    if (!buffered_bytes()) {
        input.end = 0;
        for (struct task *task = self.here; task < self.here + self.local; task++) {
            task->input_sent = 0;
        }
    }
    int64_t offset = input.end % INPUT_BYTES;
    int64_t space = smaller(INPUT_BYTES - offset, INPUT_BYTES - buffered_bytes());
    interrupt_every(TICK_MS); /* another reader may have taken the data */
    ssize_t count = read(0, input.data + offset, smaller(space, PIECE_BYTES));
    int is_temporary = count < 0 && (errno == EINTR || errno == EAGAIN || is_in_background());
    interrupt_every(0);
    if (count > 0) {
        input.end += count;
    } else if (!is_temporary) {
        input.is_closed = 1;
    }
    for (struct task *task = self.here; task < self.here + self.local; task++) {
        send_input(task);
    }
}

void send_input(struct task *task) {
    if (has_unsent_input(task)) {
        int64_t offset = task->input_sent % INPUT_BYTES;
        int64_t length = smaller(input.end - task->input_sent, INPUT_BYTES - offset);
        ssize_t count = write(task->input, input.data + offset, length);
        if (count > 0) {
            task->input_sent += count;
        } else if (errno != EAGAIN) {
            close_file(&task->input);
        }
    }
    if (input.is_closed && !has_unsent_input(task)) {
        close_file(&task->input);
    }
}

/* Write to one of srun's streams while handling events. Return 0 if the stream is stuck and the step was terminated. */
static int write_output(int file, const char *data, size_t length, int is_from_task) {
    static int stuck_file = -1;
    for (int waited_ms = 0; length && file != stuck_file; waited_ms += TICK_MS) {
        ssize_t count = write(file, data, length);
        if (count > 0) {
            data += count;
            length -= count;
            waited_ms = 0;
        } else if (errno == EAGAIN) {
            poll(&(struct pollfd){file, POLLOUT, 0}, 1, TICK_MS);
        } else if (errno != EINTR) {
            if (errno != EPIPE && is_from_task && !self.has_lost_output) {
                self.has_lost_output = 1;
                queue_message("error: Lost output of the step's tasks on %s: %s. The tasks continue.", self.node_name,
                              strerror(errno));
            }
            break;
        }
        if (length) {
            handle_events();
        }
        if (self.is_ending && !self.running && waited_ms >= STUCK_MS) {
            stuck_file = file;
        }
    }
    return file != stuck_file;
}

/* Return the end of the next write, which has whole lines. A pipe's reader gets up to PIPE_BUF bytes at once. */
static const char *end_of_piece(const char *text, size_t count) {
    const char *newline = self.label ? NULL : memrchr(text, '\n', smaller(count, PIPE_BUF));
    if (!newline) {
        newline = memchr(text, '\n', count);
    }
    return newline ? newline + 1 : text + count;
}

static void write_lines(struct task *task, int which, const char *text, size_t count) {
    static char line[PIECE_BYTES + 32];
    char label[24];
    int digits = snprintf(NULL, 0, "%d", self.tasks - 1);
    int width = snprintf(label, sizeof label, "%*d: ", digits, task->rank);
    interrupt_every(TICK_MS);
    for (const char *at = text, *end; at < text + count; at = end) {
        end = end_of_piece(at, text + count - at);
        int before = self.label && !task->begun[which] ? width : 0;
        memcpy(line, label, before);
        memcpy(line + before, at, end - at);
        if (!write_output(task->to[which], line, before + (end - at), 1)) {
            close_file(&task->fds[which]);
            break;
        }
        task->begun[which] = end[-1] != '\n';
    }
    interrupt_every(0);
}

/* Return the length of the incomplete last line that must wait for its end. A progress bar does not wait. */
static size_t length_to_hold(const char *text, size_t count) {
    const char *newline = memrchr(text, '\n', count);
    const char *start = newline ? newline + 1 : text;
    size_t length = text + count - start;
    int is_progress_bar = length && memchr(start, '\r', length - 1);
    return self.unbuffered || self.tasks == 1 || is_progress_bar || length == PIECE_BYTES ? 0 : length;
}

void close_output(struct task *task, int which) {
    struct held_line *held = &task->held[which];
    if (held->length) {
        held->text[held->length] = '\n'; /* another task's label would otherwise continue the line */
        write_lines(task, which, held->text, held->length + self.label);
    }
    free(held->text);
    *held = (struct held_line){0};
    close_file(&task->fds[which]);
}

void copy_output(struct task *task, int which) {
    struct held_line *held = &task->held[which];
    if (!held->text && !(held->text = malloc(PIECE_BYTES))) {
        fail("cannot buffer the output");
    }
    ssize_t count = read(task->fds[which], held->text + held->length, PIECE_BYTES - held->length);
    if (count <= 0) {
        close_output(task, which);
        return;
    }
    size_t total = held->length + count;
    held->length = length_to_hold(held->text, total);
    write_lines(task, which, held->text, total - held->length);
    memmove(held->text, held->text + total - held->length, held->length);
}

void report_event(const char *name) {
    if (self.events_file == STDERR_FILENO) {
        queue_message("\036event %s", name);
    } else if (self.events_file) {
        dprintf(self.events_file, "%s\n", name);
    }
}

void queue_message(const char *format, ...) {
    char line[1024];
    va_list arguments;
    va_start(arguments, format);
    vsnprintf(line, sizeof line, format, arguments);
    va_end(arguments);
    size_t space = sizeof messages.text - messages.length;
    size_t length =
        snprintf(messages.text + messages.length, space, "srun: %s%s\n", *line == '\036' ? "" : message_mark, line);
    if (length < space) {
        messages.length += length;
    }
}

void flush_messages(void) {
    /* Events during the write can append further messages. */
    for (size_t start = 0, end; start < messages.length; start = end) {
        end = messages.length;
        interrupt_every(TICK_MS);
        write_output(2, messages.text + start, end - start, 0);
        interrupt_every(0);
    }
    messages.length = 0;
}
