#include "srun_support.h"

#include <errno.h>
#include <limits.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

int64_t now_ms(void) {
    struct timespec t;
    clock_gettime(CLOCK_REALTIME, &t);
    return (int64_t)t.tv_sec * 1000 + t.tv_nsec / 1000000;
}

int64_t monotonic_ms(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (int64_t)now.tv_sec * 1000 + now.tv_nsec / 1000000;
}

int is_due(int64_t deadline_ms) {
    return deadline_ms && monotonic_ms() >= deadline_ms;
}

int timeout_until(int64_t deadline_ms, int timeout_ms) {
    int64_t left_ms = deadline_ms - monotonic_ms();
    if (!deadline_ms || (timeout_ms >= 0 && timeout_ms < left_ms)) {
        return timeout_ms;
    }
    if (left_ms < 0) {
        return 0;
    }
    return left_ms < INT_MAX ? left_ms : INT_MAX;
}

void close_file(int *file) {
    if (*file >= 0) {
        close(*file);
        *file = -1;
    }
}

const char *env_text(const char *name, const char *otherwise) {
    const char *text = getenv(name);
    return text ? text : otherwise;
}

const char *message_mark = "";

void print_message(const char *format, ...) {
    char text[1024];
    int start = sprintf(text, "srun: %s", message_mark);
    va_list arguments;
    va_start(arguments, format);
    vsnprintf(text + start, sizeof text - start - 2, format, arguments);
    va_end(arguments);
    strcat(text, "\n");
    if (write(2, text, strlen(text)) < 0) { /* stderr is closed */
    }
}

void fail(const char *what) {
    print_message("error: %s: %s", what, strerror(errno));
    _exit(1);
}

char *sibling_program(const char *name) {
    static char path[PATH_LENGTH];
    ssize_t length = readlink("/proc/self/exe", path, sizeof path - strlen(name) - 1);
    if (length < 0) {
        fail("/proc/self/exe");
    }
    path[length] = 0;
    strcpy(strrchr(path, '/') + 1, name);
    return path;
}

int env_number(const char *name, int otherwise) {
    const char *text = getenv(name);
    return text && atoi(text) > 0 ? atoi(text) : otherwise;
}

void set_number(const char *name, int value) {
    char text[16];
    snprintf(text, sizeof text, "%d", value);
    setenv(name, text, 1);
}

int64_t count_oom_kills(void) {
    long long count = -1;
    FILE *file = fopen("/proc/vmstat", "re");
    if (!file) {
        return -1;
    }
    for (char line[128]; count < 0 && fgets(line, sizeof line, file);) {
        sscanf(line, "oom_kill %lld", &count);
    }
    fclose(file);
    return count;
}

int has_no_oom_kill_since(int64_t count) {
    return count >= 0 && count_oom_kills() == count;
}
