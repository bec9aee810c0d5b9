/* A double of libnvidia-ml.so.1 that answers from `machine.ini`. README.md describes that file. */
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <linux/magic.h>
#include <nvml.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/vfs.h>
#include <time.h>
#include <unistd.h>

#include "world.h"

enum { MOST_DEVICES = 256, MOST_PROCESSES = 256, MIB = 1 << 20, POLL_US = 10000, NO_INSTANCE = -1 };

/* A handle names a UUID, so that it stays good when a test replaces the file. */
struct nvmlDevice_st {
    char uuid[NVML_DEVICE_UUID_V2_BUFFER_SIZE];
};

struct nvmlEventSet_st {
    /* How much of `xids` has been read. */
    long offset;
    /* The registered types, in the order of `handles`. */
    unsigned long long types[MOST_DEVICES];
};

static struct nvmlDevice_st handles[MOST_DEVICES];
static pthread_mutex_t handles_lock = PTHREAD_MUTEX_INITIALIZER;
static atomic_int inits;
/* In a job, the descriptor of /dev/nvidiactl that the library holds while it is initialised, and that device's number. */
static int control = -1;
static dev_t control_device;

/* What one call works on. `gpu` differs from `section` for a MIG instance, whose parent it is. */
struct call {
    struct machine *machine;
    int section, gpu;
    bool is_in_job;
};

static void leave(struct call *call) { machine_free(call->machine); }

#define TRY(expression) \
    do { \
        nvmlReturn_t failure = (expression); \
        if (failure != NVML_SUCCESS) return failure; \
    } while (0)
#define REQUIRE(condition, error) TRY((condition) ? NVML_SUCCESS : NVML_ERROR_##error)
#define CALL __attribute__((cleanup(leave))) struct call call = {0}
/* Each of these declares `call`, and returns the error if the library, the arguments or the handle are not fit. */
#define ENTER(arguments_are_valid) CALL; TRY(enter(&call, arguments_are_valid))
#define ENTER_DEVICE(arguments_are_valid) ENTER(arguments_are_valid); TRY(select_handle(&call, device))
#define ENTER_GPU(arguments_are_valid) ENTER_DEVICE(arguments_are_valid); REQUIRE(call.section == call.gpu, INVALID_ARGUMENT)

static const char *text(const struct call *call, const char *key) { return machine_text(call->machine, call->section, key); }

static long long number(const struct call *call, const char *key, long long absent) {
    return machine_number(call->machine, call->section, key, absent);
}

/* No driver serves the devices, so ENXIO means that the fence has let the caller through. */
static bool may_open_gpu(const struct machine *machine, int section) {
    char path[32];
    snprintf(path, sizeof path, "/dev/nvidia%lld", machine_number(machine, section, "minor", -1));
    int fd = open(path, O_RDWR | O_CLOEXEC);
    if (fd < 0) return errno == ENXIO;
    close(fd);
    return true;
}

/* The machine of a process in a job: that of a GPU which it may open. */
static struct machine *machine_in_fence(void) {
    DIR *machines = opendir(IN_WORLD("machines"));
    if (!machines) return NULL;
    struct machine *found = NULL;
    for (const struct dirent *entry; !found && (entry = readdir(machines));) {
        struct machine *machine = machine_named(entry->d_name);
        for (int section = 1; machine && !found && section <= machine_sections(machine); section++)
            if (may_open_gpu(machine, section)) found = machine;
        if (!found) machine_free(machine);
    }
    closedir(machines);
    return found;
}

static bool hold_control(void) {
    struct stat status;
    if (control < 0 && (control = open("/dev/nvidiactl", O_PATH | O_CLOEXEC)) >= 0 && !fstat(control, &status))
        control_device = status.st_rdev;
    return control >= 0;
}

/* Whether the held descriptor has been closed or replaced behind the library's back. */
static bool has_lost_control(void) {
    struct stat status;
    return control >= 0 && (fstat(control, &status) || status.st_rdev != control_device);
}

static struct machine *find_machine(struct call *call) {
    struct machine *machine = machine_here();
    call->is_in_job = !machine;
    return machine ? machine : machine_in_fence();
}

