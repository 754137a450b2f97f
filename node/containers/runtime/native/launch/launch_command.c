#include "launch_command.h"

#include <errno.h>
#include <fcntl.h>
#include <grp.h>
#include <limits.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#include "kept_output.h"
#include "launch_report.h"
#include "sockets.h"
#include "ulimits.h"
#include "writer.h"

enum { JOIN_SESSION_KEYRING = 1 }; /* from <linux/keyctl.h>, which musl lacks */

static struct {
    uid_t uid;
    gid_t gid, groups[GROUPS_MAX];
    int group_count, umask, append, login, writes_directly, may_omit_output, is_placeholder;
    int has_report; /* whether REPORT_FD is open */
    const char *directory, *input, *output, *errors;
    char **environment, **command;
    unsigned long long shm_bytes; /* set only for a separate job in a warm container */
} self = {.umask = 022, .directory = "/", .input = "", .output = "", .errors = ""};

__attribute__((format(printf, 1, 2))) static void print_error(const char *format, ...) {
    char text[1024] = "fofoca: ";
    va_list arguments;
    va_start(arguments, format);
    vsnprintf(text + 8, sizeof text - 10, format, arguments);
    va_end(arguments);
    strcat(text, "\n");
    if (write(2, text, strlen(text)) < 0) { /* stderr is closed */
    }
}

__attribute__((noreturn)) static void give_up(int code) {
    if (self.has_report) {
        report_failed_launch();
    }
    _exit(code);
}

void die(int code, const char *what) {
    print_error("%s: %s", what, strerror(errno));
    give_up(code);
}

void become(uid_t uid, gid_t gid, const gid_t *groups, int count) {
    if (!switch_user(uid, gid, groups, count)) {
        die(NOT_EXECUTED, "cannot switch to the job's user");
    }
}

static void read_file(const char *path) {
    char *text = malloc(FILE_BYTES_MAX + 1);
    int fd = open(path, O_RDONLY | O_CLOEXEC), size = 0, count = 1, texts = 0, variables = 0, words = 0;
    if (fd < 0 || !text) {
        die(NOT_EXECUTED, path);
    }
    while (size < FILE_BYTES_MAX && (count = read(fd, text + size, FILE_BYTES_MAX - size)) > 0) {
        size += count;
    }
    if (count < 0) {
        die(NOT_EXECUTED, path);
    }
    close(fd);
    text[size] = 0;
    for (int i = 0; i < size; i++) {
        texts += !text[i];
    }
    self.environment = calloc(texts + 1, sizeof(char *));
    self.command = calloc(texts + 1, sizeof(char *));
    if (!self.environment || !self.command) {
        die(NOT_EXECUTED, path);
    }
    for (char *at = text; at < text + size; at += strlen(at) + 1) {
        switch (*at) {
            case 'u':
                self.uid = strtoul(at + 1, NULL, 10);
                break;
            case 'g':
                self.gid = strtoul(at + 1, NULL, 10);
                break;
            case 'G':
                self.group_count = parse_groups(at + 1, self.groups);
                break;
            case 'm':
                self.umask = strtol(at + 1, NULL, 8);
                break;
            case 'd':
                self.directory = at + 1;
                break;
            case 'i':
                self.input = at + 1;
                break;
            case 'o':
                self.output = at + 1;
                break;
            case 'e':
                self.errors = at + 1;
                break;
            case 'a':
                self.append = 1;
                break;
            case 'D':
                self.writes_directly = 1;
                break;
            case 'O':
                self.may_omit_output = 1;
                break;
            case 'L':
                self.login = 1;
                break;
            case 'P':
                self.is_placeholder = 1;
                break;
            case 'S':
                self.shm_bytes = strtoull(at + 1, NULL, 10);
                break;
            case 'V':
                self.environment[variables++] = at + 1;
                break;
            case 'W':
                self.command[words++] = at + 1;
                break;
            case 'w': /* A task of a range replaces the last words with its own. */
                words -= atoi(at + 1);
                break;
        }
    }
    self.command[words] = NULL;
}

static void enter_directory(void) {
    if (chdir(self.directory) < 0) {
        print_error("cannot change to %s: %s. Add --chdir, or send a copy with `fofoca run --sync`.", self.directory,
                    strerror(errno));
        give_up(1);
    }
}

static const char WORK_DIRECTORY[] = "/run/work/"; /* WORK_TARGET in scheduler/model/spec/transfers.py */

