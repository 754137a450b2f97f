/* Exchanges the data that PMIx clients have stored: in fences, and on demand, which PMIx calls direct modex.
 *
 * OpenPMIx's thread begins each operation, and the main thread finishes it. */

#include <pthread.h>
#include <stdlib.h>
#include <string.h>

#include "pmi_modex.h"

#pragma GCC diagnostic ignored "-Wunused-parameter" /* the library defines the callbacks' parameters */

/* The start of a PARTIAL_FENCE message. The ID is a hash of the fence's ranks. */
struct fence_header {
    uint64_t id;
    uint32_t node;
    unsigned char has_node[NODES_MAX / 8];
};

/* The start of a DATA_REQUEST or DATA_RESPONSE message. The relay reads `destination`. */
struct data_header {
    uint32_t destination, source, rank;
    int32_t status;
    uint64_t id;
};

/* A fence or a request for data. `done` is NULL while only other nodes have entered the fence. */
struct operation {
    struct operation *next;
    uint64_t id;
    pmix_modex_cbfunc_t done;
    void *context;
    struct buffer data;
    int missing;                         /* the number of messages that have yet to arrive */
    unsigned char awaits[NODES_MAX / 8]; /* their senders, unless it is a fence of all ranks */
};

/* The other IDs, those of partial fences, have their highest bit set. */
enum { FULL_FENCE_ID, FIRST_REQUEST_ID };

static struct operation *operations;

static pthread_mutex_t operations_lock = PTHREAD_MUTEX_INITIALIZER;

static enum { UNKNOWN, SERVING, ABSENT } node_states[NODES_MAX];

static int has_bit(const unsigned char *bits, int index) {
    return bits[index / 8] >> index % 8 & 1;
}

static struct operation *find(uint64_t id) {
    struct operation *operation = operations;
    while (operation && operation->id != id) {
        operation = operation->next;
    }
    return operation;
}

static struct operation *add(uint64_t id) {
    struct operation *operation = calloc(1, sizeof *operation);
    if (!operation) {
        fail("cannot store a request");
    }
    *operation = (struct operation){.next = operations, .id = id};
    return operations = operation;
}

static struct operation *find_fence(const struct fence_header *header) {
    struct operation *fence = find(header->id);
    if (!fence) {
        fence = add(header->id);
        memcpy(fence->awaits, header->has_node, sizeof fence->awaits);
        for (int node = 0; node < step.nodes; node++) {
            fence->missing += header->id == FULL_FENCE_ID || has_bit(header->has_node, node);
        }
    }
    return fence;
}

static void finish(struct operation *operation, pmix_status_t status) {
    struct operation **link = &operations;
    while (*link != operation) {
        link = &(*link)->next;
    }
    *link = operation->next;
    struct buffer data = operation->data;
    operation->done(status, data.bytes, status ? 0 : data.length, operation->context, free, data.bytes);
    free(operation);
}

/* Fail the operations that wait for a node which will never respond. */
static void fail_orphans(void) {
    for (struct operation *operation = operations, *next; operation; operation = next) {
        next = operation->next;
        for (int node = 0; operation->done && node < step.nodes; node++) {
            if (node_states[node] == ABSENT && has_bit(operation->awaits, node)) {
                finish(operation, PMIX_ERR_NOT_FOUND);
                break;
            }
        }
    }
}

static int is_own_namespace(const pmix_proc_t *process) {
    return !strcmp(process->nspace, step.name);
}

/* This is the finalizer of SplitMix64. A sum of its results identifies a set of ranks in any order. */
static uint64_t hash_rank(uint64_t rank) {
    rank = (rank + 1) * 0x9e3779b97f4a7c15;
    rank = (rank ^ rank >> 30) * 0xbf58476d1ce4e5b9;
    rank = (rank ^ rank >> 27) * 0x94d049bb133111eb;
    return rank ^ rank >> 31;
}

pmix_status_t on_fence(const pmix_proc_t members[], size_t member_count, const pmix_info_t info[], size_t info_count,
                       char *data, size_t length, pmix_modex_cbfunc_t done, void *context) {
    struct fence_header header = {.node = step.node};
    int is_full = members->rank == PMIX_RANK_WILDCARD || member_count == (size_t)step.size;
    for (const pmix_proc_t *member = members; member < members + member_count; member++) {
        if (!is_own_namespace(member) || (!is_full && member->rank >= (pmix_rank_t)step.size)) {
            return PMIX_ERR_BAD_PARAM;
        }
        if (!is_full) {
            int node = step.rank_nodes[member->rank];
            header.has_node[node / 8] |= 1 << node % 8;
            header.id = (header.id + hash_rank(member->rank)) | 1ULL << 63;
        }
    }
    pthread_mutex_lock(&operations_lock);
    struct operation *fence = find_fence(&header);
    int is_repeated = fence->done != NULL;
    if (!is_repeated) {
        fence->done = done;
        fence->context = context;
        send_message(is_full ? FULL_FENCE : PARTIAL_FENCE, &header, is_full ? 0 : sizeof header, data, length);
        fail_orphans();
    }
    pthread_mutex_unlock(&operations_lock);
    return is_repeated ? PMIX_ERR_NOT_SUPPORTED : PMIX_SUCCESS;
}

