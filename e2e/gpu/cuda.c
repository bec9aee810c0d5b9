/* The double of libcuda, as a program in a job uses it, and the restore thread in that program. */
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/un.h>
#include <unistd.h>

#include "mailbox.h"

#define MOST_ALLOCATIONS 256
#define MOST_DESCRIPTORS 1024
/* A device pointer is the allocation's number plus one, and below that this many bits of offset. */
#define OFFSET_BITS 40
#define KERNEL "gpun_step"

static struct mailbox *box;
/* For each device of the program, its place in `box->gpus`. */
static int visible[MOST_GPUS], visible_count;
static int held[MOST_GPUS + 2], held_count;
/* While the process is checkpointed, the descriptors of /dev/nvidiactl that NVML had. */
static bool was_of_nvml[MOST_DESCRIPTORS];
static struct CUctx_st { bool is_retained; } contexts[MOST_GPUS];
static _Thread_local CUcontext current;
static struct allocation {
    size_t size; /* 0 if the slot is free. */
    int gpu;
    void *copy; /* While the process is checkpointed. */
} allocations[MOST_ALLOCATIONS];
static struct CUmod_st { bool has_kernel; } modules[] = {{false}, {true}};
static struct CUfunc_st { char unused; } kernel;
static bool is_graphics, is_busy, has_managed, has_imported, ran_out_of_memory;

/* The program's threads exclude each other by the mutex. The restore thread must not touch it: it has the two atomics. */
static pthread_mutex_t mutex = PTHREAD_MUTEX_INITIALIZER;
static atomic_int calls_in_progress;
static atomic_bool is_gate_closed;

/* From here to `restore_thread`, all may run while the other threads are held at any instruction: no malloc, no FILE. */

static const char *in_context(const char *uuid, const char *name, char path[PATH_MAX]) {
    context_folder(uuid, path, PATH_MAX);
    size_t length = strlen(path);
    snprintf(path + length, PATH_MAX - length, "/%s", name);
    return path;
}

static const char *memory_file(const char *uuid, int number, char path[PATH_MAX]) {
    char name[32];
    snprintf(name, sizeof name, "mem.%d", number);
    return in_context(uuid, name, path);
}

static int create(const char *path) {
    int fd = open(path, O_RDWR | O_CREAT | O_CLOEXEC, 0666);
    if (fd >= 0) fchmod(fd, 0666);
    return fd;
}

/* It does not truncate, so that NVML never reads half a text. */
static bool put(int gpu, const char *name, const char *text) {
    char path[PATH_MAX];
    int fd = create(in_context(box->gpus[gpu].uuid, name, path));
    if (fd < 0) return false;
    bool is_written = write(fd, text, strlen(text)) >= 0;
    close(fd);
    return is_written;
}

static bool make_context(int gpu) {
    char path[PATH_MAX];
    in_context(box->gpus[gpu].uuid, "", path);
    for (char *slash = path + strlen(WORLD); (slash = strchr(slash + 1, '/')); *slash = '/') {
        *slash = 0;
        if (!mkdir(path, 0777)) chmod(path, 0777);
    }
    return put(gpu, "utilisation", "0\n") && (!is_graphics || put(gpu, "graphics", ""));
}

/* The folder stays. gpund has seen a job write in it, and refuses to restore that job if it is gone or made anew. */
static void remove_context(const char *uuid) {
    char path[PATH_MAX];
    if (access(in_context(uuid, "", path), F_OK)) return;
    for (int number = 0; number < MOST_ALLOCATIONS; number++) unlink(memory_file(uuid, number, path));
    unlink(in_context(uuid, "utilisation", path));
    unlink(in_context(uuid, "graphics", path));
    unlink(in_context(uuid, "released", path));
}

/* The kernel reuses the inodes of namespaces, so a dead process may have left folders of our name, on any GPU. */
static void remove_old_contexts(void) {
    struct dirent64 entries[16];
    int gpus = open(IN_WORLD("gpus"), O_RDONLY | O_DIRECTORY | O_CLOEXEC);
    if (gpus < 0) return;
    for (ssize_t size; (size = getdents64(gpus, entries, sizeof entries)) > 0;)
        for (ssize_t at = 0; at < size;) {
            const struct dirent64 *entry = (const void *)((const char *)entries + at);
            if (entry->d_name[0] != '.') remove_context(entry->d_name);
            at += entry->d_reclen;
        }
    close(gpus);
}

