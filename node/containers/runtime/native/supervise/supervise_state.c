#include "supervise_state.h"

#include <signal.h>
#include <stdarg.h>
#include <stdio.h>
#include <time.h>

#include "writer.h"

struct config config = {.start_timeout_ms = 60000,
                        .grace_ms = 10000,
                        .log_bytes = 1 << 20,
                        .owner = -1,
                        .stop_signal = SIGTERM,
                        .umask = 022};

struct task_state self = {.timer = -1,
                          .ready = -1,
                          .oom = -1,
                          .oom_above = -1,
                          .command = -1,
                          .link = -1,
                          .notes = -1,
                          .peak = -1,
                          .output_lock = -1,
                          .out = {"stdout", -1, -1, .times = -1},
                          .err = {"stderr", -1, -1, .times = -1}};

char buffer[16384];

long long now_ms(clockid_t clock) {
    struct timespec t;
    clock_gettime(clock, &t);
    return (long long)t.tv_sec * 1000 + t.tv_nsec / 1000000;
}

void fail(const char *format, ...) {
    va_list arguments;
    if (self.error[0]) {
        return;
    }
    va_start(arguments, format);
    vsnprintf(self.error, sizeof self.error, format, arguments);
    va_end(arguments);
}
