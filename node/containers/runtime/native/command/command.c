/* The interpreter in the first line of the scripts `fofoca`, `sbatch` and others.
 *
 *   fofoca-launcher PYTHON SCRIPT [ARGUMENT...]
 *
 * It hands the command to the caller's command server if one is running, and otherwise executes `PYTHON -IS SCRIPT`.
 * fofoca_cli/support/server/__init__.py describes the protocol. */

#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/un.h>
#include <sys/wait.h>
#include <unistd.h>

#include "command_context.h"
#include "command_handover.h"

/* These match fofoca_cli/support/repeated_commands.py. */
#define MODE_VARIABLE "FOFOCA_COMMAND_SERVER"
#define TICKET_VARIABLE "_FOFOCA_LAUNCHER_1"
#define SOCKET_PREFIX "fofoca-commands-"

enum { SLOTS = 64, SLOT_BYTES = 64, NAME_LENGTH = 16, PATH_BYTES = 512 };

/* The caller's slot in the user's table of servers. */
static struct {
    char table[PATH_BYTES];
    int offset;
    char key[NAME_LENGTH + 1];
    char server[NAME_LENGTH + 1];
} slot = {.server = "-"};

static _Noreturn void run_directly(char **arguments) {
    arguments[0] = arguments[1];
    arguments[1] = "-IS";
    execv(arguments[0], arguments);
    int reason = errno;
    fprintf(stderr, "%s: cannot run the interpreter %s: %s\n", arguments[2], arguments[0], strerror(reason));
    _exit(reason == ENOENT ? 127 : 126);
}

/* Return whether a process in another session can take this one's place. */
static int can_be_served(void) {
    struct rlimit file_size;
    for (int stream = 0; stream <= STDERR_FILENO; stream++) {
        if (fcntl(stream, F_GETFD) < 0) {
            return 0;
        }
    }
    /* Job control would not keep a worker from prompting on behalf of a background job. */
    pid_t foreground = tcgetpgrp(STDERR_FILENO);
    if (foreground >= 0 && foreground != getpgrp()) {
        return 0;
    }
    return getrlimit(RLIMIT_FSIZE, &file_size) == 0 && file_size.rlim_cur >= SLOTS * SLOT_BYTES;
}

static int is_private(const struct stat *status) {
    return status->st_uid == geteuid() && !(status->st_mode & (S_IRWXG | S_IRWXO));
}

static void locate_slot(uint64_t key) {
    struct stat status;
    const char *directory = getenv("XDG_RUNTIME_DIR");
    int is_valid = directory && directory[0] == '/' && strlen(directory) < PATH_BYTES / 2;
    if (!is_valid || stat(directory, &status) || !is_private(&status)) {
        directory = "/dev/shm";
    }
    snprintf(slot.table, sizeof slot.table, "%s/.fofoca-commands-%u", directory, (unsigned)geteuid());
    snprintf(slot.key, sizeof slot.key, "%016" PRIx64, key);
    slot.offset = (key >> 32) % SLOTS * SLOT_BYTES;
}

/* Read the name of the slot's most recent server. Return whether there is one. */
static int read_slot(void) {
    char record[SLOT_BYTES + 1] = "";
    struct stat status;
    int table = open(slot.table, O_RDONLY | O_NOFOLLOW | O_NONBLOCK | O_CLOEXEC);
    if (table < 0) {
        return 0;
    }
    int is_read = !fstat(table, &status) && is_private(&status) && pread(table, record, SLOT_BYTES, slot.offset) > 0;
    close(table);
    if (!is_read || memcmp(record, slot.key, NAME_LENGTH)) {
        return 0;
    }
    return sscanf(record + NAME_LENGTH, " %16[0-9a-f]", slot.server) == 1;
}

/* Return a connection to a server with this context, or -1. Anyone can bind the name of a server that has exited. */
static int connect_to_server(const char *context) {
    static char peer_context[CONTEXT_BYTES];
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    struct ucred peer;
    socklen_t size = sizeof peer;
    if (!read_slot()) {
        return -1;
    }
    int length = snprintf(address.sun_path + 1, sizeof address.sun_path - 1, SOCKET_PREFIX "%s", slot.server);
    int server = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);
    if (server < 0) {
        return -1;
    }
    if (connect(server, (struct sockaddr *)&address, offsetof(struct sockaddr_un, sun_path) + 1 + length) ||
        getsockopt(server, SOL_SOCKET, SO_PEERCRED, &peer, &size) || peer.uid != geteuid() ||
        !read_context(peer.pid, peer_context) || strcmp(context, peer_context) || fcntl(server, F_SETFL, 0)) {
        close(server);
        return -1;
    }
    return server;
}

/* Pass the slot to the Python command, which counts repetitions and starts the server. */
static void set_ticket(const char *action) {
    char ticket[2 * PATH_BYTES];
    snprintf(ticket, sizeof ticket, "%s %s %s %d %s", action, slot.key, slot.server, slot.offset, slot.table);
    setenv(TICKET_VARIABLE, ticket, 1);
}

static void start_server(char **arguments) {
    pid_t starter = fork();
    if (starter == 0) {
        /* The script must not run the command, even if its release ignores the ticket. */
        char *words[] = {arguments[0], arguments[1], arguments[2], "--version", NULL};
        set_ticket("start");
        run_directly(words);
    }
    if (starter > 0) {
        waitpid(starter, NULL, 0);
    }
}

int main(int count, char **arguments) {
    static char context[CONTEXT_BYTES];
    static char script[CONTEXT_BYTES];
    if (count < 3) {
        fputs("usage: fofoca-launcher PYTHON SCRIPT [ARGUMENT...]\n", stderr);
        return 2;
    }
    const char *mode = getenv(MODE_VARIABLE);
    int is_forced = mode && !strcmp(mode, "always");
    if (mode && *mode && !is_forced && strcmp(mode, "auto")) {
        if (strcmp(mode, "off")) {
            fprintf(stderr, "fofoca: warning: " MODE_VARIABLE " must be auto, always or off. Using off.\n");
        }
        run_directly(arguments);
    }
    if (!can_be_served() || !read_context(getpid(), context) ||
        !read_text(AT_FDCWD, arguments[2], script, sizeof script)) {
        run_directly(arguments);
    }
    /* The text before the import of `main` identifies the installation, so that all its commands share a server. */
    char *entry = strstr(script, "\nfrom ");
    if (!entry) {
        run_directly(arguments);
    }
    *entry++ = 0;
    locate_slot(server_key(context, script));
    int server = connect_to_server(context);
    if (server < 0 && is_forced) {
        start_server(arguments);
        server = connect_to_server(context);
    }
    if (server < 0 || hand_over(server, entry, arguments + 2, is_forced) == UNAVAILABLE) {
        set_ticket("count");
    }
    run_directly(arguments);
}