static const char *file_of(int number, char path[PATH_MAX]) {
    return memory_file(box->gpus[allocations[number].gpu].uuid, number, path);
}

static bool make_memory(int number) {
    char path[PATH_MAX];
    int fd = create(file_of(number, path));
    if (fd < 0) return false;
    bool is_made = !ftruncate(fd, allocations[number].size);
    close(fd);
    return is_made;
}

static bool transfer(int number, size_t offset, void *host, size_t size, bool is_to_gpu) {
    char path[PATH_MAX], *bytes = host;
    int fd = open(file_of(number, path), O_RDWR | O_CLOEXEC);
    if (fd < 0) return false;
    for (ssize_t done; size; bytes += done, offset += done, size -= done)
        if ((done = is_to_gpu ? pwrite(fd, bytes, size, offset) : pread(fd, bytes, size, offset)) <= 0) break;
    close(fd);
    return !size;
}

static void *map_anonymous(void *address, size_t size) {
    int flags = MAP_PRIVATE | MAP_ANONYMOUS | (address ? MAP_FIXED_NOREPLACE : 0);
    void *memory = mmap(address, size, PROT_READ | PROT_WRITE, flags, -1, 0);
    return memory == MAP_FAILED ? NULL : memory;
}

static const char *device_file(const struct gpu *gpu, char path[PATH_MAX]) {
    snprintf(path, PATH_MAX, "/dev/nvidia%lld", gpu->minor);
    return path;
}

/* No driver stands behind the files: an open that passes the fence gives ENXIO. */
static bool may_open(const char *path) {
    int fd = open(path, O_RDWR | O_CLOEXEC);
    if (fd < 0) return errno == ENXIO;
    close(fd);
    return true;
}

static bool hold(const char *path) {
    int fd = may_open(path) ? open(path, O_PATH) : -1;
    if (fd >= 0) held[held_count++] = fd;
    return fd >= 0;
}

static void release_devices(void) {
    while (held_count) close(held[--held_count]);
}

static bool hold_devices(const struct gpu *gpus, int count) {
    char path[PATH_MAX];
    bool has_all = hold("/dev/nvidiactl") && hold("/dev/nvidia-uvm");
    for (int i = 0; has_all && i < count; i++) has_all = hold(device_file(&gpus[i], path));
    if (!has_all) release_devices();
    return has_all;
}

static void release_nvml(void) {
    struct stat control, other;
    for (int fd = 0; fd < MOST_DESCRIPTORS && !stat("/dev/nvidiactl", &control); fd++)
        if ((was_of_nvml[fd] = !fstat(fd, &other) && S_ISCHR(other.st_mode) && other.st_rdev == control.st_rdev)) close(fd);
}

static bool restore_nvml(void) {
    for (int fd = 0; fd < MOST_DESCRIPTORS; fd++) {
        int opened = was_of_nvml[fd] ? open("/dev/nvidiactl", O_PATH | O_CLOEXEC) : fd;
        if (opened != fd && (dup3(opened, fd, O_CLOEXEC) < 0 || close(opened))) return false;
    }
    return true;
}

static CUresult fail(CUresult result) {
    box->state = CU_PROCESS_STATE_FAILED;
    return result;
}

static long long now_ms(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000LL + now.tv_nsec / 1000000;
}

static CUresult lock(const struct request *request) {
    long long deadline = request->timeout_ms ? now_ms() + request->timeout_ms : LLONG_MAX;
    for (is_gate_closed = true; is_busy || calls_in_progress; nap())
        if (request->is_abandoned || now_ms() >= deadline) {
            is_gate_closed = false;
            return CUDA_ERROR_NOT_READY;
        }
    box->state = CU_PROCESS_STATE_LOCKED;
    return CUDA_SUCCESS;
}

