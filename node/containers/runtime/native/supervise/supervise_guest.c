#include "supervise_guest.h"

#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/sendfile.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "sockets.h"
#include "supervise_events.h"
#include "supervise_files.h"
#include "supervise_memory.h"
#include "supervise_output.h"
#include "supervise_pids.h"
#include "supervise_range.h"
#include "supervise_result.h"
#include "supervise_state.h"
#include "writer.h"

enum { STEPS_BYTES = 1 << 19, END_TURNS = 1000 };

struct request request;

/* A path through /proc/self/fd, because the real path may exceed sun_path. */
static char server_path[64];

/* The warm container's last process ID after this supervisor's previous task, or 0. */
static int last_pid;

void read_command(void) {
    int file = open("command", O_RDONLY | O_CLOEXEC);
    if (read(file, &request, sizeof request.head + sizeof request.texts) <= (int)sizeof request.head) {
        fail("cannot read the command file");
    }
    close(file);
    request.session = open("session", O_RDONLY | O_CLOEXEC);
    request.has_session = request.session >= 0;
}

static char *skip_texts(char *at, int count) {
    while (count-- > 0) {
        at += strlen(at) + 1;
    }
    return at;
}

void complete_command(const char *fields, int size) {
    int replaced = 0, own_bytes = 0;
    if (self.error[0] || request.head.size + size > GUEST_BYTES) {
        fail("the task's command is too long");
        return;
    }
    for (const char *at = fields; *at; at += strlen(at) + 1) {
        if (*at == 'w') {
            replaced = atoi(at + 1);
        } else if (*at == 'W') {
            own_bytes += strlen(at);
        }
    }
    request.head.words -= replaced;
    char *word = skip_texts(request.texts, request.head.words), *variables = skip_texts(word, replaced);
    int variable_bytes = request.texts + request.head.size - variables;
    char *end = (char *)memmove(word + own_bytes, variables, variable_bytes) + variable_bytes;
    for (const char *at = fields; *at; at += strlen(at) + 1) {
        if (*at == 'W') {
            word = stpcpy(word, at + 1) + 1;
            request.head.words++;
        } else if (*at == 'V') {
            end = stpcpy(end, at + 1) + 1;
            request.head.variables++;
        }
    }
    request.head.size = end - request.texts;
}

char **request_argv(void) {
    static char *words[GUEST_BYTES];
    char **next = words, *at = request.texts;
    for (int i = 0; i < request.head.words; i++, at += strlen(at) + 1) {
        *next++ = at;
    }
    *next++ = NULL;
    environ = next;
    for (int i = 0; i < request.head.variables; i++, at += strlen(at) + 1) {
        *next++ = at;
    }
    *next = NULL;
    return words;
}

void find_server(void) {
    char path[3 * TEXT_MAX];
    snprintf(path, sizeof path, "%s/%s", config.containers, config.within);
    snprintf(server_path, sizeof server_path, "/proc/self/fd/%d/kept", open(path, O_PATH | O_CLOEXEC));
}

void disconnect(void) {
    if (self.link >= 0) {
        close(self.link);
    }
    self.link = -1;
    self.ended = 1;
    self.status = SIGKILL;
}

void notify_server(char byte) {
    if (self.link >= 0 && send(self.link, &byte, 1, MSG_NOSIGNAL) < 0) { /* the command has just exited */
    }
}

void on_guest_exit(void) {
    struct reply reply = {0};
    int received = recv(self.link, &reply, sizeof reply, MSG_WAITALL) == sizeof reply, code = reply.code;
    if (received && code == BEFORE_CLEANUP) {
        sample_before_cleanup();
        notify_server(MEASURED);
        return;
    }
    if (received && code == RESULT_FOLLOWS && (received = receive_result(self.link))) {
        return;
    }
    last_pid = reply.last_pid;
    self.largest_process = reply.largest_kb * 1024LL;
    /* The agent checks whether the socket exists. */
    if (!received || code & NOT_REUSABLE) {
        self.is_last = 1;
        unlink(server_path);
    }
    disconnect();
    if (received) {
        self.cleared = 1;
        self.has_exited = (code & EXITED) != 0;
        self.launch_failed = (code & NOT_STARTED) != 0;
        self.status = (code & 0xff) << 8;
    } else {
        self.connection_lost = 1;
    }
}

int was_container_killed(void) {
    char path[TEXT_MAX], text[1024] = "";
    snprintf(path, sizeof path, "%s", server_path);
    *strrchr(path, '/') = 0;
    for (int turn = 0; self.connection_lost && read_text(path, "exit", text, sizeof text) <= 0 && turn < END_TURNS;
         turn++) {
        usleep(BUSY_WAIT_US);
    }
    return !strncmp(text, "exit_code 137\n", 14) && strstr(text, "\nerror \n");
}

