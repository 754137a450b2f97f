/* Passes each server's messages to all servers of a step. A server that connects late receives the earlier ones. */

#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <string.h>
#include <sys/random.h>
#include <sys/socket.h>
#include <unistd.h>

#include "pmi.h"

enum { STDIN_SOURCE, LISTENER_SOURCE, FIRST_SERVER, KEY_TIMEOUT_S = 30 };

static struct pollfd sources[FIRST_SERVER + NODES_MAX];

/* The messages for all servers. */
static struct buffer history;

/* The unsent messages for only one node, by the node's index. */
static struct buffer addressed[NODES_MAX];

/* The state of each of `sources`. The node is NODES_MAX until the server has sent HELLO. */
static struct server {
    uint32_t node;
    size_t history_sent, addressed_sent;
} servers[FIRST_SERVER + NODES_MAX];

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

/* Handle the message at the end of the history. Return whether its sender stays connected. */
static int route(struct server *sender, size_t start) {
    struct header header;
    uint32_t node = NODES_MAX;
    memcpy(&header, history.bytes + start, sizeof header);
    if (header.length >= sizeof node) {
        memcpy(&node, history.bytes + start + sizeof header, sizeof node);
    }
    if (header.kind == HELLO) {
        sender->node = node;
    } else if (header.kind >= DATA_REQUEST && node < NODES_MAX) {
        append(&addressed[node], history.bytes + start, history.length - start);
        history.length = start;
    } else if (header.kind == GOODBYE) {
        history.length = start;
    }
    return header.kind != GOODBYE;
}

static void receive_from(int index) {
    size_t start = history.length;
    if (!read_message(sources[index].fd, &history)) {
        struct mpi_failure failure = {1, "the PMI server of another node has failed"};
        append(&history, &(struct header){FAILURE, sizeof failure}, sizeof(struct header));
        append(&history, &failure, sizeof failure);
    } else if (route(&servers[index], start)) {
        return;
    }
    close(sources[index].fd);
    sources[index].fd = -1;
}

static size_t send_rest(int socket, struct buffer buffer, size_t sent) {
    ssize_t length = send(socket, buffer.bytes + sent, buffer.length - sent, MSG_DONTWAIT);
    return length > 0 ? sent + length : sent;
}

static int has_addressed(const struct server *server) {
    return server->node < NODES_MAX && addressed[server->node].length;
}

/* The stream changes from one buffer to the other only at a buffer's end, so that no message is split. */
static void send_to(int index) {
    struct server *server = &servers[index];
    if (!server->addressed_sent && server->history_sent < history.length) {
        server->history_sent = send_rest(sources[index].fd, history, server->history_sent);
    } else if (has_addressed(server)) {
        struct buffer *own = &addressed[server->node];
        if ((server->addressed_sent = send_rest(sources[index].fd, *own, server->addressed_sent)) == own->length) {
            own->length = server->addressed_sent = 0;
        }
    }
}

/* The key begins with the step's ID, which appears in file names. It is long enough without that part. */
static void generate_key(char *key) {
    unsigned char bytes[KEY_LENGTH / 2];
    if (getrandom(bytes, sizeof bytes, 0) != sizeof bytes) {
        fail("cannot generate a key");
    }
    for (size_t index = 0; index < sizeof bytes; index++) {
        sprintf(key + 2 * index, "%02x", bytes[index]);
    }
}

int run_relay(void) {
    int count = FIRST_SERVER;
    generate_key(step.key);
    dprintf(STDOUT_FILENO, "%s %d\n", step.key, listen_on_any_port());
    sources[STDIN_SOURCE] = (struct pollfd){STDIN_FILENO, POLLIN, 0};
    while (poll(sources, count, -1) < 0 || !sources[STDIN_SOURCE].revents) {
        int server = sources[LISTENER_SOURCE].revents ? accept_server() : -1;
        if (server >= 0 && count < FIRST_SERVER + NODES_MAX) {
            servers[count].node = NODES_MAX;
            sources[count++].fd = server;
        }
        for (int index = FIRST_SERVER; index < count; index++) {
            if (sources[index].revents & ~POLLOUT) {
                receive_from(index);
            } else if (sources[index].revents) {
                send_to(index);
            }
        }
        for (int index = FIRST_SERVER; index < count; index++) {
            int has_unsent = servers[index].history_sent < history.length || has_addressed(&servers[index]);
            sources[index].events = POLLIN | (has_unsent ? POLLOUT : 0);
        }
    }
    return 0;
}
