/* A substitute for libnvidia-ml.so.1 that the real binding loads. `nvml_stub.py` builds and controls it.
 *
 * Every call reads its values from the directory $NVML_STUB. The files of a GPU are named MINOR.PROPERTY. Each holds a
 * number, and a value without a file is not supported. The files "processes" and "graphics" have a line "PID BYTES
 * PERCENT" for each process. The structures follow the declarations in pynvml.py.
 */
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

enum { SUCCESS, INVALID_ARGUMENT = 2, NOT_SUPPORTED, NOT_FOUND = 6, INSUFFICIENT_SIZE = 7, TIMEOUT = 10 };
enum { DRIVER = -1, GPUS_MAX = 16, XID_EVENT = 8, RECOVERY_ACTION_FIELD = 230 };
enum { P2P_NVLINK = 2, P2P_NOT_SUPPORTED = 5, ONE_SWITCH = 10, WHOLE_SYSTEM = 50 };

typedef intptr_t handle; /* the minor number plus 1 */
typedef unsigned long long wide;
struct pci {
    char legacy_bus_id[16];
    unsigned domain, bus, device, device_id, subsystem_id;
    char bus_id[32];
};
struct memory {
    unsigned version;
    wide total, reserved, free, used;
};
struct field {
    uint32_t id, scope;
    int64_t timestamp, latency_us;
    unsigned type, status;
    wide value;
};
struct process {
    unsigned pid;
    wide used_bytes;
    unsigned gpu_instance, compute_instance;
};
struct sample {
    unsigned pid;
    wide timestamp;
    unsigned percent, memory, encoder, decoder;
};
struct event {
    handle gpu;
    wide type, data;
    unsigned gpu_instance, compute_instance;
};

static handle listed[GPUS_MAX];
static unsigned listed_count;
static int has_events[GPUS_MAX + 1];

static const char *path_of(handle gpu, const char *name) {
    static char path[4096];
    if (gpu == DRIVER) {
        snprintf(path, sizeof path, "%s/%s", getenv("NVML_STUB"), name);
    } else {
        snprintf(path, sizeof path, "%s/%d.%s", getenv("NVML_STUB"), (int)gpu - 1, name);
    }
    return path;
}

static int load(handle gpu, const char *name, wide *value) {
    FILE *file = fopen(path_of(gpu, name), "r");
    int is_found = file && fscanf(file, "%llu", value) == 1;
    if (file) {
        fclose(file);
    }
    return is_found;
}

/* Return the error code that every call for a GPU, or for the driver, returns. Block while the driver hangs. */
static int status(handle gpu) {
    wide code = SUCCESS;
    while (access(path_of(DRIVER, "hangs"), F_OK) == 0) {
        usleep(10000);
    }
    load(gpu, "error", &code);
    return code;
}

static int get(handle gpu, const char *name, wide *value) {
    int code = status(gpu);
    return code ? code : load(gpu, name, value) ? SUCCESS : NOT_SUPPORTED;
}

static int get_unsigned(handle gpu, const char *name, unsigned *result) {
    wide value = 0;
    int code = get(gpu, name, &value);
    *result = value;
    return code;
}

int nvmlInitWithFlags(unsigned flags) {
    listed_count = 0;
    for (handle gpu = 1; gpu <= GPUS_MAX; gpu++) {
        if (access(path_of(gpu, "memory"), F_OK) == 0) {
            listed[listed_count++] = gpu;
        }
    }
    return status(DRIVER);
}

int nvmlDeviceGetCount_v2(unsigned *count) {
    *count = listed_count;
    return status(DRIVER);
}

int nvmlDeviceGetHandleByIndex_v2(unsigned index, handle *gpu) {
    return index < listed_count ? status(*gpu = listed[index]) : INVALID_ARGUMENT;
}

int nvmlDeviceGetUUID(handle gpu, char *text, unsigned size) {
    snprintf(text, size, "GPU-%d", (int)gpu - 1);
    return status(gpu);
}

int nvmlDeviceGetName(handle gpu, char *text, unsigned size) {
    snprintf(text, size, "NVIDIA H200");
    return status(gpu);
}

int nvmlDeviceGetMinorNumber(handle gpu, unsigned *minor) {
    *minor = gpu - 1;
    return status(gpu);
}