static nvmlReturn_t load(struct call *call) {
    while ((call->machine = find_machine(call)) && number(call, "nvml_hangs", 0)) {
        machine_free(call->machine);
        usleep(POLL_US);
    }
    return call->machine ? NVML_SUCCESS : NVML_ERROR_DRIVER_NOT_LOADED;
}

static nvmlReturn_t enter(struct call *call, bool arguments_are_valid) {
    nvmlReturn_t loaded = load(call);
    REQUIRE(inits > 0, UNINITIALIZED);
    REQUIRE(arguments_are_valid, INVALID_ARGUMENT);
    REQUIRE(!has_lost_control(), UNKNOWN);
    return loaded;
}

static nvmlReturn_t select_section(struct call *call, int section) {
    call->section = call->gpu = section;
    while (machine_is_mig(call->machine, call->gpu)) call->gpu--;
    long long lost = machine_number(call->machine, call->gpu, "lost", 0);
    return lost == NVML_ERROR_UNKNOWN ? NVML_ERROR_UNKNOWN : lost ? NVML_ERROR_GPU_IS_LOST : NVML_SUCCESS;
}

static nvmlReturn_t select_uuid(struct call *call, const char *uuid) {
    for (int section = 1; section <= machine_sections(call->machine); section++) {
        const char *other = machine_text(call->machine, section, "uuid");
        if (other && !strcmp(other, uuid)) return select_section(call, section);
    }
    return NVML_ERROR_NOT_FOUND;
}

static nvmlReturn_t select_handle(struct call *call, nvmlDevice_t device) {
    REQUIRE((uintptr_t)device - (uintptr_t)handles < sizeof handles, INVALID_ARGUMENT);
    nvmlReturn_t selected = select_uuid(call, device->uuid);
    return selected == NVML_ERROR_NOT_FOUND ? NVML_ERROR_GPU_IS_LOST : selected;
}

static nvmlReturn_t give_handle(const struct call *call, nvmlDevice_t *device) {
    const char *uuid = text(call, "uuid");
    if (!uuid) return NVML_ERROR_UNKNOWN;
    int i = 0;
    pthread_mutex_lock(&handles_lock);
    while (i < MOST_DEVICES && *handles[i].uuid && strcmp(handles[i].uuid, uuid)) i++;
    if (i == MOST_DEVICES) abort();
    if (!*handles[i].uuid) snprintf(handles[i].uuid, sizeof handles[i].uuid, "%s", uuid);
    pthread_mutex_unlock(&handles_lock);
    *device = &handles[i];
    return NVML_SUCCESS;
}

static nvmlReturn_t give_text(const struct call *call, const char *key, char *buffer, unsigned size) {
    const char *value = text(call, key);
    if (!value) return NVML_ERROR_NOT_SUPPORTED;
    REQUIRE(strlen(value) < size, INSUFFICIENT_SIZE);
    strcpy(buffer, value);
    return NVML_SUCCESS;
}

static nvmlReturn_t give_number(const struct call *call, const char *key, unsigned *value) {
    REQUIRE(text(call, key), NOT_SUPPORTED);
    *value = number(call, key, 0);
    return NVML_SUCCESS;
}

/* NVML's way with lists: too little room gives an error and the count that is needed. */
static nvmlReturn_t give_list(const void *items, unsigned count, size_t item_size, void *buffer, unsigned *room) {
    bool fits = count <= *room;
    *room = count;
    REQUIRE(fits, INSUFFICIENT_SIZE);
    if (!count) return NVML_SUCCESS;
    if (!buffer) return NVML_ERROR_INVALID_ARGUMENT;
    memcpy(buffer, items, count * item_size);
    return NVML_SUCCESS;
}

/* The start of that word in a list with blanks or commas, or NULL. */
static const char *word(const char *list, unsigned index) {
    if (!list) return NULL;
    for (; index; index--) {
        list += strcspn(list, ", ");
        list += strspn(list, ", ");
    }
    return *list ? list : NULL;
}

/* The library and the machine */

nvmlReturn_t nvmlInitWithFlags(unsigned flags) {
    (void)flags;
    CALL;
    TRY(load(&call));
    /* A node's copy still matches the kernel module after an upgrade. */
    nvmlReturn_t fault = number(&call, "nvml_init", NVML_SUCCESS);
    if (fault != NVML_ERROR_LIB_RM_VERSION_MISMATCH || !is_kept_copy()) TRY(fault);
    REQUIRE(!call.is_in_job || hold_control(), DRIVER_NOT_LOADED);
    inits++;
    return NVML_SUCCESS;
}

