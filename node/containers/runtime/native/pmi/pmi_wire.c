/* Serves the wire protocols PMI-1 and PMI-2 on PMI_FD, for MPICH and its derivatives.
 *
 * A PMI-1 message is a line such as "cmd=get key=a". A PMI-2 message has its length in six characters, followed by text
 * such as "cmd=kvs-get;key=a;". A task sends each request at once, and waits for the response. */

#include <search.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>

#include "pmi.h"

enum { MESSAGE_BYTES = 4096, LENGTH_BYTES = 6, MAPPING_BYTES_MAX = 900 };

/* Trees of "KEY\0VALUE\0". */
static void *step_values, *node_values;

/* The pairs that this node's tasks have stored since the last barrier. */
static struct buffer new_pairs;

static char request[MESSAGE_BYTES];

static size_t request_length;

static int compare_keys(const void *left, const void *right) {
    return strcmp(left, right);
}

static void store(void **tree, const char *key, const char *value) {
    char *pair, **entry;
    if (asprintf(&pair, "%s%c%s", key, 0, value) < 0 || !(entry = tsearch(pair, tree, compare_keys))) {
        fail("cannot store a value");
    }
    if (*entry != pair) {
        free(*entry);
        *entry = pair;
    }
}

static const char *look_up(void **tree, const char *key) {
    char **entry = tfind(key, tree, compare_keys);
    return entry ? *entry + strlen(key) + 1 : NULL;
}

/* Store the ranks' nodes as blocks of "(FIRST_NODE,NODES,RANKS_PER_NODE)". Without them, MPICH compares host names. */
void start_wire(void) {
    char text[MESSAGE_BYTES] = "(vector";
    size_t length = strlen(text);
    for (int rank = 0; rank < step.size && length < MAPPING_BYTES_MAX;) {
        int first = step.rank_nodes[rank], per_node = 0, matching = 0;
        while (rank + per_node < step.size && step.rank_nodes[rank + per_node] == first) {
            per_node++;
        }
        while (rank + matching < step.size && step.rank_nodes[rank + matching] == first + matching / per_node) {
            matching++;
        }
        length += sprintf(text + length, ",(%d,%d,%d)", first, matching / per_node, per_node);
        rank += matching - matching % per_node;
    }
    if (length < MAPPING_BYTES_MAX) {
        store(&step_values, "PMI_process_mapping", strcat(text, ")"));
    }
    sprintf(text, "%d", step.size);
    store(&step_values, "universeSize", text);
}

/* Read a request, and terminate each of its fields with NUL. Return 0 at the end of the stream. */
static int read_request(struct task *task) {
    char digits[LENGTH_BYTES + 1] = "";
    if (!task->is_pmi2) {
        request_length = fgets(request, sizeof request, task->stream) ? strlen(request) : 0;
    } else if (fread(digits, LENGTH_BYTES, 1, task->stream) && (unsigned)atoi(digits) < sizeof request) {
        request_length = fread(request, 1, atoi(digits), task->stream);
    } else {
        return 0;
    }
    request[request_length] = 0;
    for (char *at = request; (at = strpbrk(at, task->is_pmi2 ? ";" : " \n")); at++) {
        if (*at == ';' && at[1] == ';') {
            at++; /* an escaped semicolon, which the response needs in the same form */
        } else {
            *at = 0;
        }
    }
    return request_length > 0;
}

static const char *field(const char *name) {
    for (const char *at = request; at < request + request_length; at += strlen(at) + 1) {
        if (!strncmp(at, name, strlen(name)) && at[strlen(name)] == '=') {
            return at + strlen(name) + 1;
        }
    }
    return "";
}

static int is_command(const char *name) {
    return !strcmp(field("cmd"), name);
}

__attribute__((format(printf, 2, 3))) static void respond(struct task *task, const char *format, ...) {
    char text[2 * MESSAGE_BYTES];
    va_list arguments;
    va_start(arguments, format);
    vsnprintf(text, sizeof text, format, arguments);
    va_end(arguments);
    if (task->stream && task->is_pmi2) {
        dprintf(fileno(task->stream), "%-*zucmd=%s;rc=0;", LENGTH_BYTES, strlen(text) + strlen("cmd=;rc=0;"), text);
    } else if (task->stream) {
        dprintf(fileno(task->stream), "cmd=%s\n", text);
    }
}

