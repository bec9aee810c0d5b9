/* The double of libcuda, as the node's own processes use it: cuInit on the host, and cuCheckpointProcess*. */
#define _GNU_SOURCE
#include <dirent.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <signal.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <sys/sysmacros.h>
#include <unistd.h>

#include "mailbox.h"

#define AT(field) (MAILBOX_ADDRESS + (off_t)offsetof(struct mailbox, field))
#define ARGS_SIZE 64

static const char *const CALL_NAMES[] = {"init", "thread", "state", "lock", "checkpoint", "restore", "unlock"};
static bool is_initialised;

static const char *text_of(const struct machine *machine, int section, const char *key) {
    const char *text = machine_text(machine, section, key);
    return text ? text : "";
}

bool describe_gpu(const struct machine *machine, int section, struct gpu *gpu) {
    snprintf(gpu->uuid, sizeof gpu->uuid, "%s", text_of(machine, section, "uuid"));
    snprintf(gpu->name, sizeof gpu->name, "%s", text_of(machine, section, "name"));
    snprintf(gpu->pci, sizeof gpu->pci, "%s", text_of(machine, section, "pci"));
    snprintf(gpu->machine, sizeof gpu->machine, "%s", machine_name(machine));
    snprintf(gpu->driver, sizeof gpu->driver, "%s", text_of(machine, 0, "driver"));
    gpu->minor = machine_number(machine, section, "minor", -1);
    gpu->device_id = machine_number(machine, section, "device_id", 0);
    return !machine_is_mig(machine, section) && !machine_number(machine, section, "lost", 0);
}

CUuuid parse_uuid(const char *text) {
    CUuuid uuid = {0};
    const char *at = strchr(text, '-');
    for (size_t i = 0; at && i < sizeof uuid.bytes; i++, at += 2) {
        at += *at == '-';
        if (strlen(at) < 2) break;
        uuid.bytes[i] = (char)strtol((char[]){at[0], at[1], 0}, NULL, 16);
    }
    return uuid;
}

static bool is_same(CUuuid a, CUuuid b) { return !memcmp(&a, &b, sizeof a); }

int find_gpu(const struct machine *machine, CUuuid uuid, struct gpu *gpu) {
    for (int section = 1; section <= machine_sections(machine); section++)
        if (describe_gpu(machine, section, gpu) && is_same(parse_uuid(gpu->uuid), uuid)) return section;
    return 0;
}

uint64_t free_bytes(const struct machine *machine, int section) {
    struct context contexts[64];
    /* A GPU without a size of its own shares the host's memory. */
    long long left = MIB * (machine_number(machine, section, "memory_mib", INT_MAX) -
                            machine_number(machine, section, "reserved_mib", 0) -
                            machine_number(machine, section, "used_mib", 0));
    for (size_t n = contexts_on(text_of(machine, section, "uuid"), contexts, 64); n--;) left -= contexts[n].bytes;
    return left > 0 ? left : 0;
}

__attribute__((format(printf, 2, 3))) static void append(const char *path, const char *format, ...) {
    int fd = open(path, O_WRONLY | O_APPEND | O_CREAT | O_CLOEXEC, 0666);
    if (fd < 0) return;
    fchmod(fd, 0666);
    va_list values;
    va_start(values, format);
    vdprintf(fd, format, values);
    va_end(values);
    close(fd);
}

static const char *in_machine(const struct machine *machine, const char *name, char path[PATH_MAX]) {
    snprintf(path, PATH_MAX, "%s/machines/%s/%s", WORLD, machine_name(machine), name);
    return path;
}

static bool has_fault(const struct machine *machine, const char *fault, enum call call) {
    return !strcmp(text_of(machine, 0, fault), CALL_NAMES[call]);
}

static void die_once(const struct machine *machine, const char *fault, enum call call) {
    char path[PATH_MAX];
    if (has_fault(machine, fault, call) && !mknod(in_machine(machine, "died", path), S_IFREG | 0666, 0)) raise(SIGKILL);
}

static CUresult faults_before(const struct machine *machine, enum call call) {
    while (has_fault(machine, "hang_in", call)) pause();
    die_once(machine, "die_in", call);
    return has_fault(machine, "fail_in", call) ? CUDA_ERROR_UNKNOWN : CUDA_SUCCESS;
}