/* A work directory has only the job's inputs, so it can lack the directory of an output file. */
static void create_parents(const char *path) {
    char parent[PATH_MAX];
    snprintf(parent, sizeof parent, "%s", path);
    for (char *slash = parent + strlen(WORK_DIRECTORY); (slash = strchr(slash, '/')); *slash++ = '/') {
        *slash = 0;
        mkdir(parent, 0777); /* Opening the file reports a failure. */
    }
}

/* Open an output file, or exit. O_NONBLOCK avoids waiting for a reader if the path is a FIFO. */
static int open_output(const char *path) {
    int flags = O_WRONLY | O_CREAT | O_APPEND | O_NOCTTY | O_NONBLOCK | O_CLOEXEC | (self.append ? 0 : O_TRUNC);
    int is_in_work_directory = !strncmp(path, WORK_DIRECTORY, strlen(WORK_DIRECTORY));
    if (is_in_work_directory) {
        create_parents(path);
    }
    int fd = open_output_file(AT_FDCWD, path, flags, 0);
    for (int turns = DIRECTORY_WAIT_S * 20; fd < 0 && errno == ENOENT && turns; turns--)
    /* Some tools create the directory only after submission. */
    {
        usleep(50000);
        fd = open_output_file(AT_FDCWD, path, flags, 0);
    }
    if (fd < 0 && self.may_omit_output && !is_in_work_directory) {
        print_error("cannot create %s: %s. To get this file, declare it as an artifact.", path, strerror(errno));
        fd = open("/dev/null", O_WRONLY | O_CLOEXEC);
    }
    if (fd < 0) {
        int error = errno;
        enter_directory(); /* a missing working directory is the more useful reason */
        print_error("can't write the output file %s: %s", path, strerror(error));
        give_up(1);
    }
    fcntl(fd, F_SETFL, O_APPEND);
    return fd;
}

/* With the login profile or on request, the command writes to a regular file itself, so it sees write errors and its
 * own output. Return a descriptor with which the writer can follow that file, or else `fd`. */
static int for_writer(int fd, const char *path) {
    struct stat status;
    int is_direct = (self.login || self.writes_directly) && fstat(fd, &status) == 0 && S_ISREG(status.st_mode);
    int both = is_direct ? open(path, O_RDWR | O_APPEND | O_NOCTTY | O_CLOEXEC) : -1;
    return both >= 0 && lseek(both, 0, SEEK_END) >= 0 ? both : fd;
}

static void open_files(void) {
    int separate = *self.errors && strcmp(self.errors, self.output), files[2], passed[2];
    if (*self.output) {
        for (int i = 0; i <= separate; i++) {
            const char *path = i ? self.errors : self.output;
            passed[i] = for_writer(files[i] = open_output(path), path);
        }
        if (!send_fds(SOCKET_FD, 1 + separate, passed)) {
            die(NOT_EXECUTED, "cannot pass the output files to the writer process");
        }
        for (int i = 0; i <= separate; i++) {
            if (passed[i] != files[i]) {
                dup2(files[i], 1 + i);
            }
        }
        /* A single descriptor preserves the order of stdout and stderr. */
        if (!separate) {
            dup2(1, 2);
        }
    }
    if (!*self.input) {
        return;
    }
    int input = open(self.input, O_RDONLY | O_NOCTTY);
    if (input < 0) {
        print_error("can't read the input file %s: %s", self.input, strerror(errno));
        give_up(1);
    }
    if (input != 0) {
        dup2(input, 0);
        close(input);
    }
}

/* Reset the step list and SLURM_TASK_PID. In a warm container, they still belong to the previous task. */
static void reset_task_state(const char *file) {
    static char number[32];
    char steps[PATH_MAX];
    snprintf(steps, sizeof steps, "%.*s/steps", (int)(strrchr(file, '/') - file), file);
    if (truncate(steps, 0) < 0) { /* the job has no step list */
    }
    snprintf(number, sizeof number, "SLURM_TASK_PID=%d", getpid());
    for (char **each = self.environment; *each; each++) {
        if (!strncmp(*each, number, 15)) {
            *each = number;
        }
    }
}

/* Shift a script's start and end times to now. The agent computes them once for all tasks of a range. */
static void update_times(char **environment) {
    static const char start[] = "SLURM_JOB_START_TIME=", end[] = "SLURM_JOB_END_TIME=";
    static char start_text[48], end_text[48];
    char **start_at = NULL, **end_at = NULL;
    for (char **each = environment; *each; each++) {
        if (!strncmp(*each, start, sizeof start - 1)) {
            start_at = each;
        }
        if (!strncmp(*each, end, sizeof end - 1)) {
            end_at = each;
        }
    }
    if (!start_at || !end_at) {
        return;
    }
    long long now = time(NULL), limit = atoll(*end_at + sizeof end - 1) - atoll(*start_at + sizeof start - 1);
    snprintf(start_text, sizeof start_text, "%s%lld", start, now);
    *start_at = start_text;
    snprintf(end_text, sizeof end_text, "%s%lld", end, now + limit);
    *end_at = end_text;
}