static void respond_with_value(struct task *task, const char *command, const char *value) {
    respond(task, "%s-response;found=%s%s", command, value ? "TRUE;value=" : "FALSE", value ? value : "");
}

static void respond_to_node_waiters(void) {
    for (struct task *task = step.tasks; task < step.tasks + step.local; task++) {
        if (task->awaited_key && look_up(&node_values, task->awaited_key)) {
            respond_with_value(task, "info-getnodeattr", look_up(&node_values, task->awaited_key));
            free(task->awaited_key);
            task->awaited_key = NULL;
        }
    }
}

static void enter_barrier(void) {
    static int waiting;
    if (++waiting == step.local) {
        broadcast(PMI_BARRIER, new_pairs.bytes, new_pairs.length);
        new_pairs.length = waiting = 0;
    }
}

void receive_barrier(const char *bytes, size_t length) {
    static struct buffer pairs;
    static int arrived;
    append(&pairs, bytes, length);
    if (++arrived < step.nodes) {
        return;
    }
    for (char *key = pairs.bytes, *value; key < pairs.bytes + pairs.length; key = strchr(value, 0) + 1) {
        value = strchr(key, 0) + 1;
        store(&step_values, key, value);
    }
    pairs.length = arrived = 0;
    for (struct task *task = step.tasks; task < step.tasks + step.local; task++) {
        respond(task, task->is_pmi2 ? "kvs-fence-response" : "barrier_out");
    }
}

void serve_request(struct task *task) {
    if (!read_request(task)) {
        fclose(task->stream);
        task->stream = NULL;
        return;
    }
    const char *key = field("key"), *value = field("value"), *stored = look_up(&step_values, key);
    if (is_command("init")) {
        int version = atoi(field("pmi_version")) == 2 ? 2 : 1;
        respond(task, "response_to_init pmi_version=%d pmi_subversion=%d rc=0", version, version == 1);
        task->is_pmi2 = version == 2;
        task->state = INITIALIZED;
    } else if (is_command("fullinit")) {
        respond(task, "fullinit-response;pmi-version=2;pmi-subversion=0;rank=%d;size=%d;appnum=0", task->rank,
                step.size);
    } else if (is_command("get_maxes")) {
        respond(task, "maxes kvsname_max=256 keylen_max=64 vallen_max=1024");
    } else if (is_command("get_appnum")) {
        respond(task, "appnum appnum=0");
    } else if (is_command("get_universe_size")) {
        respond(task, "universe_size size=%d", step.size);
    } else if (is_command("get_my_kvsname") || is_command("job-getid")) {
        respond(task, task->is_pmi2 ? "job-getid-response;jobid=%s" : "my_kvsname kvsname=%s", step.name);
    } else if (is_command("put") || is_command("kvs-put")) {
        store(&step_values, key, value);
        append(&new_pairs, key, strlen(key) + 1);
        append(&new_pairs, value, strlen(value) + 1);
        respond(task, task->is_pmi2 ? "kvs-put-response" : "put_result rc=0 msg=success");
    } else if (is_command("barrier_in") || is_command("kvs-fence")) {
        enter_barrier();
    } else if (is_command("get")) {
        respond(task, "get_result rc=%s value=%s", stored ? "0 msg=success" : "-1 msg=not_found",
                stored ? stored : "-");
    } else if (is_command("kvs-get") || is_command("info-getjobattr")) {
        respond_with_value(task, field("cmd"), stored);
    } else if (is_command("info-putnodeattr")) {
        store(&node_values, key, value);
        respond(task, "info-putnodeattr-response");
        respond_to_node_waiters();
    } else if (is_command("info-getnodeattr") && !strcasecmp(field("wait"), "true")) {
        task->awaited_key = strdup(key);
        respond_to_node_waiters();
    } else if (is_command("info-getnodeattr")) {
        respond_with_value(task, field("cmd"), look_up(&node_values, key));
    } else if (is_command("finalize")) {
        task->state = FINALIZED;
        respond(task, task->is_pmi2 ? "finalize-response" : "finalize_ack");
        task->is_pmi2 = 0; /* a script can run a further program */
    } else if (is_command("abort")) {
        int code = *field("exitcode") ? atoi(field("exitcode")) : 1;
        report_failure(code, "task %d called MPI_Abort with code %d", task->rank, code);
    } else {
        report_failure(1, "task %d sent the unsupported PMI request %.40s. " USE_LAUNCHER("pmi2"), task->rank, request);
    }
}
