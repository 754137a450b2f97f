#include "srun_pmi.h"

#include <fcntl.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

#include "sockets.h"
#include "srun_support.h"
#include "srun_tasks.h"

#define SERVER "fofoca-pmi"

/* Shell scripts use the descriptors below 10 for their own redirections. */
enum { USAGE_ERROR = 2, PMI_FD_MIN = 10, FIRST_BYTES_TIMEOUT_S = 30 };

/* The socket of pmi_control.h, and the one on which tasks connect for PMIx. */
static int control = -1, listener = -1;

/* The end of the step's PMIx namespace. Only the step's tasks have it. */
static char id[ID_LENGTH + 1];

/* The environment is empty, so that a user's modules cannot replace the server's libraries. */
__attribute__((noreturn)) static void exec_server(char *mode, char *first_rank) {
    char *words[] = {SERVER, mode, first_rank, getenv("TMPDIR"), NULL}, *no_variables[] = {NULL};
    close(STDERR_FILENO); /* the loader would report a missing library */
    execve(sibling_program(SERVER), words, no_variables);
    _exit(127);
}

int can_serve_pmi(void) {
    int status;
    pid_t pid = fork();
    if (!pid) {
        exec_server(NULL, NULL);
    }
    return pid > 0 && waitpid(pid, &status, 0) == pid && WIFEXITED(status) && WEXITSTATUS(status) == USAGE_ERROR;
}

/* `control` remains -1 if the server cannot start. */
static void start_server(const char *description) {
    int ends[2], input[2];
    if (pipe(input) < 0 || socketpair(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0, ends) < 0 ||
        !send_fds(ends[0], 2, (int[]){listener, STDERR_FILENO})) {
        fail("cannot start the PMI server");
    }
    pid_t pid = fork();
    if (!pid) {
        /* The server is no child of srun, whose children count as tasks in the step's usage. */
        if (fork()) {
            _exit(0);
        }
        char rank[16];
        snprintf(rank, sizeof rank, "%d", self.here->rank);
        setsid();
        dup2(input[0], STDIN_FILENO);
        close(input[1]);
        dup2(ends[1], STDOUT_FILENO);
        syscall(SYS_close_range, 3, ~0U, 0);
        exec_server("--serve", rank);
    }
    if (pid > 0) {
        waitpid(pid, NULL, 0);
    }
    close(input[0]);
    dprintf(input[1], "%s %s", id, description);
    close(input[1]);
    close(ends[1]);
    control = ends[0];
    if (read(control, &(char){0}, 1) != 1) {
        close_file(&control);
    }
}

static void remove_inherited_variables(void) {
    const char *prefixes[] = {
        "PMI_", "PMIX_SERVER_URI", "PMIX_NAMESPACE=", "PMIX_RANK=", "OMPI_COMM_WORLD_", "MPI_LOCAL"};
    char **kept = environ;
    for (char **variable = environ; *variable; variable++) {
        int is_kept = 1;
        for (size_t each = 0; each < sizeof prefixes / sizeof *prefixes; each++) {
            is_kept &= strncmp(*variable, prefixes[each], strlen(prefixes[each])) != 0;
        }
        if (is_kept) {
            *kept++ = *variable;
        }
    }
    *kept = NULL;
}

/* Listen on a free loopback port, and return that port. A connection appears together with its first bytes. */
static int open_listener(void) {
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_addr = {htonl(INADDR_LOOPBACK)}};
    listener = socket(AF_INET, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
    setsockopt(listener, IPPROTO_TCP, TCP_DEFER_ACCEPT, &(int){FIRST_BYTES_TIMEOUT_S}, sizeof(int));
    if (bind(listener, (struct sockaddr *)&address, sizeof address) < 0 || listen(listener, TASKS_MAX) < 0 ||
        getsockname(listener, (struct sockaddr *)&address, &(socklen_t){sizeof address}) < 0) {
        fail("cannot open a loopback port for MPI. If the tasks do not use MPI, pass --mpi=none");
    }
    return ntohs(address.sin_port);
}

/* The nodes of a step derive the same ID from the relay's key, with which the description begins. */
static void choose_id(const char *description) {
    unsigned number;
    if (*description && *description != '-') {
        snprintf(id, sizeof id, "%.*s", ID_LENGTH, description);
    } else if (syscall(SYS_getrandom, &number, sizeof number, 0) == sizeof number) {
        snprintf(id, sizeof id, "%u", 10000000 + number % 90000000);
    } else {
        fail("cannot name the step for MPI");
    }
}