nvmlReturn_t nvmlInit_v2(void) { return nvmlInitWithFlags(0); }

nvmlReturn_t nvmlShutdown(void) {
    ENTER(true);
    if (!--inits && control >= 0) {
        close(control);
        control = -1;
    }
    return NVML_SUCCESS;
}

const char *nvmlErrorString(nvmlReturn_t result) {
    switch (result) {
    case NVML_SUCCESS: return "Success";
    case NVML_ERROR_UNINITIALIZED: return "Uninitialized";
    case NVML_ERROR_INVALID_ARGUMENT: return "Invalid Argument";
    case NVML_ERROR_NOT_SUPPORTED: return "Not Supported";
    case NVML_ERROR_NO_PERMISSION: return "Insufficient Permissions";
    case NVML_ERROR_NOT_FOUND: return "Not Found";
    case NVML_ERROR_INSUFFICIENT_SIZE: return "Insufficient Size";
    case NVML_ERROR_DRIVER_NOT_LOADED: return "Driver Not Loaded";
    case NVML_ERROR_TIMEOUT: return "Timeout";
    case NVML_ERROR_GPU_IS_LOST: return "GPU is lost";
    case NVML_ERROR_LIB_RM_VERSION_MISMATCH: return "Driver/library version mismatch";
    case NVML_ERROR_ARGUMENT_VERSION_MISMATCH: return "Argument version mismatch";
    default: return "Unknown Error";
    }
}

nvmlReturn_t nvmlSystemGetDriverVersion(char *version, unsigned length) {
    ENTER(version);
    return give_text(&call, "driver", version, length);
}

nvmlReturn_t nvmlSystemGetCudaDriverVersion_v2(int *version) {
    ENTER(version);
    return give_number(&call, "cuda", (unsigned *)version);
}

/* Finding devices */

static unsigned gpus_before(const struct machine *machine, int end) {
    unsigned count = 0;
    for (int section = 1; section < end; section++) count += !machine_is_mig(machine, section);
    return count;
}

nvmlReturn_t nvmlDeviceGetCount_v2(unsigned *count) {
    ENTER(count);
    *count = gpus_before(call.machine, machine_sections(call.machine) + 1);
    return NVML_SUCCESS;
}

nvmlReturn_t nvmlDeviceGetHandleByIndex_v2(unsigned index, nvmlDevice_t *device) {
    ENTER(device);
    for (int section = 1; section <= machine_sections(call.machine); section++) {
        if (machine_is_mig(call.machine, section) || index--) continue;
        TRY(select_section(&call, section));
        return give_handle(&call, device);
    }
    return NVML_ERROR_INVALID_ARGUMENT;
}

nvmlReturn_t nvmlDeviceGetHandleByUUID(const char *uuid, nvmlDevice_t *device) {
    ENTER(uuid && device);
    /* nvml.h lets this call fail if any GPU is lost. */
    for (int section = 1; section <= machine_sections(call.machine); section++) TRY(select_section(&call, section));
    TRY(select_uuid(&call, uuid));
    return give_handle(&call, device);
}

nvmlReturn_t nvmlDeviceGetMigDeviceHandleByIndex(nvmlDevice_t device, unsigned index, nvmlDevice_t *instance) {
    ENTER_GPU(instance);
    REQUIRE(number(&call, "mig_mode", 0), NOT_SUPPORTED);
    REQUIRE(index < number(&call, "mig_max", 0), INVALID_ARGUMENT);
    while (machine_is_mig(call.machine, ++call.section))
        if (number(&call, "index", -1) == index) return give_handle(&call, instance);
    return NVML_ERROR_NOT_FOUND;
}

/* What a device is */

#define NUMBER_GETTER(function, enter_kind, key) TYPED_GETTER(function, unsigned, enter_kind, key)
#define TYPED_GETTER(function, type, enter_kind, key) \
    nvmlReturn_t function(nvmlDevice_t device, type *value) { \
        enter_kind(value); \
        return give_number(&call, key, value); \
    }