static CUresult checkpoint(void) {
    char path[PATH_MAX];
    if (has_managed) return fail(CUDA_ERROR_NOT_SUPPORTED);
    for (int number = 0; number < MOST_ALLOCATIONS; number++) {
        struct allocation *it = &allocations[number];
        if (!it->size) continue;
        if (!(it->copy = map_anonymous(NULL, it->size))) return fail(CUDA_ERROR_OUT_OF_MEMORY);
        if (!transfer(number, 0, it->copy, it->size, false)) return fail(CUDA_ERROR_OPERATING_SYSTEM);
        unlink(file_of(number, path));
    }
    for (int gpu = 0; gpu < box->gpu_count; gpu++)
        if (contexts[gpu].is_retained && !(put(gpu, "utilisation", "0\n") && put(gpu, "released", "")))
            return fail(CUDA_ERROR_OPERATING_SYSTEM);
    release_devices();
    release_nvml();
    box->state = CU_PROCESS_STATE_CHECKPOINTED;
    return CUDA_SUCCESS;
}

static CUresult restore(const struct request *request) {
    if (has_imported) return fail(CUDA_ERROR_INVALID_VALUE);
    if (!restore_nvml() || !hold_devices(request->gpus, box->gpu_count)) return fail(CUDA_ERROR_NOT_SUPPORTED);
    memcpy(box->gpus, request->gpus, sizeof box->gpus);
    remove_old_contexts();
    for (int gpu = 0; gpu < box->gpu_count; gpu++)
        if (contexts[gpu].is_retained && !make_context(gpu)) return fail(CUDA_ERROR_OPERATING_SYSTEM);
    for (int number = 0; number < MOST_ALLOCATIONS; number++) {
        const struct allocation *it = &allocations[number];
        if (!it->size) continue;
        if (!make_memory(number) || !transfer(number, 0, it->copy, it->size, true)) return fail(CUDA_ERROR_OPERATING_SYSTEM);
        munmap(it->copy, it->size);
    }
    box->state = CU_PROCESS_STATE_LOCKED;
    return CUDA_SUCCESS;
}

static CUresult answer(const struct request *request) {
    enum call call = request->call;
    if (call == CALL_STATE) return CUDA_SUCCESS;
    if (call == CALL_RESTORE && ran_out_of_memory) return CUDA_ERROR_OPERATING_SYSTEM;
    CUprocessState needed = call == CALL_LOCK      ? CU_PROCESS_STATE_RUNNING
                            : call == CALL_RESTORE ? CU_PROCESS_STATE_CHECKPOINTED
                                                   : CU_PROCESS_STATE_LOCKED;
    if (box->state != needed) return CUDA_ERROR_ILLEGAL_STATE;
    ran_out_of_memory = request->refusal == CUDA_ERROR_OUT_OF_MEMORY;
    if (request->refusal) return request->is_refusal_fatal ? fail(request->refusal) : request->refusal;
    if (call == CALL_LOCK) return lock(request);
    if (call == CALL_CHECKPOINT) return checkpoint();
    if (call == CALL_RESTORE) return restore(request);
    box->state = CU_PROCESS_STATE_RUNNING;
    is_gate_closed = false;
    return CUDA_SUCCESS;
}

static void *restore_thread(void *unused) {
    for (box->thread = gettid();; nap())
        if (box->is_pending) {
            box->result = answer(&box->request);
            box->is_pending = false;
        }
    return unused;
}

static int by_pci(const void *a, const void *b) { return strcasecmp(((const struct gpu *)a)->pci, ((const struct gpu *)b)->pci); }

static int gpus_in_fence(struct gpu gpus[MOST_GPUS]) {
    char path[PATH_MAX];
    int count = 0;
    DIR *machines = opendir(IN_WORLD("machines"));
    if (!machines) return 0;
    for (const struct dirent *entry; (entry = readdir(machines));) {
        struct machine *machine = entry->d_name[0] == '.' ? NULL : machine_named(entry->d_name);
        if (!machine) continue;
        for (int section = 1; section <= machine_sections(machine) && count < MOST_GPUS; section++)
            count += describe_gpu(machine, section, &gpus[count]) && may_open(device_file(&gpus[count], path));
        machine_free(machine);
    }
    closedir(machines);
    qsort(gpus, count, sizeof *gpus, by_pci);
    return count;
}

/* The GPU that an index or the beginning of a UUID names, or -1. */
static int named_in_mask(const char *word, size_t length, const struct gpu *gpus, int count) {
    if (length && strspn(word, "0123456789") == length) return strtol(word, NULL, 10) < count ? atoi(word) : -1;
    for (int i = 0; length > strlen("GPU-") && i < count; i++)
        if (!strncmp(word, gpus[i].uuid, length)) return i;
    return -1;
}

