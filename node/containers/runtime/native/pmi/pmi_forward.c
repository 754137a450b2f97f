/* Forwards the tasks' connections from srun's port to that of OpenPMIx, which cannot adopt a listening socket. */

#include <netinet/in.h>
#include <netinet/tcp.h>
#include <pthread.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <unistd.h>

#include "pmi.h"

static struct sockaddr_in library = {.sin_family = AF_INET};

static int events;

/* A blocking write cannot stall for long, because both ends read in a thread of their own. */
static void copy(int from, int to) {
    static char bytes[1 << 16];
    ssize_t length = recv(from, bytes, sizeof bytes, MSG_DONTWAIT);
    if (length <= 0 || send(to, bytes, length, MSG_NOSIGNAL) != length) {
        close(from);
        close(to);
    }
}

static void watch(int from, int to) {
    setsockopt(from, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
    if (epoll_ctl(events, EPOLL_CTL_ADD, from, &(struct epoll_event){EPOLLIN, {.u64 = (uint64_t)from << 32 | to}})) {
        fail("cannot monitor a connection");
    }
}

static void accept_task(void) {
    /* If the server fails before it accepts the connection, srun finds it and stops the step. */
    int server = socket(AF_INET, SOCK_STREAM, 0);
    if (connect(server, (struct sockaddr *)&library, sizeof library) < 0) {
        fail("cannot connect to OpenPMIx");
    }
    int task = accept(pmix_listener, NULL, NULL);
    if (task < 0) {
        fail("cannot accept a task's connection");
    }
    watch(task, server);
    watch(server, task);
    copy(task, server); /* the library blocks until it has a connection's first message */
}

static void *forward(void *unused) {
    for (struct epoll_event event;;) {
        if (epoll_wait(events, &event, 1, -1) < 1) {
            continue;
        }
        int from = event.data.u64 >> 32;
        if (from == pmix_listener) {
            accept_task();
        } else {
            copy(from, (uint32_t)event.data.u64);
        }
    }
    return unused;
}

void start_forwarding(int port) {
    pthread_t thread;
    library.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    library.sin_port = htons(port);
    events = epoll_create1(0);
    watch(pmix_listener, 0);
    if (pthread_create(&thread, NULL, forward, NULL)) {
        fail("cannot forward the tasks' connections");
    }
}