NUMBER_GETTER(nvmlDeviceGetMinorNumber, ENTER_GPU, "minor")
NUMBER_GETTER(nvmlDeviceGetPowerUsage, ENTER_GPU, "power_mw")
NUMBER_GETTER(nvmlDeviceGetEnforcedPowerLimit, ENTER_GPU, "power_limit_mw")
TYPED_GETTER(nvmlDeviceGetVirtualizationMode, nvmlGpuVirtualizationMode_t, ENTER_GPU, "virtualization")
NUMBER_GETTER(nvmlDeviceGetGpuInstanceId, ENTER_DEVICE, "gi")
NUMBER_GETTER(nvmlDeviceGetComputeInstanceId, ENTER_DEVICE, "ci")

nvmlReturn_t nvmlDeviceGetName(nvmlDevice_t device, char *name, unsigned length) {
    ENTER_DEVICE(name);
    return give_text(&call, "name", name, length);
}

nvmlReturn_t nvmlDeviceGetUUID(nvmlDevice_t device, char *uuid, unsigned length) {
    ENTER_DEVICE(uuid);
    return give_text(&call, "uuid", uuid, length);
}

nvmlReturn_t nvmlDeviceGetIndex(nvmlDevice_t device, unsigned *index) {
    ENTER_DEVICE(index);
    if (call.section != call.gpu) return give_number(&call, "index", index);
    *index = gpus_before(call.machine, call.gpu);
    return NVML_SUCCESS;
}

nvmlReturn_t nvmlDeviceGetTemperature(nvmlDevice_t device, nvmlTemperatureSensors_t sensor, unsigned *degrees) {
    ENTER_GPU(degrees && sensor == NVML_TEMPERATURE_GPU);
    return give_number(&call, "temperature", degrees);
}

nvmlReturn_t nvmlDeviceGetMigMode(nvmlDevice_t device, unsigned *current, unsigned *pending) {
    ENTER_GPU(current && pending);
    TRY(give_number(&call, "mig_mode", current));
    *pending = *current;
    return NVML_SUCCESS;
}

nvmlReturn_t nvmlDeviceGetCudaComputeCapability(nvmlDevice_t device, int *major, int *minor) {
    ENTER_GPU(major && minor);
    const char *capability = text(&call, "capability");
    if (!capability) return NVML_ERROR_NOT_SUPPORTED;
    REQUIRE(sscanf(capability, "%d.%d", major, minor) == 2, UNKNOWN);
    return NVML_SUCCESS;
}

/* Each field has a result of its own, so the call succeeds for a field that the driver does not know. */
nvmlReturn_t nvmlDeviceGetFieldValues(nvmlDevice_t device, int count, nvmlFieldValue_t *values) {
    ENTER_GPU(values);
    for (nvmlFieldValue_t *field = values; field < values + count; field++) {
        field->valueType = NVML_VALUE_TYPE_UNSIGNED_INT;
        field->nvmlReturn = field->fieldId == NVML_FI_DEV_GET_GPU_RECOVERY_ACTION
                                ? give_number(&call, "recovery_action", &field->value.uiVal)
                                : NVML_ERROR_NOT_SUPPORTED;
    }
    return NVML_SUCCESS;
}

/* nvml.h: "Returns zero if MIG is not supported or enabled." */
nvmlReturn_t nvmlDeviceGetMaxMigDeviceCount(nvmlDevice_t device, unsigned *count) {
    ENTER_GPU(count);
    *count = number(&call, "mig_mode", 0) ? number(&call, "mig_max", 0) : 0;
    return NVML_SUCCESS;
}

static nvmlReturn_t give_pci(const char *address, unsigned device_id, nvmlPciInfo_t *pci) {
    if (!address) return NVML_ERROR_NOT_SUPPORTED;
    *pci = (nvmlPciInfo_t){.pciDeviceId = device_id};
    REQUIRE(sscanf(address, "%x:%x:%x", &pci->domain, &pci->bus, &pci->device) == 3, UNKNOWN);
    snprintf(pci->busId, sizeof pci->busId, NVML_DEVICE_PCI_BUS_ID_FMT, NVML_DEVICE_PCI_BUS_ID_FMT_ARGS(pci));
    snprintf(pci->busIdLegacy, sizeof pci->busIdLegacy, NVML_DEVICE_PCI_BUS_ID_LEGACY_FMT, pci->domain & 0xffff, pci->bus & 0xff,
             pci->device & 0xff);
    return NVML_SUCCESS;
}

