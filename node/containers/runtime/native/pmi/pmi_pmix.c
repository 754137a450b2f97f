/* Serves PMIx with OpenPMIx's server library, which runs the callbacks in a thread of its own. */

#include <errno.h>
#include <stdlib.h>
#include <sys/eventfd.h>
#include <unistd.h>

#include "pmi_modex.h"

#pragma GCC diagnostic ignored "-Wunused-parameter" /* the library defines the callbacks' parameters */

static void check(pmix_status_t status) {
    if (status != PMIX_SUCCESS && status != PMIX_OPERATION_SUCCEEDED) {
        errno = 0;
        fail(PMIx_Error_string(status));
    }
}

static pmix_status_t on_connected(const pmix_proc_t *process, void *task, pmix_op_cbfunc_t done, void *context) {
    ((struct task *)task)->state = INITIALIZED;
    eventfd_write(outbox_event, 1); /* another task may have exited already */
    return PMIX_OPERATION_SUCCEEDED;
}

static pmix_status_t on_finalized(const pmix_proc_t *process, void *task, pmix_op_cbfunc_t done, void *context) {
    ((struct task *)task)->state = FINALIZED;
    return PMIX_OPERATION_SUCCEEDED;
}

static pmix_status_t on_abort(const pmix_proc_t *process, void *task, int code, const char message[],
                              pmix_proc_t targets[], size_t target_count, pmix_op_cbfunc_t done, void *context) {
    report_failure(code, "task %u called MPI_Abort with code %d", process->rank, code);
    done(PMIX_SUCCESS, context);
    return PMIX_SUCCESS;
}

/* If this callback exists, the library deletes the files that a task has registered, such as its shared memory. */
static pmix_status_t on_job_control(const pmix_proc_t *process, const pmix_proc_t targets[], size_t target_count,
                                    const pmix_info_t info[], size_t info_count, pmix_info_cbfunc_t done,
                                    void *context) {
    return PMIX_ERR_NOT_SUPPORTED;
}

/* The library's own error does not say what to do. */
static pmix_status_t refuse(const pmix_proc_t *process, const char *call) {
    report_failure(1, "task %u called %s. " USE_LAUNCHER("pmix"), process->rank, call);
    return PMIX_ERR_NOT_SUPPORTED;
}

static pmix_status_t on_spawn(const pmix_proc_t *process, const pmix_info_t info[], size_t info_count,
                              const pmix_app_t programs[], size_t count, pmix_spawn_cbfunc_t done, void *context) {
    return refuse(process, "MPI_Comm_spawn");
}

static pmix_status_t on_publish(const pmix_proc_t *process, const pmix_info_t info[], size_t info_count,
                                pmix_op_cbfunc_t done, void *context) {
    return refuse(process, "MPI_Publish_name, MPI_Comm_accept or MPI_Comm_connect");
}

static pmix_status_t on_lookup(const pmix_proc_t *process, char **keys, const pmix_info_t info[], size_t info_count,
                               pmix_lookup_cbfunc_t done, void *context) {
    return refuse(process, "MPI_Lookup_name");
}

static pmix_status_t on_group(pmix_group_operation_t operation, char name[], const pmix_proc_t members[],
                              size_t member_count, const pmix_info_t info[], size_t info_count, pmix_info_cbfunc_t done,
                              void *context) {
    return refuse(&(pmix_proc_t){.rank = step.tasks->rank}, "MPI_Comm_create_from_group");
}