static void apply_mask(const char *mask, const struct gpu *gpus, int count) {
    for (visible_count = 0; visible_count < count; visible_count++) {
        int gpu = visible_count;
        if (mask) {
            size_t length = strcspn(mask, ",");
            gpu = named_in_mask(mask, length, gpus, count);
            mask += length + (mask[length] == ',');
        }
        if (gpu < 0) return;
        visible[visible_count] = gpu;
    }
}

static bool is_set(const char *variable) {
    const char *value = getenv(variable);
    return value && !strcmp(value, "1");
}

/* Like the real one, the thread blocks no signal. */
static bool start_restore_thread(void) {
    pthread_t thread;
    bool is_started = !pthread_create(&thread, NULL, restore_thread, NULL);
    while (is_started && !box->thread) nap();
    return is_started;
}

/* The real library keeps this socket open through a checkpoint. Its abstract name ends with a NUL. */
static bool listen_on_uvm_socket(void) {
    struct stat namespace;
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    if (stat("/proc/self/ns/pid", &namespace)) return false;
    int length = snprintf(address.sun_path + 1, sizeof address.sun_path - 1, "cuda-uvmfd-%lu-%d", namespace.st_ino, getpid());
    int fd = socket(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0);
    if (!bind(fd, (struct sockaddr *)&address, offsetof(struct sockaddr_un, sun_path) + length + 2) && !listen(fd, 128)) return true;
    close(fd);
    return false;
}

static CUresult init_in_job(void) {
    struct gpu gpus[MOST_GPUS] = {0};
    int count = gpus_in_fence(gpus);
    apply_mask(getenv("CUDA_VISIBLE_DEVICES"), gpus, count);
    struct machine *machine = count ? machine_named(gpus[0].machine) : NULL;
    CUresult fault = machine ? machine_number(machine, 0, "cuda_init", CUDA_SUCCESS) : CUDA_SUCCESS;
    machine_free(machine);
    if (fault) return fault;
    if (!visible_count || !hold_devices(gpus, count)) return CUDA_ERROR_NO_DEVICE;
    if (!listen_on_uvm_socket() || !(box = map_anonymous((void *)MAILBOX_ADDRESS, sizeof *box)) || !start_restore_thread()) {
        release_devices();
        return CUDA_ERROR_OPERATING_SYSTEM;
    }
    is_graphics = is_set("GPU_DOUBLE_GRAPHICS");
    is_busy = is_set("GPU_DOUBLE_BUSY");
    remove_old_contexts();
    memcpy(box->gpus, gpus, sizeof gpus);
    box->gpu_count = count;
    box->pid = getpid();
    box->magic = MAILBOX_MAGIC;
    return CUDA_SUCCESS;
}

static bool has_cuda(void) { return box && box->magic && box->pid == getpid(); }

CUresult cuInit(unsigned flags) {
    if (flags) return CUDA_ERROR_INVALID_VALUE;
    if (box && box->magic) return has_cuda() ? CUDA_SUCCESS : CUDA_ERROR_NOT_INITIALIZED;
    struct machine *machine = machine_here();
    pthread_mutex_lock(&mutex);
    CUresult result = machine ? init_on_host(machine) : has_cuda() ? CUDA_SUCCESS : init_in_job();
    pthread_mutex_unlock(&mutex);
    machine_free(machine);
    return result;
}

static bool enter(void) {
    for (calls_in_progress++; is_gate_closed; calls_in_progress++) {
        calls_in_progress--;
        while (is_gate_closed) nap();
    }
    return !pthread_mutex_lock(&mutex);
}

static void leave(const bool *entered) {
    if (*entered) pthread_mutex_unlock(&mutex);
    calls_in_progress--;
}

/* Begins a call of the program, which is in progress until the function returns. */
#define ENTER()                                         \
    if (!has_cuda()) return CUDA_ERROR_NOT_INITIALIZED; \
    __attribute__((cleanup(leave))) const bool entered = enter()
#define ENTER_CONTEXT() \
    ENTER();            \
    if (!current) return CUDA_ERROR_INVALID_CONTEXT
#define ENTER_DEVICE(device, out)                \
    ENTER();                                     \
    if (!(out)) return CUDA_ERROR_INVALID_VALUE; \
    if ((device) < 0 || (device) >= visible_count) return CUDA_ERROR_INVALID_DEVICE