/* What cuInit answers to a process that sees only the GPU with this UUID. */
static CUresult init_of_one(const struct machine *machine, const char *uuid) {
    for (int section = 1; section <= machine_sections(machine); section++) {
        if (strcmp(text_of(machine, section, "uuid"), uuid)) continue;
        while (machine_number(machine, section, "cuda_hangs", 0)) pause();
        return machine_number(machine, section, "lost", 0) ? CUDA_ERROR_NO_DEVICE : CUDA_SUCCESS;
    }
    return CUDA_ERROR_NO_DEVICE;
}

CUresult init_on_host(const struct machine *machine) {
    const char *mask = getenv("CUDA_VISIBLE_DEVICES");
    CUresult fault = machine_number(machine, 0, "cuda_init", CUDA_SUCCESS);
    if (fault) return fault;
    if (mask) return init_of_one(machine, mask);
    fault = faults_before(machine, CALL_INIT);
    if (fault) return fault;
    if (!machine_sections(machine)) return CUDA_ERROR_NO_DEVICE;
    char path[PATH_MAX];
    if (!mkdir(in_machine(machine, "dev", path), 0777)) chmod(path, 0777);
    for (int minor = 0; minor < 2; minor++) {
        in_machine(machine, minor ? "dev/nvidia-uvm-tools" : "dev/nvidia-uvm", path);
        if (!mknod(path, S_IFCHR, makedev(machine_number(machine, 0, "uvm_major", 511), minor))) chmod(path, 0666);
    }
    is_initialised = true;
    die_once(machine, "die_after", CALL_INIT);
    return CUDA_SUCCESS;
}

/* The id that the task `folder`/`id` has in its own pid namespace, or 0. */
static pid_t inner_id(const char *folder, pid_t id) {
    char path[PATH_MAX], line[512];
    snprintf(path, sizeof path, "%s/%d/status", folder, id);
    FILE *status = fopen(path, "re");
    if (!status) return 0;
    pid_t inner = 0;
    while (!inner && fgets(line, sizeof line, status))
        if (!strncmp(line, "NSpid:\t", 7)) inner = atoi(strrchr(line, '\t'));
    fclose(status);
    return inner;
}

/* The next entry whose name is a number, or 0. */
static pid_t next_id(DIR *folder) {
    for (const struct dirent *entry; folder && (entry = readdir(folder));)
        if (atoi(entry->d_name)) return atoi(entry->d_name);
    return 0;
}

struct target {
    pid_t pid;
    int memory;
    struct mailbox box;
};

static bool peek(struct target *target) {
    return pread(target->memory, &target->box, sizeof target->box, MAILBOX_ADDRESS) == sizeof target->box;
}

static bool poke(const struct target *target, const void *bytes, size_t size, off_t at) {
    return pwrite(target->memory, bytes, size, at) == (ssize_t)size;
}

/* `detach` must follow, whatever the result. */
static CUresult attach(struct target *target, pid_t pid) {
    char path[64];
    snprintf(path, sizeof path, "/proc/%d/mem", pid);
    target->pid = pid;
    target->memory = open(path, O_RDWR | O_CLOEXEC);
    if (target->memory < 0) return CUDA_ERROR_OPERATING_SYSTEM;
    errno = 0;
    if (!peek(target)) return errno == EIO ? CUDA_ERROR_NOT_INITIALIZED : CUDA_ERROR_OPERATING_SYSTEM;
    bool has_cuda = target->box.magic == MAILBOX_MAGIC && target->box.pid == inner_id("/proc", pid);
    return has_cuda ? CUDA_SUCCESS : CUDA_ERROR_NOT_INITIALIZED;
}

static void detach(const struct target *target) {
    if (target->memory >= 0) close(target->memory);
}

/* False if the process is gone. */
static bool await_answer(struct target *target) {
    for (; peek(target); nap())
        if (!target->box.is_pending) return peek(target); /* The first copy may be older in parts than its flag. */
    return false;
}

static CUresult find_thread(const struct target *target, int *thread) {
    char path[64];
    snprintf(path, sizeof path, "/proc/%d/task", target->pid);
    DIR *tasks = opendir(path);
    if (!tasks) return CUDA_ERROR_OPERATING_SYSTEM;
    while ((*thread = next_id(tasks)) && inner_id(path, *thread) != target->box.thread) continue;
    closedir(tasks);
    return *thread ? CUDA_SUCCESS : CUDA_ERROR_OPERATING_SYSTEM;
}

