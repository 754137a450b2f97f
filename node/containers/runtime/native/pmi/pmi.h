/* The state and the functions that the files of the PMI server share. */

#ifndef FOFOCA_PMI_H
#define FOFOCA_PMI_H

#include <stdint.h>
#include <stdio.h>

#include "pmi_control.h"

enum { KEY_LENGTH = 40, NODES_MAX = 1024 };

#define USE_LAUNCHER(type) "Set SRUN_USE_MPIRUN=1 and pass --mpi=" type ", or start the program with mpirun"

enum mpi_state { UNUSED, INITIALIZED, FINALIZED };

struct task {
    int rank, has_exited;
    _Atomic enum mpi_state state; /* OpenPMIx's thread also sets it */
    FILE *stream;                 /* PMI_FD */
    int is_pmi2;
    char *awaited_key; /* the node attribute for which the task waits */
};

struct step {
    char key[KEY_LENGTH + 1], name[32];
    char *relay_host, *relay_port; /* the host is "-" for a step on one node */
    char *node_names[NODES_MAX];
    int *rank_nodes; /* the node index of each rank */
    int size, nodes, node, local;
    struct task *tasks; /* on this node */
};

extern struct step step;

/* srun's socket, on which the tasks connect for PMIx. */
extern int pmix_listener;

/* A message between the servers. Every server receives all messages in the same order, including its own. However, the
 * last two kinds begin with a node's index, and only that node receives them.
 *
 * HELLO and LEAVING have the sender's index. GOODBYE is only for the relay. Release 0.10 ignores the kinds after it. */
enum kind { FULL_FENCE, PMI_BARRIER, FAILURE, GOODBYE, HELLO, LEAVING, PARTIAL_FENCE, DATA_REQUEST, DATA_RESPONSE };

struct header {
    uint32_t kind, length;
};

struct buffer {
    char *bytes;
    size_t length;
};

/* pmi.c */
__attribute__((noreturn)) void fail(const char *what);
void append(struct buffer *buffer, const void *bytes, size_t length);
void require_pmix(void);
__attribute__((format(printf, 2, 3))) void report_failure(int code, const char *format, ...);
void on_message(enum kind kind, const char *bytes, size_t length);

/* pmi_exchange.c. Any thread may send messages. `send_message` joins a prefix and the bytes. */
extern int outbox_event, relay;
void open_exchange(void);
void broadcast(enum kind kind, const void *bytes, size_t length);
void send_message(enum kind kind, const void *prefix, size_t prefix_length, const void *bytes, size_t length);
void flush_outbox(void);
void receive_from_relay(void);
void close_exchange(void);

/* pmi_relay.c. `read_message` appends one message, and returns whether it was complete. */
int read_message(int socket, struct buffer *buffer);
int run_relay(void);

/* pmi_pmix.c */
void start_pmix(const char *directory);
void stop_pmix(void);

/* pmi_modex.c */
void on_modex_message(enum kind kind, const char *bytes, size_t length);

/* pmi_forward.c */
void start_forwarding(int port);

/* pmi_wire.c */
void start_wire(void);
void serve_request(struct task *task);
void receive_barrier(const char *bytes, size_t length);

#endif