/* By machine.ini as it is now; 0 if the GPU is lost. */
static uint64_t measure(int gpu, uint64_t (*bytes_of)(const struct machine *, int)) {
    struct gpu found = {0};
    struct machine *machine = machine_named(box->gpus[gpu].machine);
    if (!machine) return 0;
    int section = find_gpu(machine, parse_uuid(box->gpus[gpu].uuid), &found);
    uint64_t bytes = section ? bytes_of(machine, section) : 0;
    machine_free(machine);
    return bytes;
}

static uint64_t total_bytes(const struct machine *machine, int section) {
    return MIB * machine_number(machine, section, "memory_mib", 0);
}

CUresult cuDriverGetVersion(int *version) {
    if (!version) return CUDA_ERROR_INVALID_VALUE;
    struct gpu gpus[MOST_GPUS];
    struct machine *machine = machine_here();
    if (!machine && gpus_in_fence(gpus)) machine = machine_named(gpus[0].machine);
    *version = machine ? machine_number(machine, 0, "cuda", CUDA_VERSION) : CUDA_VERSION;
    machine_free(machine);
    return CUDA_SUCCESS;
}

CUresult cuGetErrorName(CUresult error, const char **name) {
#define NAMED(code) [code] = #code
    static const char *const NAMES[CUDA_ERROR_UNKNOWN + 1] = {
        NAMED(CUDA_SUCCESS), NAMED(CUDA_ERROR_INVALID_VALUE), NAMED(CUDA_ERROR_OUT_OF_MEMORY), NAMED(CUDA_ERROR_NOT_INITIALIZED),
        NAMED(CUDA_ERROR_NO_DEVICE), NAMED(CUDA_ERROR_INVALID_DEVICE), NAMED(CUDA_ERROR_INVALID_CONTEXT),
        NAMED(CUDA_ERROR_OPERATING_SYSTEM), NAMED(CUDA_ERROR_INVALID_HANDLE), NAMED(CUDA_ERROR_ILLEGAL_STATE),
        NAMED(CUDA_ERROR_NOT_FOUND), NAMED(CUDA_ERROR_NOT_READY), NAMED(CUDA_ERROR_ILLEGAL_ADDRESS),
        NAMED(CUDA_ERROR_NOT_SUPPORTED), NAMED(CUDA_ERROR_SYSTEM_NOT_READY), NAMED(CUDA_ERROR_SYSTEM_DRIVER_MISMATCH),
        NAMED(CUDA_ERROR_UNKNOWN)};
    if (!name) return CUDA_ERROR_INVALID_VALUE;
    *name = (unsigned)error <= CUDA_ERROR_UNKNOWN ? NAMES[error] : NULL;
    return *name ? CUDA_SUCCESS : CUDA_ERROR_INVALID_VALUE;
}

CUresult cuDeviceGetCount(int *count) {
    ENTER_DEVICE(0, count);
    *count = visible_count;
    return CUDA_SUCCESS;
}

CUresult cuDeviceGet(CUdevice *device, int ordinal) {
    ENTER_DEVICE(ordinal, device);
    *device = ordinal;
    return CUDA_SUCCESS;
}

CUresult cuDeviceGetUuid_v2(CUuuid *uuid, CUdevice device) {
    ENTER_DEVICE(device, uuid);
    *uuid = parse_uuid(box->gpus[visible[device]].uuid);
    return CUDA_SUCCESS;
}

CUresult cuDeviceTotalMem_v2(size_t *bytes, CUdevice device) {
    ENTER_DEVICE(device, bytes);
    *bytes = measure(visible[device], total_bytes);
    return CUDA_SUCCESS;
}

CUresult cuDevicePrimaryCtxRetain(CUcontext *context, CUdevice device) {
    ENTER_DEVICE(device, context);
    int gpu = visible[device];
    if (!contexts[gpu].is_retained && !make_context(gpu)) return CUDA_ERROR_OPERATING_SYSTEM;
    contexts[gpu].is_retained = true;
    *context = &contexts[gpu];
    return CUDA_SUCCESS;
}

CUresult cuCtxSetCurrent(CUcontext context) {
    ENTER();
    if (context && (uintptr_t)context - (uintptr_t)contexts >= sizeof contexts) return CUDA_ERROR_INVALID_CONTEXT;
    current = context;
    return CUDA_SUCCESS;
}