static ino_t namespace_of(pid_t pid) {
    char path[64];
    struct stat status;
    snprintf(path, sizeof path, "/proc/%d/ns/pid", pid);
    return stat(path, &status) ? 0 : status.st_ino;
}

static void check_all_are_restored(const struct machine *machine, pid_t unlocked) {
    ino_t namespace = namespace_of(unlocked);
    DIR *processes = opendir("/proc");
    if (!processes) return;
    for (pid_t pid; (pid = next_id(processes));) {
        if (namespace_of(pid) != namespace) continue;
        struct target other;
        if (!attach(&other, pid) && other.box.state == CU_PROCESS_STATE_CHECKPOINTED)
            append(IN_WORLD("violations"), "%s unlock %d while %d is checkpointed\n", machine_name(machine), unlocked, pid);
        detach(&other);
    }
    closedir(processes);
}

/* Changes `uuid` to its successor. False if there are pairs, but none for it. */
static bool follow_pairs(const CUcheckpointRestoreArgs *args, CUuuid *uuid) {
    if (!args || !args->gpuPairsCount) return true;
    for (unsigned i = 0; args->gpuPairs && i < args->gpuPairsCount; i++)
        if (is_same(args->gpuPairs[i].oldUuid, *uuid)) {
            *uuid = args->gpuPairs[i].newUuid;
            return true;
        }
    return false;
}

static CUresult plan_restore(const struct machine *machine, const struct mailbox *box, const CUcheckpointRestoreArgs *args,
                             struct request *request) {
    bool fits = true;
    for (int i = 0; i < box->gpu_count; i++) {
        const struct gpu *from = &box->gpus[i];
        struct gpu *to = &request->gpus[i];
        CUuuid uuid = parse_uuid(from->uuid);
        int section = follow_pairs(args, &uuid) ? find_gpu(machine, uuid, to) : 0;
        if (!section) return CUDA_ERROR_INVALID_VALUE;
        if (!is_initialised && !machine_number(machine, section, "persistence", 0)) return CUDA_ERROR_NOT_INITIALIZED;
        if (strcmp(from->driver, to->driver)) return CUDA_ERROR_SYSTEM_DRIVER_MISMATCH;
        if (strcmp(from->name, to->name) || from->device_id != to->device_id) return CUDA_ERROR_INVALID_VALUE;
        if (machine_number(machine, section, "mig_mode", 0)) return CUDA_ERROR_NOT_SUPPORTED;
        for (int earlier = 0; earlier < i; earlier++)
            if (request->gpus[earlier].minor == to->minor) return CUDA_ERROR_INVALID_VALUE;
        fits &= box->bytes[i] <= free_bytes(machine, section);
    }
    request->is_refusal_fatal = !fits;
    return fits ? CUDA_SUCCESS : CUDA_ERROR_OUT_OF_MEMORY;
}

static void wait_while_held(const struct machine *machine, enum call call) {
    char path[PATH_MAX];
    if (!has_fault(machine, "wait_in", call)) return;
    mknod(in_machine(machine, "waiting", path), S_IFREG | 0666, 0);
    for (bool is_held = true; is_held; nap()) {
        struct machine *now = machine_named(machine_name(machine));
        is_held = now && has_fault(now, "wait_in", call);
        machine_free(now);
    }
    unlink(path);
}

