#include "supervise_range.h"

#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#include "sockets.h"
#include "supervise.h"
#include "supervise_events.h"
#include "supervise_files.h"
#include "supervise_groups.h"
#include "supervise_guest.h"
#include "supervise_result.h"
#include "supervise_state.h"
#include "supervise_template.h"
#include "supervise_usage.h"
#include "supervise_write_lease.h"

struct range_worker range;

int append_journal(const char *what, const char *more) {
    char line[2048 + RESULT_FIELD_BYTES];
    int length = snprintf(line, sizeof line, "\n%s %d %lld %s", what, range.worker, range.position, more);
    if (length > (int)sizeof line - 3) {
        length = sizeof line - 3;
    }
    for (int i = 1; i < length; i++) {
        if (line[i] == '\n') {
            line[i] = '\t';
        }
    }
    memcpy(line + length, " .\n", 3);
    return write(range.journal, line, length + 3) == length + 3;
}

int has_directory(void) {
    if (range.active && !range.has_directory) {
        range.has_directory = mkdir(range.name, 0700) == 0 && chdir(range.name) == 0;
    }
    return !range.active || range.has_directory;
}

/* Take (F_WRLCK) or release (F_UNLCK) a turn to start a container. More concurrent starts than the host has cores only
 * slow down the running tasks. A turn is a lock on one byte of the journal, so a killed worker releases it. */
static void lock_start(short kind) {
    if (config.starts_at_once <= 0) {
        return;
    }
    struct flock turn = {
        .l_type = kind, .l_whence = SEEK_SET, .l_start = range.worker % config.starts_at_once, .l_len = 1};
    fcntl(range.journal, F_SETLKW, &turn);
}

void on_task_started(void) {
    self.long_running_at = self.started_at + config.lasting_ms;
    lock_start(F_UNLCK);
}

/* Make the task's directory a container directory. Return whether that succeeded. */
static int publish_directory(const char *path) {
    if (!config.placeholder[0]) {
        return renameat(range.top, range.name, AT_FDCWD, path) == 0;
    }
    return enter_container_directory() && unlinkat(range.top, range.name, AT_REMOVEDIR) == 0;
}

void leave_range(void) {
    char path[2 * TEXT_MAX];
    int lock = has_directory() ? open("spec", O_RDONLY | O_CREAT | O_CLOEXEC, 0600) : -1;
    snprintf(path, sizeof path, "%s/%s", config.containers, range.name);
    self.long_running_at = 0;
    if (lock >= 0 && flock(lock, LOCK_EX) == 0 && dup3(lock, LOCK_FD, O_CLOEXEC) >= 0) {
        memset(buffer, ' ', EXIT_BYTES);
        buffer[EXIT_BYTES] = 0;
        record(".exit", ".exit", buffer);
        record_supervisor();
        record_running();
        if (publish_directory(path) && append_journal("lasts", config.within)) {
            range.active = 0;
        }
    }
    if (range.active) {
        fail("cannot create the task's directory: %s", strerror(errno));
        self.shut_down = 1;
        kill_all();
    } else {
        close(range.lock);
        close(range.tasks);
        close(range.journal);
        close(range.top);
        close(STATUS_FD);
    }
    if (lock >= 0) {
        close(lock);
    }
}

/* Read the next task. The agent may truncate the file concurrently, in which case the record's last byte is 0. */
static int read_task(void) {
    int size = config.task_bytes;
    lock_start(F_WRLCK);
    range_template.own_file_count = 0;
    if (size > TASK_BYTES || !await_write_lease(config.until_ms) || now_ms(CLOCK_BOOTTIME) >= config.until_ms) {
        return 0;
    }
    if (read(range.tasks, range.task, size) != size || range.task[size - 1] != '.') {
        return 0;
    }
    for (char *at = range.task; *at; at += strlen(at) + 1) {
        switch (*at) {
            case 'p':
                range.position = strtoll(at + 1, NULL, 10);
                break;
            case 'n':
                range.name = at + 1;
                break;
            case 'l':
                snprintf(config.label, TEXT_MAX, "%s", at + 1);
                break;
            case 'C':
                range_template.own_config = at + 1;
                break;
            case 'F':
                if (range_template.own_file_count < TASK_FILES_MAX) {
                    range_template.own_files[range_template.own_file_count++] = at + 1;
                }
        }
    }
    return append_journal("began", "");
}

static void run_tasks(void) {
    static struct task_state initial;
    static struct request common;
    size_t common_bytes = sizeof request.head + request.head.size;
    long long failures = 0;
    initial = self;
    memcpy(&common, &request, common_bytes);
    while (range.active && read_task()) {
        if (config.placeholder[0] && !self.error[0]) {
            create_container(range.name);
        }
        /* For a host user, the launcher reads these fields. */
        if (!request.has_session) {
            complete_command(range.task, config.task_bytes);
        }
        if (config.guest) {
            reset_counters();
            start_guest(range.task, config.task_bytes - 1);
        } else {
            start(request_argv());
        }
        if (self.error[0] && self.child > 0) {
            kill_all();
        }
        supervise();
        if (!finish() || self.error[0] || self.is_last) {
            break;
        }
        /* A broken node would otherwise fail the whole range before the home node receives the first result. */
        failures = self.status ? failures + 1 : 0;
        if (config.failures_max && failures >= config.failures_max) {
            break;
        }
        /* The writer is blocked on this task's file. */
        if (self.out.pipe >= 0 || self.err.pipe >= 0) {
            close_writer();
        }
        int own[] = {self.out.pipe, self.out.file,  self.out.times,  self.err.pipe,
                     self.err.file, self.err.times, self.output_lock};
        for (size_t i = 0; i < sizeof own / sizeof *own; i++) {
            if (own[i] >= 0) {
                close(own[i]);
            }
        }
        int of_container[] = {range_template.directory, self.oom, self.oom_above, self.command, self.ready};
        for (size_t i = 0; config.placeholder[0] && i < sizeof of_container / sizeof *of_container; i++) {
            if (of_container[i] >= 0) {
                close(of_container[i]);
            }
        }
        if (range.active && range.has_directory && fchdir(range.top) < 0) {
            break;
        }
        self = initial;
        memcpy(&request, &common, common_bytes);
        range.has_directory = 0;
    }
    if (range.active) {
        append_journal("left", "");
    }
}

int run_workers(const char *directory, const char *file, int first, int count) {
    if (chdir(directory) < 0) {
        return 2;
    }
    read_config(file);
    if (config.placeholder[0]) {
        read_command();
        load_template(file);
        join();
    }
    /* Workers are siblings, because each kills all its descendants. */
    for (range.worker = first; count > 1 && fork() != 0;) {
        if (++range.worker == first + count) {
            close(STATUS_FD);
            close(LOCK_FD);
            while (wait(NULL) > 0) {
            }
            return 0;
        }
    }
    /* prepare closes all files, and each worker needs its own offset in the session file. */
    prepare();
    read_command();
    range.lock = fcntl(LOCK_FD, F_DUPFD_CLOEXEC, LOCK_FD);
    range.tasks = fcntl(0, F_DUPFD_CLOEXEC, LOCK_FD);
    range.top = open(".", O_RDONLY | O_CLOEXEC);
    range.journal = open("journal", O_WRONLY | O_APPEND | O_CLOEXEC);
    close(0);
    range.active = open("/dev/null", O_RDONLY) == 0;
    if (config.guest) {
        watch_memory();
        find_server();
        join();
    }
    /* A failed start reports the error to the agent. */
    if (!self.error[0] || config.placeholder[0]) {
        run_tasks();
    }
    return 0;
}