CUresult cuCtxSynchronize(void) {
    ENTER_CONTEXT();
    return CUDA_SUCCESS;
}

/* Whether the caller is in the cgroup with that inode, or below it. */
static bool is_in_cgroup(unsigned long inode) {
    char path[PATH_MAX] = "/sys/fs/cgroup";
    FILE *file = fopen("/proc/self/cgroup", "re");
    if (!file) return false;
    bool is_v2 = fscanf(file, "0::%2000s", path + strlen(path)) == 1;
    fclose(file);
    struct stat group;
    for (; is_v2 && strcmp(path, "/sys/fs/cgroup"); *strrchr(path, '/') = 0)
        if (!stat(path, &group) && group.st_ino == inode) return true;
    return false;
}

/* What the limit of the caller's cgroup leaves of a GPU. A process in a job sees only that job's contexts. */
static uint64_t bytes_within_limit(const char *uuid) {
    char limited[96];
    unsigned long inode;
    long long bytes, left = LLONG_MAX;
    FILE *file = fopen(IN_WORLD("limits"), "re");
    if (!file) return left;
    while (fscanf(file, "%95s %lu %lld", limited, &inode, &bytes) == 3)
        if (!strcmp(limited, uuid) && is_in_cgroup(inode)) left = bytes;
    fclose(file);
    struct context own[64];
    for (size_t n = contexts_on(uuid, own, 64); n--;) left -= own[n].bytes;
    return left > 0 ? left : 0;
}

CUresult cuMemAlloc_v2(CUdeviceptr *pointer, size_t size) {
    ENTER_CONTEXT();
    if (!pointer || !size) return CUDA_ERROR_INVALID_VALUE;
    int gpu = current - contexts, number = 0;
    while (number < MOST_ALLOCATIONS && allocations[number].size) number++;
    if (number == MOST_ALLOCATIONS || size > measure(gpu, free_bytes)) return CUDA_ERROR_OUT_OF_MEMORY;
    if (size > bytes_within_limit(box->gpus[gpu].uuid)) return CUDA_ERROR_OUT_OF_MEMORY;
    allocations[number] = (struct allocation){.size = size, .gpu = gpu};
    if (!make_memory(number)) {
        allocations[number].size = 0;
        return CUDA_ERROR_OPERATING_SYSTEM;
    }
    box->bytes[gpu] += size;
    *pointer = (number + 1ULL) << OFFSET_BITS;
    return CUDA_SUCCESS;
}

static size_t offset_of(CUdeviceptr pointer) { return pointer & ((1ULL << OFFSET_BITS) - 1); }

/* The number of the allocation in which that range lies, or -1. */
static int allocation_at(CUdeviceptr pointer, size_t size) {
    uint64_t number = (pointer >> OFFSET_BITS) - 1;
    if (number >= MOST_ALLOCATIONS || offset_of(pointer) >= allocations[number].size) return -1;
    return size <= allocations[number].size - offset_of(pointer) ? (int)number : -1;
}

CUresult cuMemFree_v2(CUdeviceptr pointer) {
    ENTER_CONTEXT();
    char path[PATH_MAX];
    int number = allocation_at(pointer, 0);
    if (number < 0 || offset_of(pointer)) return CUDA_ERROR_INVALID_VALUE;
    unlink(file_of(number, path));
    box->bytes[allocations[number].gpu] -= allocations[number].size;
    allocations[number].size = 0;
    return CUDA_SUCCESS;
}

CUresult cuMemAllocHost_v2(void **pointer, size_t size) {
    ENTER_CONTEXT();
    if (!pointer || !size) return CUDA_ERROR_INVALID_VALUE;
    return (*pointer = map_anonymous(NULL, size)) ? CUDA_SUCCESS : CUDA_ERROR_OUT_OF_MEMORY;
}

