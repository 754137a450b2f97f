#include "srun_files.h"

#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "kept_output.h"
#include "srun_streams.h"
#include "srun_support.h"

#define DIGITS "0123456789"

enum { WIDTH_MAX = 10 };

/* Return the value of a pattern's letter, or NULL if the letter is unknown. */
static const char *field_value(char letter, const struct task *task) {
    static char text[64];
    const char *job = env_text("SLURM_JOB_ID", "0");
    switch (letter) {
        case 't':
            snprintf(text, sizeof text, "%d", task->rank);
            return text;
        case 'n':
            snprintf(text, sizeof text, "%d", self.node);
            return text;
        case 's':
            snprintf(text, sizeof text, "%d", self.step);
            return text;
        case 'J':
            snprintf(text, sizeof text, "%s.%d", job, self.step);
            return text;
        case 'N':
            return self.node_name;
        case 'j':
            return job;
        case 'A':
            return env_text("SLURM_ARRAY_JOB_ID", job);
        case 'a':
            return env_text("SLURM_ARRAY_TASK_ID", "4294967294");
        case 'u':
            return env_text("USER", "");
        case 'x':
            return env_text("SLURM_JOB_NAME", "");
        case '%':
            return "%";
    }
    return NULL;
}

/* Expand a file name pattern like expand_file_pattern() in scheduler/model/file_patterns.py. */
static void expand(char *path, const char *pattern, const struct task *task) {
    char *end = path + PATH_LENGTH - 1;
    int is_literal = strchr(pattern, '\\') != NULL;
    for (; *pattern && path < end; pattern++) {
        const char *letter = pattern + 1 + strspn(pattern + 1, DIGITS);
        const char *value = *pattern == '%' && !is_literal ? field_value(*letter, task) : NULL;
        if (!value) {
            if (*pattern != '\\') {
                *path++ = *pattern;
            }
            continue;
        }
        int is_number = *value && !value[strspn(value, DIGITS)];
        size_t width = is_number ? strtoul(pattern + 1, NULL, 10) : 0;
        for (size_t length = strlen(value); length < width && length < WIDTH_MAX && path < end; length++) {
            *path++ = '0';
        }
        while (*value && path < end) {
            *path++ = *value++;
        }
        pattern = letter;
    }
    *path = 0;
}

static int is_rank(const char *text, int *rank) {
    char *end;
    *rank = strtol(text, &end, 10);
    return *text && !*end;
}

/* Open the expansion of a pattern. As in Slurm, a name that differs between tasks or nodes is relative to the tasks'
 * directory, and any other name to srun's. */
static int open_expanded(const char *path, const char *pattern, int flags) {
    int is_remote = 0, directory = AT_FDCWD;
    for (const char *at = pattern; (at = strchr(at, '%')) && *(at += 1 + strspn(at + 1, DIGITS)); at++) {
        is_remote |= !!strchr("tnN", *at);
    }
    if (is_remote && !strchr(pattern, '\\') && self.directory && *path != '/' &&
        (directory = open(self.directory, O_PATH | O_CLOEXEC)) < 0) {
        directory = AT_FDCWD; /* the task reports its missing directory */
    }
    int fd = flags & O_WRONLY ? open_output_file(directory, path, flags, 1) : openat(directory, path, flags);
    if (fd < 0) {
        fail(path);
    }
    if (directory >= 0) {
        close(directory);
    }
    return fd;
}

/* Return the descriptor for a task's output: srun's own stream, /dev/null or a file. Tasks share a file of the same
 * name. */
static int open_output(struct task *task, const char *pattern, int own) {
    static char *names[2 * TASKS_MAX]; /* the open files, so that each is truncated only once */
    static int files[2 * TASKS_MAX], count;
    char path[PATH_LENGTH];
    int rank, flags = O_WRONLY | O_CREAT | O_CLOEXEC | O_APPEND;
    if (!strcmp(pattern, "all")) {
        return own;
    }
    if (is_rank(pattern, &rank)) {
        return rank == task->rank ? own : open("/dev/null", O_WRONLY | O_CLOEXEC);
    }
    if (!strcmp(pattern, "none")) {
        return open("/dev/null", O_WRONLY | O_CLOEXEC);
    }
    expand(path, pattern, task);
    for (int each = 0; each < count; each++) {
        if (!strcmp(names[each], path)) {
            return files[each];
        }
    }
    int fd = open_expanded(path, pattern, flags | (self.append ? 0 : O_TRUNC));
    if (!(names[count] = strdup(path))) {
        fail(path);
    }
    files[count++] = fd;
    return fd;
}

/* Return the descriptor for a task's input, or -1 if srun must copy its stdin through a pipe. */
static int open_input(struct task *task) {
    char path[PATH_LENGTH];
    int rank, alone = self.tasks == 1;
    if (!strcmp(self.input, "all")) {
        return alone && !is_in_background() ? 0 : -1;
    }
    if (is_rank(self.input, &rank)) {
        return rank == task->rank ? 0 : open("/dev/null", O_RDONLY | O_CLOEXEC);
    }
    if (!strcmp(self.input, "none")) {
        return open("/dev/null", O_RDONLY | O_CLOEXEC);
    }
    expand(path, self.input, task);
    return open_expanded(path, self.input, O_RDONLY | O_CLOEXEC);
}

void open_task_files(struct task *task) {
    task->from = open_input(task);
    const char *errors = *self.errors ? self.errors : self.output;
    int both = self.joins_errors || (strcmp(self.output, "all") && !*self.errors);
    task->to[0] = open_output(task, self.output, 1);
    task->to[1] = both ? task->to[0] : open_output(task, errors, 2);
}
