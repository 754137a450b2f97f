/* Sends this server's messages to all servers of the step, through the relay if there are several. */

#include <netdb.h>
#include <netinet/tcp.h>
#include <pthread.h>
#include <stdlib.h>
#include <string.h>
#include <sys/eventfd.h>
#include <sys/socket.h>
#include <unistd.h>

#include "pmi.h"

enum { CONNECT_TIMEOUT_S = 20, GOODBYE_TIMEOUT_S = 30, NO_RELAY = -1, CONNECTING = -2 };

int outbox_event, relay = -1;

static struct buffer outbox;

static pthread_mutex_t outbox_lock = PTHREAD_MUTEX_INITIALIZER;

static pthread_t connector;

/* A socket, NO_RELAY or CONNECTING. Without a relay, this server receives only its own messages. */
static _Atomic int connection;

static void lose_relay(const char *action) {
    connection = NO_RELAY;
    report_failure(1, "%s %s port %s of %s. MPI needs TCP connections between the job's nodes",
                   step.node_names[step.node], action, step.relay_port, step.relay_host);
}

/* This runs in a thread, so that tasks without MPI never wait for DNS or for a firewall. */
static void *connect_to_relay(void *unused) {
    struct addrinfo wanted = {.ai_socktype = SOCK_STREAM}, *addresses = NULL;
    getaddrinfo(step.relay_host, step.relay_port, &wanted, &addresses);
    for (struct addrinfo *address = addresses; address; address = address->ai_next) {
        int candidate = socket(address->ai_family, SOCK_STREAM, 0);
        setsockopt(candidate, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
        setsockopt(candidate, SOL_SOCKET, SO_SNDTIMEO, &(struct timeval){CONNECT_TIMEOUT_S, 0}, sizeof(struct timeval));
        if (connect(candidate, address->ai_addr, address->ai_addrlen) == 0 &&
            write(candidate, step.key, KEY_LENGTH) == KEY_LENGTH) {
            setsockopt(candidate, SOL_SOCKET, SO_SNDTIMEO, &(struct timeval){0}, sizeof(struct timeval));
            connection = candidate;
            eventfd_write(outbox_event, 1);
            return unused;
        }
        close(candidate);
    }
    lose_relay("cannot connect to");
    return unused;
}

void open_exchange(void) {
    connection = step.nodes > 1 ? CONNECTING : NO_RELAY;
    outbox_event = eventfd(0, EFD_NONBLOCK);
    if (outbox_event < 0 || (step.nodes > 1 && pthread_create(&connector, NULL, connect_to_relay, NULL))) {
        fail("cannot prepare the exchange between nodes");
    }
    broadcast(HELLO, &step.node, sizeof step.node);
}

void send_message(enum kind kind, const void *prefix, size_t prefix_length, const void *bytes, size_t length) {
    pthread_mutex_lock(&outbox_lock);
    append(&outbox, &(struct header){kind, prefix_length + length}, sizeof(struct header));
    append(&outbox, prefix, prefix_length);
    append(&outbox, bytes, length);
    pthread_mutex_unlock(&outbox_lock);
    eventfd_write(outbox_event, 1);
}

void broadcast(enum kind kind, const void *bytes, size_t length) {
    send_message(kind, NULL, 0, bytes, length);
}

static void deliver(struct buffer messages) {
    struct header header;
    for (size_t start = 0; start < messages.length; start += sizeof header + header.length) {
        memcpy(&header, messages.bytes + start, sizeof header);
        if (step.nodes == 1 || relay >= 0 || header.kind == FAILURE) {
            on_message(header.kind, messages.bytes + start + sizeof header, header.length);
        }
    }
}

void flush_outbox(void) {
    eventfd_read(outbox_event, &(eventfd_t){0});
    if ((relay = connection) == CONNECTING) {
        return;
    }
    pthread_mutex_lock(&outbox_lock);
    struct buffer messages = outbox;
    outbox = (struct buffer){0};
    pthread_mutex_unlock(&outbox_lock);
    if (relay < 0) {
        deliver(messages);
    }
    /* receive_from_relay() reports a broken connection. */
    for (ssize_t sent = 0, count = 0; relay >= 0 && count >= 0 && (size_t)sent < messages.length; sent += count) {
        count = write(relay, messages.bytes + sent, messages.length - sent);
    }
    free(messages.bytes);
}

void receive_from_relay(void) {
    struct buffer message = {0};
    if (read_message(relay, &message)) {
        deliver(message);
    } else {
        lose_relay("lost its connection to");
    }
    free(message.bytes);
}

void close_exchange(void) {
    if (step.nodes == 1) {
        return;
    }
    pthread_join(connector, NULL);
    broadcast(LEAVING, &step.node, sizeof step.node);
    broadcast(GOODBYE, NULL, 0);
    flush_outbox();
    /* Closing a socket with unread data would discard the unsent data. */
    setsockopt(relay, SOL_SOCKET, SO_RCVTIMEO, &(struct timeval){GOODBYE_TIMEOUT_S, 0}, sizeof(struct timeval));
    for (char ignored[4096]; read(relay, ignored, sizeof ignored) > 0;) {
    }
}