/* No driver stands behind /dev/nvidia-uvm, so a deleted file of that name is mapped in its place. */
static void *map_uvm(size_t size) {
    char folder[] = "/tmp/cudaXXXXXX", path[PATH_MAX];
    if (!mkdtemp(folder)) return NULL;
    snprintf(path, sizeof path, "%s/nvidia-uvm", folder);
    int fd = create(path);
    void *memory = ftruncate(fd, size) ? MAP_FAILED : mmap(NULL, size, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    close(fd);
    unlink(path);
    rmdir(folder);
    return memory == MAP_FAILED ? NULL : memory;
}

/* Only the host can use this memory. */
CUresult cuMemAllocManaged(CUdeviceptr *pointer, size_t size, unsigned flags) {
    ENTER_CONTEXT();
    if (!pointer || !size || (flags != CU_MEM_ATTACH_GLOBAL && flags != CU_MEM_ATTACH_HOST)) return CUDA_ERROR_INVALID_VALUE;
    if (!(*pointer = (uintptr_t)map_uvm(size))) return CUDA_ERROR_OUT_OF_MEMORY;
    has_managed = true;
    return CUDA_SUCCESS;
}

CUresult cuMemImportFromShareableHandle(CUmemGenericAllocationHandle *handle, void *shared, CUmemAllocationHandleType type) {
    ENTER();
    if (!handle || type == CU_MEM_HANDLE_TYPE_NONE) return CUDA_ERROR_INVALID_VALUE;
    *handle = (uintptr_t)shared;
    has_imported = true;
    return CUDA_SUCCESS;
}

static CUresult copy(CUdeviceptr pointer, void *host, size_t size, bool is_to_gpu) {
    ENTER_CONTEXT();
    int number = allocation_at(pointer, size);
    return number >= 0 && transfer(number, offset_of(pointer), host, size, is_to_gpu) ? CUDA_SUCCESS : CUDA_ERROR_INVALID_VALUE;
}

CUresult cuMemcpyHtoD_v2(CUdeviceptr to, const void *from, size_t size) { return copy(to, (void *)from, size, true); }

CUresult cuMemcpyDtoH_v2(void *to, CUdeviceptr from, size_t size) { return copy(from, to, size, false); }

CUresult cuModuleLoadData(CUmodule *module, const void *image) {
    ENTER_CONTEXT();
    if (!module || !image) return CUDA_ERROR_INVALID_VALUE;
    *module = &modules[strstr(image, ".entry " KERNEL) != NULL];
    return CUDA_SUCCESS;
}

CUresult cuModuleGetFunction(CUfunction *function, CUmodule module, const char *name) {
    ENTER_CONTEXT();
    if (!function || !module || !name) return CUDA_ERROR_INVALID_VALUE;
    if (!module->has_kernel || strcmp(name, KERNEL)) return CUDA_ERROR_NOT_FOUND;
    *function = &kernel;
    return CUDA_SUCCESS;
}

static bool step(int number, size_t offset, uint64_t count, uint32_t seed) {
    enum { CHUNK = 1 << 16 };
    static uint32_t words[CHUNK];
    for (uint64_t first = 0; first < count; first += CHUNK, offset += sizeof words) {
        size_t length = count - first < CHUNK ? count - first : CHUNK;
        if (!transfer(number, offset, words, length * sizeof *words, false)) return false;
        for (size_t i = 0; i < length; i++) words[i] = (seed ? (uint32_t)(first + i) ^ seed : words[i]) * 1664525 + 1013904223;
        if (!transfer(number, offset, words, length * sizeof *words, true)) return false;
    }
    return true;
}

CUresult cuLaunchKernel(CUfunction function, unsigned grid_x, unsigned grid_y, unsigned grid_z, unsigned block_x,
                        unsigned block_y, unsigned block_z, unsigned shared_bytes, CUstream stream, void **parameters,
                        void **extra) {
    ENTER_CONTEXT();
    (void)shared_bytes, (void)stream;
    if (function != &kernel) return CUDA_ERROR_INVALID_HANDLE;
    if (!(grid_x && grid_y && grid_z && block_x && block_y && block_z) || !parameters || extra) return CUDA_ERROR_INVALID_VALUE;
    CUdeviceptr words = *(CUdeviceptr *)parameters[0];
    uint64_t count = *(uint64_t *)parameters[1];
    int gpu = current - contexts, number = count >> OFFSET_BITS ? -1 : allocation_at(words, count * sizeof(uint32_t));
    if (number < 0 || allocations[number].gpu != gpu) return CUDA_ERROR_ILLEGAL_ADDRESS;
    bool is_done = step(number, offset_of(words), count, *(uint32_t *)parameters[2]) && put(gpu, "utilisation", "90\n");
    return is_done ? CUDA_SUCCESS : CUDA_ERROR_OPERATING_SYSTEM;
}