int nvmlDeviceGetPciInfo_v3(handle gpu, struct pci *pci) {
    int code = get_unsigned(gpu, "bus", &pci->bus);
    snprintf(pci->bus_id, sizeof pci->bus_id, "00000000:%02X:00.0", pci->bus);
    return code;
}

int nvmlDeviceGetMigMode(handle gpu, unsigned *current, unsigned *pending) { return get_unsigned(gpu, "mig", current); }
int nvmlDeviceGetUtilizationRates(handle gpu, unsigned *rates) { return get_unsigned(gpu, "utilization", rates); }
int nvmlDeviceGetPowerUsage(handle gpu, unsigned *milliwatts) { return get_unsigned(gpu, "power", milliwatts); }
int nvmlDeviceGetMemoryInfo(handle gpu, wide *total) { return get(gpu, "memory", total); }
int nvmlDeviceGetMemoryInfo_v2(handle gpu, struct memory *memory) { return get(gpu, "used", &memory->used); }

int nvmlDeviceGetFieldValues(handle gpu, int count, struct field *fields) {
    for (struct field *field = fields; field < fields + count; field++) {
        field->status = field->id == RECOVERY_ACTION_FIELD ? get(gpu, "recovery", &field->value) : NOT_SUPPORTED;
    }
    return status(gpu);
}

int nvmlDeviceGetTotalEnergyConsumption(handle gpu, wide *millijoules) { return get(gpu, "energy", millijoules); }

/* GPUs with the same "nvlink" are linked. GPUs with the same "switch" share a PCI switch. */
static int have_same(handle gpu, handle peer, const char *name) {
    wide own, other;
    return load(gpu, name, &own) && load(peer, name, &other) && own == other;
}

int nvmlDeviceGetP2PStatus(handle gpu, handle peer, unsigned capability, unsigned *result) {
    *result = capability == P2P_NVLINK && have_same(gpu, peer, "nvlink") ? 0 : P2P_NOT_SUPPORTED;
    return status(gpu);
}

int nvmlDeviceGetTopologyCommonAncestor(handle gpu, handle peer, unsigned *level) {
    *level = have_same(gpu, peer, "switch") ? ONE_SWITCH : WHOLE_SYSTEM;
    return status(gpu);
}

/* Fill either `processes`, or `samples` with the processes that are not idle. */
static int list(handle gpu, const char *name, unsigned *count, struct process *processes, struct sample *samples,
                int is_sampling) {
    int code = status(gpu);
    FILE *file = code ? NULL : fopen(path_of(gpu, name), "r");
    if (!file) {
        return code ? code : NOT_SUPPORTED;
    }
    unsigned capacity = *count, pid, percent;
    wide bytes;
    for (*count = 0; fscanf(file, "%u %llu %u", &pid, &bytes, &percent) == 3; *count += percent || !is_sampling) {
        if (*count < capacity && !is_sampling) {
            processes[*count] = (struct process){pid, bytes, ~0U, ~0U};
        } else if (*count < capacity) {
            samples[*count] = (struct sample){pid, 0, percent};
        }
    }
    fclose(file);
    return *count > capacity ? INSUFFICIENT_SIZE : is_sampling && !*count ? NOT_FOUND : SUCCESS;
}

int nvmlDeviceGetComputeRunningProcesses_v3(handle gpu, unsigned *count, struct process *processes) {
    return list(gpu, "processes", count, processes, NULL, 0);
}

int nvmlDeviceGetGraphicsRunningProcesses_v3(handle gpu, unsigned *count, struct process *processes) {
    return list(gpu, "graphics", count, processes, NULL, 0);
}

int nvmlDeviceGetProcessUtilization(handle gpu, struct sample *samples, unsigned *count, wide since_us) {
    return list(gpu, "processes", count, NULL, samples, 1);
}

int nvmlEventSetCreate(void **set) {
    *set = has_events;
    return status(DRIVER);
}

int nvmlDeviceRegisterEvents(handle gpu, wide types, int *set) {
    set[gpu] = (types & XID_EVENT) != 0;
    return status(gpu);
}

int nvmlEventSetWait_v2(int *set, struct event *event, unsigned timeout_ms) {
    for (handle gpu = 1; gpu <= GPUS_MAX; gpu++) {
        wide xid;
        if (set[gpu] && load(gpu, "xid", &xid)) {
            unlink(path_of(gpu, "xid"));
            *event = (struct event){gpu, XID_EVENT, xid, ~0U, ~0U};
            return SUCCESS;
        }
    }
    return TIMEOUT;
}