/* Describe the layout in PMIx's notation, such as "n1,n2" and "0,1;2,3". The library derives the rest from it. */
static void load_maps(pmix_info_t *node_map, pmix_info_t *rank_map) {
    static struct buffer node_ranks[NODES_MAX];
    struct buffer names = {0}, ranks = {0};
    char text[16], *encoded;
    for (int rank = 0; rank < step.size; rank++) {
        append(&node_ranks[step.rank_nodes[rank]], text, sprintf(text, ",%d", rank));
    }
    for (int node = 0; node < step.nodes; node++) {
        int is_last = node == step.nodes - 1;
        append(&names, step.node_names[node], strlen(step.node_names[node]));
        append(&names, is_last ? "" : ",", 1);
        append(&ranks, node_ranks[node].bytes + 1, node_ranks[node].length - 1);
        append(&ranks, is_last ? "" : ";", 1);
    }
    check(PMIx_generate_regex(names.bytes, &encoded));
    PMIx_Info_load(node_map, PMIX_NODE_MAP, encoded, PMIX_REGEX);
    check(PMIx_generate_ppn(ranks.bytes, &encoded));
    PMIx_Info_load(rank_map, PMIX_PROC_MAP, encoded, PMIX_REGEX);
}

static int library_port(void) {
    pmix_proc_t process;
    char **entries = NULL;
    int port = 0;
    PMIX_LOAD_PROCID(&process, step.name, step.tasks->rank);
    check(PMIx_server_setup_fork(&process, &entries));
    for (char **entry = entries; *entry; entry++) {
        sscanf(*entry, "PMIX_SERVER_URI%*[^;];tcp4://127.0.0.1:%d", &port);
        free(*entry);
    }
    free(entries);
    return port;
}

void start_pmix(const char *directory) {
    static pmix_server_module_t callbacks = {.client_connected = on_connected,
                                             .client_finalized = on_finalized,
                                             .abort = on_abort,
                                             .fence_nb = on_fence,
                                             .direct_modex = on_direct_modex,
                                             .spawn = on_spawn,
                                             .publish = on_publish,
                                             .lookup = on_lookup,
                                             .group = on_group,
                                             .job_control = on_job_control};
    static pmix_info_t settings[2], job[10];
    /* The tasks can have any version of the library, so use only the components that every build has.
     * srun_pmi.c gives the tasks the same choice. */
    setenv("PMIX_MCA_gds", "hash", 1);
    setenv("PMIX_MCA_psec", "native", 1);
    setenv("PMIX_MCA_pcompress", "^zlib,zlibng", 1);
    setenv("PMIX_MCA_pcompress_base_silence_warning", "1", 1);
    setenv("HWLOC_PLUGINS_PATH", directory, 1); /* its plug-ins would probe GPUs and X displays */
    PMIx_Info_load(&settings[0], PMIX_SERVER_TMPDIR, directory, PMIX_STRING);
    PMIx_Info_load(&settings[1], PMIX_HOSTNAME, step.node_names[step.node], PMIX_STRING);
    check(PMIx_server_init(&callbacks, settings, sizeof settings / sizeof *settings));
    PMIx_Info_load(&job[0], PMIX_UNIV_SIZE, &step.size, PMIX_UINT32);
    PMIx_Info_load(&job[1], PMIX_JOB_SIZE, &step.size, PMIX_UINT32);
    PMIx_Info_load(&job[2], PMIX_MAX_PROCS, &step.size, PMIX_UINT32);
    PMIx_Info_load(&job[3], PMIX_LOCAL_SIZE, &step.local, PMIX_UINT32);
    PMIx_Info_load(&job[4], PMIX_APPNUM, &(uint32_t){0}, PMIX_UINT32);
    PMIx_Info_load(&job[5], PMIX_JOBID, step.name, PMIX_STRING);
    PMIx_Info_load(&job[6], PMIX_TMPDIR, directory, PMIX_STRING);
    PMIx_Info_load(&job[7], PMIX_NSDIR, directory, PMIX_STRING);
    load_maps(&job[8], &job[9]);
    pmix_nspace_t name;
    PMIX_LOAD_NSPACE(name, step.name);
    check(PMIx_server_register_nspace(name, step.local, job, sizeof job / sizeof *job, NULL, NULL));
    for (struct task *task = step.tasks; task < step.tasks + step.local; task++) {
        pmix_proc_t process;
        PMIX_LOAD_PROCID(&process, step.name, task->rank);
        check(PMIx_server_register_client(&process, geteuid(), getegid(), task, NULL, NULL));
    }
    start_forwarding(library_port());
}

void stop_pmix(void) {
    PMIx_server_finalize();
}