nvmlReturn_t nvmlDeviceGetPciInfo_v3(nvmlDevice_t device, nvmlPciInfo_t *pci) {
    ENTER_GPU(pci);
    return give_pci(text(&call, "pci"), number(&call, "device_id", 0), pci);
}

nvmlReturn_t nvmlDeviceGetNvLinkRemotePciInfo_v2(nvmlDevice_t device, unsigned link, nvmlPciInfo_t *pci) {
    ENTER_GPU(pci && link < NVML_NVLINK_MAX_LINKS);
    return give_pci(word(text(&call, "nvlink"), link), 0, pci);
}

nvmlReturn_t nvmlDeviceGetNvLinkState(nvmlDevice_t device, unsigned link, nvmlEnableState_t *state) {
    ENTER_GPU(state && link < NVML_NVLINK_MAX_LINKS);
    REQUIRE(word(text(&call, "nvlink"), link), NOT_SUPPORTED);
    *state = NVML_FEATURE_ENABLED;
    return NVML_SUCCESS;
}

/* What runs on a device */

struct users {
    size_t count;
    struct context contexts[MOST_PROCESSES];
    /* The GPU or instance that each is on. */
    int sections[MOST_PROCESSES];
    /* Sums, without the released contexts. */
    uint64_t bytes;
    unsigned utilisation;
};

/* Those of a GPU include those of its MIG instances. */
static struct users users_of(const struct call *call) {
    struct users users = {0};
    int section = call->section;
    do {
        const char *uuid = machine_text(call->machine, section, "uuid");
        size_t found = uuid ? contexts_on(uuid, users.contexts + users.count, MOST_PROCESSES - users.count) : 0;
        for (; found; found--) {
            const struct context *context = &users.contexts[users.count];
            users.sections[users.count++] = section;
            if (context->is_released) continue;
            users.bytes += context->bytes;
            users.utilisation += context->utilisation;
        }
    } while (call->section == call->gpu && machine_is_mig(call->machine, ++section));
    return users;
}

nvmlReturn_t nvmlDeviceGetMemoryInfo_v2(nvmlDevice_t device, nvmlMemory_v2_t *memory) {
    ENTER_DEVICE(memory);
    REQUIRE(memory->version == nvmlMemory_v2, ARGUMENT_VERSION_MISMATCH);
    REQUIRE(text(&call, "memory_mib"), NOT_SUPPORTED);
    memory->total = number(&call, "memory_mib", 0) * MIB;
    memory->reserved = number(&call, "reserved_mib", 0) * MIB;
    memory->used = number(&call, "used_mib", 0) * MIB + users_of(&call).bytes;
    unsigned long long taken = memory->reserved + memory->used;
    memory->free = taken < memory->total ? memory->total - taken : 0;
    return NVML_SUCCESS;
}

/* The first version counts what is reserved as used. */
nvmlReturn_t nvmlDeviceGetMemoryInfo(nvmlDevice_t device, nvmlMemory_t *memory) {
    nvmlMemory_v2_t v2 = {.version = nvmlMemory_v2};
    if (!memory) return nvmlDeviceGetMemoryInfo_v2(device, NULL);
    TRY(nvmlDeviceGetMemoryInfo_v2(device, &v2));
    *memory = (nvmlMemory_t){.total = v2.total, .free = v2.free, .used = v2.reserved + v2.used};
    return NVML_SUCCESS;
}

/* An older library lacks the symbol. The line in `limits` is read by `bytes_within_limit` in cuda.c. */
nvmlReturn_t nvmlDeviceSetMemoryLimits_v1(nvmlDevice_t device, nvmlSetMemoryLimits_v1_t *limits) {
    ENTER_GPU(limits && limits->nameSpace && limits->softLimit <= limits->hardLimit);
    REQUIRE(machine_number(call.machine, 0, "driver", 0) >= 615, FUNCTION_NOT_FOUND);
    REQUIRE(!geteuid(), NO_PERMISSION);
    struct statfs system;
    struct stat group;
    REQUIRE(!statfs(limits->nameSpace, &system) && !stat(limits->nameSpace, &group), NOT_FOUND);
    REQUIRE(system.f_type == CGROUP2_SUPER_MAGIC, NOT_SUPPORTED);
    FILE *file = fopen(IN_WORLD("limits"), "ae");
    if (!file) return NVML_ERROR_UNKNOWN;
    fchmod(fileno(file), 0644);
    fprintf(file, "%s %lu %llu\n", device->uuid, group.st_ino, limits->hardLimit);
    fclose(file);
    return NVML_SUCCESS;
}