/* The socket to the writer process, which serves all tasks of a worker. */
static int writer = -1;

/* Run the writer process. It closes all inherited descriptors, because it can outlive the supervisor. */
static void write_as_owner(int tasks) {
    sigset_t none;
    dup2(tasks, 0);
    syscall(SYS_close_range, 1, ~0U, 0);
    sigemptyset(&none);
    sigprocmask(SIG_SETMASK, &none, NULL);
    setsid();
    if (chdir("/") < 0 || !switch_user(config.owner, config.groups[0], config.groups, config.group_count)) {
        _exit(1);
    }
    for (;;) {
        int ends[PASSED_FDS_MAX] = {-1, -1, -1, -1, -1};
        while (receive_fds(0, ends, PASSED_FDS_MAX, 0)) {
        }
        if (ends[PASSED_FDS_MAX - 1] < 0) {
            _exit(0);
        }
        write_files(ends[0], ends + 1, ends + 3);
    }
}

void close_writer(void) {
    if (writer >= 0) {
        close(writer);
        writer = -1;
    }
}

/* Pass the descriptors to the writer process. Start a new one if necessary, because the user can kill it. */
static int send_to_writer(int *ends) {
    int pair[2];
    if (writer >= 0 && send_fds(writer, PASSED_FDS_MAX, ends)) {
        return 1;
    }
    close_writer();
    if (socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, pair) < 0) {
        return 0;
    }
    if (fork() == 0) {
        write_as_owner(pair[0]);
    }
    close(pair[0]);
    writer = pair[1];
    return send_fds(writer, PASSED_FDS_MAX, ends);
}

/* Insert the writer process between the command's output and the supervisor, as `launch write` does for LXC. */
static int attach_writer(int *files) {
    int out[2], err[2], link[2];
    if (pipe2(out, O_CLOEXEC) < 0 || pipe2(err, O_CLOEXEC) < 0 ||
        socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, link) < 0) {
        return 0;
    }
    int ends[PASSED_FDS_MAX] = {link[0], out[0], err[0], files[OUTPUT], files[ERRORS]}, taken = send_to_writer(ends);
    for (int i = 0; i < PASSED_FDS_MAX; i++) {
        close(ends[i]);
    }
    files[OUTPUT] = out[1];
    files[ERRORS] = err[1];
    files[OPENED] = link[1];
    /* Lets the command reopen /dev/stdout. */
    return taken && fchown(out[1], config.owner, -1) == 0 && fchown(err[1], config.owner, -1) == 0;
}

/* Return a memfd with the input for `launch run`, followed by the task's own entries. */
static int create_session_file(const char *more, int size) {
    int file = syscall(SYS_memfd_create, "session", 1); /* MFD_CLOEXEC */
    for (off_t at = 0; file >= 0 && sendfile(file, request.session, &at, GUEST_BYTES) > 0;) {
    }
    if (file < 0 || write(file, more, size) != size || lseek(file, 0, SEEK_SET) < 0) {
        fail("cannot create the task's session file: out of memory");
    }
    return file;
}

void start_guest(const char *more, int size) {
    int files[FILES_MAX] = {open_stream(&self.out), open_stream(&self.err),
                            request.has_session ? create_session_file(more, size) : -1, -1};
    int count = !request.has_session ? SESSION : config.writer ? FILES_MAX : OPENED;
    char path[64];
    self.link = open_socket(server_path, connect);
    if (self.link >= 0) {
        move_guest_pids(last_pid);
    }
    int begun = !self.error[0] && self.link >= 0 && (!config.writer || attach_writer(files)) &&
                send_fds(self.link, count, files);
    if (begun) {
        write_all(self.link, (char *)&request, sizeof request.head + request.head.size);
    }
    snprintf(path, sizeof path, "/proc/self/fd/%d", files[config.label_fd == 2]);
    if (config.label[0]) {
        self.notes = open(path, O_WRONLY | O_NONBLOCK | O_CLOEXEC);
    }
    for (int i = 0; i < FILES_MAX; i++) {
        if (files[i] >= 0) {
            close(files[i]);
        }
    }
    if (!begun) {
        disconnect();
    }
    if (!self.error[0]) {
        on_started();
    }
}

void save_steps(void) {
    struct stat status;
    int list = config.steps[0] ? open(config.steps, O_RDONLY | O_NOFOLLOW | O_NONBLOCK | O_CLOEXEC) : -1;
    int any = list >= 0 && fstat(list, &status) == 0 && status.st_size > 0;
    int own = any && has_directory() ? open("steps", O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0600) : -1;
    for (long long left = STEPS_BYTES, done; own >= 0 && left > 0 && (done = sendfile(own, list, NULL, left)) > 0;) {
        left -= done;
    }
    if (list >= 0) {
        close(list);
    }
    if (own >= 0) {
        close(own);
    }
}