void prepare_pmi(void) {
    const char *versions[] = {"PMIX_SERVER_URI41", "PMIX_SERVER_URI4", "PMIX_SERVER_URI3", "PMIX_SERVER_URI21",
                              "PMIX_SERVER_URI2"};
    char text[64];
    if (!strncmp(env_text("PMIX_NAMESPACE", ""), NAMESPACE_PREFIX, strlen(NAMESPACE_PREFIX))) {
        remove_inherited_variables();
    }
    if (!self.pmi_description) {
        return;
    }
    int port = open_listener();
    choose_id(self.pmi_description);
    snprintf(text, sizeof text, NAMESPACE_PREFIX "%s", id);
    setenv("PMIX_NAMESPACE", text, 1);
    snprintf(text, sizeof text, SERVER ".0;tcp4://127.0.0.1:%d", port);
    for (size_t each = 0; each < sizeof versions / sizeof *versions; each++) {
        setenv(versions[each], text, 1);
    }
    setenv("PMIX_HOSTNAME", self.node_name, 1);
    setenv("PMIX_SECURITY_MODE", "native", 1);
    setenv("PMIX_GDS_MODULE", "hash", 1);
    setenv("MPIR_CVAR_PMI_VERSION", "1", 0); /* MPICH 5 aborts if it has to choose a protocol */
    if (*self.pmi_description) {
        start_server(self.pmi_description);
    }
    if (control < 0) {
        setenv("PMI_PORT", strstr(text, "127"), 1); /* MPICH connects to it if it has no PMI_FD */
        setenv("PMI_ID", id, 1);
    }
}

int pmi_source(void) {
    return control >= 0 ? control : listener;
}

int connect_task_to_pmi(int rank, int local) {
    int ends[2];
    if (self.pmi_description) {
        set_number("PMIX_RANK", rank);
    }
    if (control < 0) {
        return STDERR_FILENO;
    }
    if (socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, ends) == 0 &&
        write(ends[0], &local, sizeof local) == sizeof local && send_fds(control, 1, &ends[1])) {
        close(ends[1]);
        FILE *variables = fdopen(ends[0], "r");
        char *variable = NULL;
        for (size_t size = 0; variables && getdelim(&variable, &size, 0, variables) > 0; variable = NULL, size = 0) {
            if (!*variable) {
                int inherited = fcntl(ends[0], F_DUPFD, PMI_FD_MIN);
                set_number("PMI_FD", inherited);
                return inherited;
            }
            putenv(variable);
        }
    }
    print_message("error: cannot connect the task to the PMI server. If it does not use MPI, pass --mpi=none");
    _exit(1);
}

void report_exit_to_pmi(int local, int code) {
    if (control >= 0) {
        send(control, &(struct task_exit){local, code}, sizeof(struct task_exit), MSG_NOSIGNAL);
    }
}

/* Accept a connection, and return whether a task made it. It then stays open, so that the task cannot continue. */
static int has_task_connected(void) {
    char bytes[1024];
    int client = accept4(listener, NULL, NULL, SOCK_NONBLOCK | SOCK_CLOEXEC);
    ssize_t length = read(client, bytes, sizeof bytes);
    if (length > 0 && memmem(bytes, length, id, ID_LENGTH)) {
        return 1;
    }
    close_file(&client);
    return 0;
}

int receive_mpi_failure(struct mpi_failure *failure) {
    static int has_failed;
    if (pmi_source() < 0 || poll(&(struct pollfd){pmi_source(), POLLIN, 0}, 1, 0) <= 0) {
        return 0;
    }
    if (control >= 0) {
        if (recv(control, failure, sizeof *failure, 0) > 0) {
            return 1;
        }
        close_file(&control);
    } else if (has_task_connected() && !has_failed++) {
        *failure = (struct mpi_failure){1, "this step has no PMI server. That server needs the OpenPMIx library on "
                                           "every node, and a job without an image. Start the program with mpirun, or "
                                           "pass --mpi=none if each task is an MPI program of its own"};
        return 1;
    }
    return 0;
}

void stop_pmi_server(void) {
    close_file(&listener);
    if (control >= 0) {
        shutdown(control, SHUT_WR);
    }
}