static bool has_utilisation(const struct call *call) { return text(call, "utilisation") && !number(call, "mig_mode", 0); }

nvmlReturn_t nvmlDeviceGetUtilizationRates(nvmlDevice_t device, nvmlUtilization_t *rates) {
    ENTER_DEVICE(rates);
    REQUIRE(has_utilisation(&call), NOT_SUPPORTED);
    unsigned percent = number(&call, "utilisation", 0) + users_of(&call).utilisation;
    *rates = (nvmlUtilization_t){.gpu = percent < 100 ? percent : 100};
    return NVML_SUCCESS;
}

/* An entry of `compute_pids` or `graphics_pids`. The driver lists it whether or not such a process exists. */
struct stated_process {
    unsigned pid, percent;
    unsigned long long bytes;
};

/* Reads PID[:MIB[:PERCENT]]. */
static struct stated_process stated_process(const char *entry) {
    struct stated_process process = {0};
    unsigned long long mib = 0;
    bool has_memory = sscanf(entry, "%u:%llu:%u", &process.pid, &mib, &process.percent) >= 2;
    process.bytes = has_memory ? mib * MIB : (unsigned long long)NVML_VALUE_NOT_AVAILABLE;
    return process;
}

/* A context that also draws is in both lists, as a browser is. */
static nvmlReturn_t give_processes(nvmlDevice_t device, bool graphics, unsigned *room, nvmlProcessInfo_t *buffer) {
    ENTER_DEVICE(room);
    struct users users = users_of(&call);
    nvmlProcessInfo_t list[MOST_PROCESSES];
    unsigned count = 0;
    for (size_t i = 0; i < users.count; i++) {
        if (graphics && !users.contexts[i].is_graphics) continue;
        list[count++] = (nvmlProcessInfo_t){users.contexts[i].pid, users.contexts[i].bytes,
                                            machine_number(call.machine, users.sections[i], "gi", NO_INSTANCE),
                                            machine_number(call.machine, users.sections[i], "ci", NO_INSTANCE)};
    }
    const char *pids = text(&call, graphics ? "graphics_pids" : "compute_pids");
    for (const char *entry = word(pids, 0); entry && count < MOST_PROCESSES; entry = word(entry, 1)) {
        struct stated_process process = stated_process(entry);
        list[count++] = (nvmlProcessInfo_t){process.pid, process.bytes, NO_INSTANCE, NO_INSTANCE};
    }
    return give_list(list, count, sizeof *list, buffer, room);
}

nvmlReturn_t nvmlDeviceGetComputeRunningProcesses_v3(nvmlDevice_t device, unsigned *count, nvmlProcessInfo_t *processes) {
    return give_processes(device, false, count, processes);
}

nvmlReturn_t nvmlDeviceGetGraphicsRunningProcesses_v3(nvmlDevice_t device, unsigned *count, nvmlProcessInfo_t *processes) {
    return give_processes(device, true, count, processes);
}

static unsigned long long microseconds(clockid_t clock) {
    struct timespec now;
    clock_gettime(clock, &now);
    return now.tv_sec * 1000000ULL + now.tv_nsec / 1000;
}

nvmlReturn_t nvmlDeviceGetProcessUtilization(nvmlDevice_t device, nvmlProcessUtilizationSample_t *samples, unsigned *room,
                                             unsigned long long last_seen) {
    ENTER_DEVICE(room);
    REQUIRE(has_utilisation(&call), NOT_SUPPORTED);
    struct users users = users_of(&call);
    nvmlProcessUtilizationSample_t list[MOST_PROCESSES];
    unsigned long long now = microseconds(CLOCK_REALTIME);
    unsigned count = 0;
    for (const struct context *context = users.contexts; context < users.contexts + users.count; context++)
        if (context->utilisation && !context->is_released)
            list[count++] = (nvmlProcessUtilizationSample_t){context->pid, now, .smUtil = context->utilisation};
    for (int graphics = 0; graphics < 2; graphics++) {
        const char *pids = text(&call, graphics ? "graphics_pids" : "compute_pids");
        for (const char *entry = word(pids, 0); entry && count < MOST_PROCESSES; entry = word(entry, 1)) {
            struct stated_process process = stated_process(entry);
            if (process.percent) list[count++] = (nvmlProcessUtilizationSample_t){process.pid, now, .smUtil = process.percent};
        }
    }
    REQUIRE(count && now > last_seen, NOT_FOUND);
    if (!samples) *room = 0;
    return give_list(list, count, sizeof *list, samples, room);
}

