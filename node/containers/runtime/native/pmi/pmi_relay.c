/* Passes each server's messages to all servers of a step. A server that connects late receives the earlier ones. */

#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#include "pmi.h"

enum { STDIN_SOURCE, LISTENER_SOURCE, FIRST_SERVER, KEY_TIMEOUT_S = 30 };

static struct pollfd sources[FIRST_SERVER + NODES_MAX];

static struct buffer history;

int read_message(int socket, struct buffer *buffer) {
    struct header header;
    size_t start = buffer->length, length = sizeof header;
    for (size_t done = 0; done < length;) {
        append(buffer, NULL, start + length - buffer->length);
        ssize_t count = read(socket, buffer->bytes + start + done, length - done);
        if (count <= 0) {
            buffer->length = start;
            return 0;
        }
        if ((done += count) == sizeof header) {
            memcpy(&header, buffer->bytes + start, sizeof header);
            length += header.length;
        }
    }
    return 1;
}

/* Listen on a free port of all addresses, and return that port. */
static int listen_on_any_port(void) {
    struct sockaddr_in6 address = {0}; /* an IPv4 address has its port at the same offset */
    int listener = socket(AF_INET6, SOCK_STREAM | SOCK_NONBLOCK, 0);
    listener = listener < 0 ? socket(AF_INET, SOCK_STREAM | SOCK_NONBLOCK, 0) : listener;
    setsockopt(listener, IPPROTO_IPV6, IPV6_V6ONLY, &(int){0}, sizeof(int));
    setsockopt(listener, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
    /* The kernel holds a connection until its key arrives, so an idle client occupies nothing here. */
    setsockopt(listener, IPPROTO_TCP, TCP_DEFER_ACCEPT, &(int){KEY_TIMEOUT_S}, sizeof(int));
    if (listen(listener, NODES_MAX) < 0 ||
        getsockname(listener, (struct sockaddr *)&address, &(socklen_t){sizeof address}) < 0) {
        fail("cannot listen for the step's nodes");
    }
    sources[LISTENER_SOURCE] = (struct pollfd){listener, POLLIN, 0};
    return ntohs(address.sin6_port);
}

/* Accept a connection. Return -1 unless it begins with the step's key. */
static int accept_server(void) {
    char key[KEY_LENGTH] = "";
    int server = accept(sources[LISTENER_SOURCE].fd, NULL, NULL);
    int difference = recv(server, key, sizeof key, MSG_DONTWAIT) != sizeof key;
    for (size_t index = 0; index < sizeof key; index++) {
        difference |= key[index] ^ step.key[index];
    }
    if (difference) {
        close(server);
    }
    return difference ? -1 : server;
}

static void receive_from(struct pollfd *server) {
    struct header header = {FAILURE, sizeof(struct mpi_failure)};
    size_t start = history.length;
    if (read_message(server->fd, &history)) {
        memcpy(&header, history.bytes + start, sizeof header);
        if (header.kind != GOODBYE) {
            return;
        }
        history.length = start;
    } else {
        append(&history, &header, sizeof header);
        append(&history, &(struct mpi_failure){1, "the PMI server of another node has failed"}, header.length);
    }
    close(server->fd);
    server->fd = -1;
}

int run_relay(void) {
    static size_t sent[FIRST_SERVER + NODES_MAX];
    int count = FIRST_SERVER;
    generate_key(step.key);
    dprintf(STDOUT_FILENO, "%s %d\n", step.key, listen_on_any_port());
    sources[STDIN_SOURCE] = (struct pollfd){STDIN_FILENO, POLLIN, 0};
    while (poll(sources, count, -1) < 0 || !sources[STDIN_SOURCE].revents) {
        int server = sources[LISTENER_SOURCE].revents ? accept_server() : -1;
        if (server >= 0 && count < FIRST_SERVER + NODES_MAX) {
            sources[count++].fd = server;
        }
        for (int index = FIRST_SERVER; index < count; index++) {
            if (sources[index].revents & ~POLLOUT) {
                receive_from(&sources[index]);
            } else if (sources[index].revents) {
                size_t unsent = history.length - sent[index];
                ssize_t length = send(sources[index].fd, history.bytes + sent[index], unsent, MSG_DONTWAIT);
                sent[index] += length > 0 ? length : 0;
            }
        }
        for (int index = FIRST_SERVER; index < count; index++) {
            sources[index].events = POLLIN | (sent[index] < history.length ? POLLOUT : 0);
        }
    }
    return 0;
}