static CUresult ask_thread(const struct machine *machine, struct target *target, enum call call, const void *args,
                           CUresult fault) {
    struct request request = {.call = call, .refusal = fault};
    request.is_refusal_fatal = fault && (call == CALL_CHECKPOINT || call == CALL_RESTORE);
    if (call == CALL_LOCK && args) request.timeout_ms = ((const CUcheckpointLockArgs *)args)->timeoutMs;
    if (call == CALL_LOCK && !request.timeout_ms)
        append(IN_WORLD("violations"), "%s lock %d without a timeout\n", machine_name(machine), target->pid);

    /* Living callers take turns, so a request that is pending now is that of a dead one. */
    const bool yes = true, no = false;
    flock(target->memory, LOCK_EX);
    if (!poke(target, &yes, 1, AT(request.is_abandoned)) || !await_answer(target)) return CUDA_ERROR_OPERATING_SYSTEM;
    if (call == CALL_RESTORE && !fault) request.refusal = plan_restore(machine, &target->box, args, &request);
    bool is_stale = target->box.is_unread && machine_number(machine, 0, "stale_answers", 0);
    CUresult result_before = target->box.result;
    enum call call_before = target->box.request.call;
    if (!poke(target, &request, sizeof request, AT(request)) || !poke(target, &yes, 1, AT(is_unread)) ||
        !poke(target, &yes, 1, AT(is_pending)) || !await_answer(target))
        return CUDA_ERROR_OPERATING_SYSTEM;
    wait_while_held(machine, call);
    if (is_stale) {
        /* Only the answer to GetState holds a state. */
        if (call_before != CALL_STATE) target->box.state = CU_PROCESS_STATE_RUNNING;
        return result_before;
    }
    poke(target, &no, 1, AT(is_unread));
    if (call == CALL_UNLOCK && !target->box.result) check_all_are_restored(machine, target->pid);
    return target->box.result;
}

/* The library's version is the end of its file's name. The kernel's is `driver`. */
static bool is_of_another_version(const struct machine *machine) {
    static const char NAME[] = "/libcuda.so.";
    char path[PATH_MAX];
    Dl_info library;
    const char *name = dladdr(NAME, &library) && realpath(library.dli_fname, path) ? strstr(path, NAME) : NULL;
    return name && strcmp(name + strlen(NAME), "1") && strcmp(name + strlen(NAME), text_of(machine, 0, "driver"));
}

static CUresult call_process(const struct machine *machine, enum call call, pid_t pid, void *args) {
    if (is_of_another_version(machine)) return CUDA_ERROR_SYSTEM_DRIVER_MISMATCH;
    CUresult fault = faults_before(machine, call);
    struct target target;
    CUresult result = attach(&target, pid);
    if (!result) result = call == CALL_THREAD ? find_thread(&target, args) : ask_thread(machine, &target, call, args, fault);
    if (!result && call == CALL_STATE) *(CUprocessState *)args = target.box.state;
    detach(&target);
    return result;
}

static CUresult logged(enum call call, pid_t pid, void *args, bool is_valid) {
    struct machine *machine = machine_here();
    if (!machine) return CUDA_ERROR_NOT_SUPPORTED;
    CUresult result = is_valid ? call_process(machine, call, pid, args) : CUDA_ERROR_INVALID_VALUE;
    append(IN_WORLD("calls"), "%s %s %d %d\n", machine_name(machine), CALL_NAMES[call], pid, result);
    die_once(machine, "die_after", call);
    machine_free(machine);
    return result;
}

/* By offset, as the fields that newer headers name are still reserved for the drivers that this stands for. */
static bool is_zero_from(const void *args, size_t offset) {
    static const char zeros[ARGS_SIZE] = {0};
    return !args || !memcmp((const char *)args + offset, zeros, ARGS_SIZE - offset);
}

CUresult cuCheckpointProcessGetRestoreThreadId(int pid, int *tid) { return logged(CALL_THREAD, pid, tid, tid != NULL); }

CUresult cuCheckpointProcessGetState(int pid, CUprocessState *state) { return logged(CALL_STATE, pid, state, state != NULL); }

CUresult cuCheckpointProcessLock(int pid, CUcheckpointLockArgs *args) {
    return logged(CALL_LOCK, pid, args, is_zero_from(args, offsetof(CUcheckpointLockArgs, reserved0)));
}

CUresult cuCheckpointProcessCheckpoint(int pid, CUcheckpointCheckpointArgs *args) {
    return logged(CALL_CHECKPOINT, pid, args, is_zero_from(args, 0));
}

CUresult cuCheckpointProcessRestore(int pid, CUcheckpointRestoreArgs *args) {
    size_t reserved = offsetof(CUcheckpointRestoreArgs, gpuPairsCount) + sizeof(unsigned);
    return logged(CALL_RESTORE, pid, args, is_zero_from(args, reserved));
}

CUresult cuCheckpointProcessUnlock(int pid, CUcheckpointUnlockArgs *args) {
    return logged(CALL_UNLOCK, pid, args, is_zero_from(args, 0));
}