/* Events */

nvmlReturn_t nvmlDeviceGetSupportedEventTypes(nvmlDevice_t device, unsigned long long *types) {
    ENTER_GPU(types);
    REQUIRE(text(&call, "events"), NOT_SUPPORTED);
    *types = number(&call, "events", 0);
    return NVML_SUCCESS;
}

static FILE *open_xids(const struct call *call) {
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s/machines/%s/xids", WORLD, machine_name(call->machine));
    return fopen(path, "re");
}

nvmlReturn_t nvmlEventSetCreate(nvmlEventSet_t *set) {
    ENTER(set);
    *set = calloc(1, sizeof **set);
    if (!*set) return NVML_ERROR_MEMORY;
    FILE *xids = open_xids(&call);
    if (!xids) return NVML_SUCCESS;
    fseek(xids, 0, SEEK_END);
    (*set)->offset = ftell(xids);
    fclose(xids);
    return NVML_SUCCESS;
}

nvmlReturn_t nvmlDeviceRegisterEvents(nvmlDevice_t device, unsigned long long types, nvmlEventSet_t set) {
    ENTER_GPU(set);
    REQUIRE(text(&call, "events") && !(types & ~number(&call, "events", 0)), NOT_SUPPORTED);
    set->types[device - handles] |= types;
    return NVML_SUCCESS;
}

/* The XID of a MIG instance is an event of its parent, with the instance's ids. */
static bool parse_event(struct call *call, const char *line, nvmlEventData_t *event) {
    char uuid[NVML_DEVICE_UUID_V2_BUFFER_SIZE];
    if (sscanf(line, "%95s %llu", uuid, &event->eventData) != 2 || select_uuid(call, uuid) == NVML_ERROR_NOT_FOUND) return false;
    event->eventType = nvmlEventTypeXidCriticalError;
    event->gpuInstanceId = number(call, "gi", NO_INSTANCE);
    event->computeInstanceId = number(call, "ci", NO_INSTANCE);
    call->section = call->gpu;
    return give_handle(call, &event->device) == NVML_SUCCESS;
}

/* A lost GPU is reported only after the pending events: its XID 79 must get through. */
static nvmlReturn_t poll_event(nvmlEventSet_t set, nvmlEventData_t *event) {
    ENTER(set && event);
    bool found = false;
    FILE *xids = open_xids(&call);
    if (xids) {
        char line[256];
        fseek(xids, set->offset, SEEK_SET);
        while (!found && fgets(line, sizeof line, xids) && strchr(line, '\n')) {
            set->offset = ftell(xids);
            found = parse_event(&call, line, event) && (set->types[event->device - handles] & event->eventType);
        }
        fclose(xids);
    }
    if (found) return NVML_SUCCESS;
    for (int i = 0; i < MOST_DEVICES; i++)
        if (set->types[i]) TRY(select_handle(&call, &handles[i]));
    return NVML_ERROR_TIMEOUT;
}

nvmlReturn_t nvmlEventSetWait_v2(nvmlEventSet_t set, nvmlEventData_t *event, unsigned timeout_ms) {
    unsigned long long deadline = microseconds(CLOCK_MONOTONIC) + timeout_ms * 1000ULL;
    nvmlReturn_t result;
    while ((result = poll_event(set, event)) == NVML_ERROR_TIMEOUT && microseconds(CLOCK_MONOTONIC) < deadline) usleep(POLL_US);
    return result;
}

nvmlReturn_t nvmlEventSetFree(nvmlEventSet_t set) {
    ENTER(set);
    free(set);
    return NVML_SUCCESS;
}