/* Apply the submitter's soft limits, which fofoca_cli/slurm/options/ulimits.py encodes as "RESOURCE:VALUE,...". */
static void inherit_limits(const char *variable) {
    char *limits = getenv(variable);
    if (limits) {
        set_soft_limits(limits);
    }
}

/* Give a job the session keyring and the size of /dev/shm that it would have in a new container. */
static void renew_container(void) {
    struct statvfs shm;
    char options[32];
    if (syscall(SYS_keyctl, JOIN_SESSION_KEYRING, NULL) < 0) { /* the host denies keyrings, which LXC accepts too */
    }
    if (statvfs("/dev/shm", &shm) == 0 && shm.f_blocks * shm.f_frsize == self.shm_bytes) {
        return;
    }
    snprintf(options, sizeof options, "size=%llu", self.shm_bytes);
    if (mount(NULL, "/dev/shm", NULL, MS_REMOUNT | MS_NOSUID | MS_NODEV, options) < 0) {
        die(NOT_EXECUTED, "cannot resize /dev/shm");
    }
}

/* Report a failed exec, and exit. The kernel's error does not distinguish a script from its interpreter. */
static void fail_exec(const char *path) {
    int error = errno;
    int code = error == ENOENT ? NOT_FOUND : NOT_EXECUTED;
    int is_executable = strchr(path, '/') && access(path, X_OK) == 0;
    int suspects_interpreter = is_executable && (error == ENOENT || error == EACCES || error == ENOTDIR);
    int fd = suspects_interpreter ? open(path, O_RDONLY | O_NONBLOCK | O_NOCTTY) : -1;
    char line[256] = "";
    if (fd >= 0 && pread(fd, line, sizeof line - 1, 0) > 2 && !strncmp(line, "#!", 2)) {
        char *interpreter = line + 2 + strspn(line + 2, " \t");
        interpreter[strcspn(interpreter, " \t\n")] = 0;
        print_error("%s: bad interpreter(%s): %s. Correct the script's #! line, or install the interpreter.", path,
                    interpreter, strerror(error));
        give_up(code);
    }
    errno = error;
    die(code, path);
}

int run(const char *file, char **command) {
    self.has_report = !command;
    read_file(file);
    if (self.shm_bytes && !command) {
        renew_container();
    }
    if (!self.login) {
        if (prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) < 0) {
            die(NOT_EXECUTED, "cannot set no_new_privs");
        }
    } else if (command && isatty(0) && fchown(0, self.uid, -1) < 0) { /* it works, but cannot be reopened */
    }
    become(self.uid, self.gid, self.groups, self.group_count);
    umask(self.umask);
    environ = self.environment;
    if (!command) {
        reset_task_state(file);
        update_times(self.environment);
        open_files();
    }
    /* An interactive job's session reports a missing directory, because its client never reads the job's log. */
    if (command || !self.is_placeholder) {
        enter_directory();
    }
    if (!command) {
        command = self.command;
    }
    self.has_report = 0; /* as in a shell, a command that cannot be executed counts as the job's own failure */
    syscall(SYS_close_range, 3, ~0U, 0);
    inherit_limits("FOFOCA_ULIMITS");
    if (self.login) {
        inherit_limits("FOFOCA_LOGIN_ULIMITS");
    }
    if (*command) {
        execvp(*command, command);
    }
    fail_exec(*command ? *command : "no command");
    return NOT_EXECUTED;
}

int run_as(char **arguments) {
    gid_t groups[GROUPS_MAX];
    int count = parse_groups(arguments[2], groups);
    uid_t uid = strtoul(arguments[0], NULL, 10), gid = strtoul(arguments[1], NULL, 10);
    if (isatty(1) && fchown(1, uid, -1) < 0) { /* the command can still write, but cannot reopen /dev/stdout */
    }
    if (uid) {
        become(uid, gid, groups, count);
    } else if (setgroups(count, groups) < 0 || setgid(gid) < 0) {
        die(NOT_EXECUTED, "cannot join the job's groups");
    }
    execvp(arguments[3], arguments + 3);
    return 255; /* the exit code that LXC's init uses for a failed exec */
}