pmix_status_t on_direct_modex(const pmix_proc_t *process, const pmix_info_t info[], size_t info_count,
                              pmix_modex_cbfunc_t done, void *context) {
    static uint64_t next_id = FIRST_REQUEST_ID;
    if (!is_own_namespace(process) || process->rank >= (pmix_rank_t)step.size) {
        return PMIX_ERR_NOT_FOUND;
    }
    int node = step.rank_nodes[process->rank];
    struct data_header header = {.destination = node, .source = step.node, .rank = process->rank, .id = next_id++};
    pthread_mutex_lock(&operations_lock);
    struct operation *request = add(header.id);
    request->done = done;
    request->context = context;
    request->awaits[node / 8] = 1 << node % 8;
    send_message(DATA_REQUEST, &header, sizeof header, NULL, 0);
    if (node_states[node] == ABSENT) {
        finish(request, PMIX_ERR_NOT_FOUND);
    }
    pthread_mutex_unlock(&operations_lock);
    return PMIX_SUCCESS;
}

static void respond_with_data(pmix_status_t status, char *data, size_t length, void *request) {
    struct data_header *header = request;
    header->destination = header->source;
    header->status = status;
    send_message(DATA_RESPONSE, header, sizeof *header, data, length);
    free(header);
}

/* The library responds once the rank has committed its data. */
static void serve_data(const struct data_header *header) {
    struct buffer copy = {0};
    pmix_proc_t process;
    append(&copy, header, sizeof *header);
    PMIX_LOAD_PROCID(&process, step.name, header->rank);
    require_pmix();
    pmix_status_t status = PMIx_server_dmodex_request(&process, respond_with_data, copy.bytes);
    if (status != PMIX_SUCCESS) {
        respond_with_data(status, NULL, 0, copy.bytes);
    }
}

static void receive_fence(const struct fence_header *header, const char *data, size_t length) {
    struct operation *fence = find_fence(header);
    append(&fence->data, data, length);
    /* A node can repeat a partial fence that has failed. */
    fence->missing -= header->id == FULL_FENCE_ID || has_bit(fence->awaits, header->node);
    fence->awaits[header->node / 8] &= ~(1 << header->node % 8);
    if (fence->missing) {
        return;
    }
    finish(fence, PMIX_SUCCESS);
    /* A server of release 0.10 takes part only in full fences, and sends no HELLO before them. */
    for (int node = 0; header->id == FULL_FENCE_ID && node < step.nodes; node++) {
        node_states[node] = node_states[node] == UNKNOWN ? ABSENT : node_states[node];
    }
    fail_orphans();
}

void on_modex_message(enum kind kind, const char *bytes, size_t length) {
    union {
        uint32_t node;
        struct fence_header fence;
        struct data_header data;
    } header = {.fence = {0}};

    size_t size = kind == PARTIAL_FENCE ? sizeof header.fence : kind >= DATA_REQUEST ? sizeof header.data : 0;
    memcpy(&header, bytes, kind == HELLO || kind == LEAVING ? sizeof header.node : size);
    if (kind >= DATA_REQUEST && header.data.destination != (uint32_t)step.node) {
        return; /* the relay of release 0.10 sends every message to all nodes */
    }
    if (kind == DATA_REQUEST) {
        serve_data(&header.data);
        return;
    }
    pthread_mutex_lock(&operations_lock);
    struct operation *request = kind == DATA_RESPONSE ? find(header.data.id) : NULL;
    if (request) {
        append(&request->data, bytes + size, length - size);
        finish(request, header.data.status);
    } else if (kind == FULL_FENCE || (kind == PARTIAL_FENCE && has_bit(header.fence.has_node, step.node))) {
        receive_fence(&header.fence, bytes + size, length - size);
    } else if (kind == HELLO) {
        node_states[header.node] = SERVING;
    } else if (kind == LEAVING) {
        node_states[header.node] = ABSENT;
        fail_orphans();
    }
    pthread_mutex_unlock(&operations_lock);
}
