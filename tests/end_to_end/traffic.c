/* A server, and a client that never retries.
 *
 *   traffic serve     Respond with one byte to TCP and UDP requests on port 7000.
 *   traffic once NAME Send one request of each kind, and exit with 1 if one fails.
 *   traffic send NAME Send 50 TCP requests, 50 UDP requests and one DNS query per second, each from a new socket.
 *
 * The client prints a line for each failure, and for every 50 successes of a kind. */
#include <netdb.h>
#include <netinet/in.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

enum { PORT = 7000, RATE = 50, TIMEOUT_S = 5, SECOND_NS = 1000000000 };
static const char *name;
static struct sockaddr_in server = {.sin_family = AF_INET};

static int serve(int type) {
    int listener = socket(AF_INET, type, 0);
    if (bind(listener, (struct sockaddr *)&server, sizeof server)) return 1;
    listen(listener, 1024);
    for (char byte = 0;;) {
        if (type == SOCK_STREAM) {
            int connection = accept(listener, NULL, NULL);
            send(connection, &byte, 1, MSG_NOSIGNAL);
            close(connection);
        } else {
            struct sockaddr client;
            socklen_t size = sizeof client;
            recvfrom(listener, &byte, 1, 0, &client, &size);
            sendto(listener, &byte, 1, 0, &client, size);
        }
    }
}

static int request(int type) {
    struct timeval timeout = {TIMEOUT_S, 0};
    char byte = 0;
    int connection = socket(AF_INET, type, 0);
    setsockopt(connection, SOL_SOCKET, SO_RCVTIMEO, &timeout, sizeof timeout);
    setsockopt(connection, SOL_SOCKET, SO_SNDTIMEO, &timeout, sizeof timeout);
    int succeeded = connect(connection, (struct sockaddr *)&server, sizeof server) == 0;
    if (succeeded && type == SOCK_DGRAM) succeeded = write(connection, &byte, 1) == 1;
    if (succeeded) succeeded = read(connection, &byte, 1) == 1;
    close(connection);
    return succeeded;
}

static int tcp(void) { return request(SOCK_STREAM); }
static int udp(void) { return request(SOCK_DGRAM); }

static int resolve(void) {
    struct hostent *host = gethostbyname(name);
    if (host) memcpy(&server.sin_addr, host->h_addr_list[0], sizeof server.sin_addr);
    return host != NULL;
}

static void repeat(const char *kind, int (*attempt)(void), int rate) {
    struct timespec due;
    clock_gettime(CLOCK_MONOTONIC, &due);
    for (long successes = 0;;) {
        if (!attempt()) {
            dprintf(1, "failed %s %s at %ld: %m\n", kind, name, (long)time(NULL));
        } else if (++successes % RATE == 0) {
            dprintf(1, "ok %s\n", kind);
        }
        due.tv_nsec += SECOND_NS / rate;
        due.tv_sec += due.tv_nsec / SECOND_NS;
        due.tv_nsec %= SECOND_NS;
        clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &due, NULL);
    }
}

int main(int count, char **arguments) {
    server.sin_port = htons(PORT);
    if (count < 3) return serve(fork() ? SOCK_STREAM : SOCK_DGRAM);
    name = arguments[2];
    setenv("RES_OPTIONS", "attempts:1 timeout:10", 1);
    if (!resolve()) return 2;
    if (strcmp(arguments[1], "once") == 0) return !(udp() && tcp());
    if (fork() == 0) repeat("tcp", tcp, RATE);
    if (fork() == 0) repeat("udp", udp, RATE);
    repeat("dns", resolve, 1);
}
