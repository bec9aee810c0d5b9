/* A CUDA program for the tests: it steps the words on each GPU for ever, and checks them all after each step. */
#define _GNU_SOURCE
#include <cuda.h>
#include <fcntl.h>
#include <glob.h>
#include <signal.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <unistd.h>

#define MIB (1 << 20)
#define WORDS_IN_MIB (MIB / sizeof(uint32_t))
#define BLOCK 256
#define MOST_GPUS 16
#define CHECK(call) check(call, #call)

static const char PTX[] = ".version 7.0\n.target sm_75\n.address_size 64\n"
                          ".visible .entry gpun_step(.param .u64 words, .param .u64 count, .param .u32 seed) {\n"
                          "  .reg .pred %p; .reg .b32 %block, %size, %thread, %seed, %word; .reg .b64 %i, %count, %at;\n"
                          "  mov.u32 %block, %ctaid.x; mov.u32 %size, %ntid.x; mov.u32 %thread, %tid.x;\n"
                          "  cvt.u64.u32 %i, %thread; mad.wide.u32 %i, %block, %size, %i;\n"
                          "  ld.param.u64 %count, [count]; setp.ge.u64 %p, %i, %count; @%p ret;\n"
                          "  ld.param.u64 %at, [words]; mad.lo.u64 %at, %i, 4, %at;\n"
                          "  ld.param.u32 %seed, [seed]; cvt.u32.u64 %word, %i; xor.b32 %word, %word, %seed;\n"
                          "  setp.eq.u32 %p, %seed, 0; @%p ld.u32 %word, [%at];\n"
                          "  mad.lo.u32 %word, %word, 1664525, 1013904223; st.u32 [%at], %word; ret;\n"
                          "}\n";

struct gpu {
    CUdevice device;
    CUcontext context;
    CUfunction kernel;
    CUdeviceptr words;
    uint64_t count;
    uint32_t seed;
};

static void check(CUresult result, const char *call) {
    if (!result) return;
    const char *name = NULL;
    cuGetErrorName(result, &name);
    fprintf(stderr, "%s: %s (%d)\n", call, name ? name : "unknown error", (int)result);
    exit(1);
}

static void set_up(struct gpu *gpu, int ordinal, uint64_t mib) {
    CUmodule module;
    gpu->count = mib * WORDS_IN_MIB;
    gpu->seed = 0x9e3779b9u * (ordinal + 1);
    CHECK(cuDeviceGet(&gpu->device, ordinal));
    CHECK(cuDevicePrimaryCtxRetain(&gpu->context, gpu->device));
    CHECK(cuCtxSetCurrent(gpu->context));
    CHECK(cuModuleLoadData(&module, PTX));
    CHECK(cuModuleGetFunction(&gpu->kernel, module, "gpun_step"));
    CHECK(cuMemAlloc(&gpu->words, mib * MIB));
}

static void launch(struct gpu *gpu, uint32_t seed) {
    void *parameters[] = {&gpu->words, &gpu->count, &seed};
    CHECK(cuCtxSetCurrent(gpu->context));
    CHECK(cuLaunchKernel(gpu->kernel, gpu->count / BLOCK, 1, 1, BLOCK, 1, 1, 0, NULL, parameters, NULL));
    CHECK(cuCtxSynchronize());
}

/* All launches so far come to `word * factor + addend`. */
static void verify(const struct gpu *gpu, uint32_t *buffer, uint32_t factor, uint32_t addend) {
    for (uint64_t first = 0; first < gpu->count; first += WORDS_IN_MIB) {
        CHECK(cuMemcpyDtoH(buffer, gpu->words + first * sizeof *buffer, MIB));
        for (uint64_t i = first; i < first + WORDS_IN_MIB; i++) {
            uint32_t expected = ((uint32_t)i ^ gpu->seed) * factor + addend;
            if (buffer[i - first] == expected) continue;
            fprintf(stderr, "wrong word %llu on GPU %d: %08x, not %08x\n", (unsigned long long)i, gpu->device, buffer[i - first],
                    expected);
            exit(1);
        }
    }
}

static void print_uuid(const struct gpu *gpu) {
    CUuuid uuid;
    CHECK(cuDeviceGetUuid(&uuid, gpu->device));
    printf("GPU");
    for (int i = 0; i < 16; i++)
        printf("%s%02x", i == 0 || i == 4 || i == 6 || i == 8 || i == 10 ? "-" : "", (unsigned char)uuid.bytes[i]);
}

static bool has(char **words, const char *word) {
    while (*words && strcmp(*words, word)) words++;
    return *words != NULL;
}

static void sleep_for_ever(void) {
    for (;;) sleep(1);
}

/* Starts a process that opens the driver's device by itself, as NVML does, and says when it has lost it. */
static void start_monitor(void) {
    struct stat opened, now;
    int fd = open("/dev/nvidiactl", O_PATH);
    if (fstat(fd, &opened)) exit(1);
    if (fork()) {
        close(fd);
        return;
    }
    while (!fstat(fd, &now) && now.st_rdev == opened.st_rdev) usleep(20000);
    puts("the monitor has lost its device");
    exit(0);
}

/* Like `nvidia-smi -l`, opens a GPU's device beside CUDA. A checkpoint does not close that. */
static void act_as_nvidia_smi(void) {
    glob_t devices;
    if (prctl(PR_SET_NAME, "nvidia-smi") || glob("/dev/nvidia[0-9]*", 0, NULL, &devices)) exit(1);
    for (size_t i = 0; i < devices.gl_pathc; i++) open(devices.gl_pathv[i], O_PATH);
}

/* Starts a process that has a restore thread, but nothing on a GPU. */
static void start_bystander(bool is_nvidia_smi) {
    int ready[2];
    char byte;
    if (pipe(ready)) exit(1);
    bool is_child = !fork();
    if (is_child) CHECK(cuInit(0));
    if (is_child && is_nvidia_smi) act_as_nvidia_smi();
    close(ready[1]);
    if (read(ready[0], &byte, 1)) exit(1);
    close(ready[0]);
    if (is_child) sleep_for_ever();
}

/* The program has one thread of its own, so any other is the driver's. */
static void report_signal(int signal) {
    const char *text = gettid() == getpid() ? "signal in the program's thread\n" : "signal in the driver's thread\n";
    if (write(STDOUT_FILENO, text, strlen(text)) < 0) _exit(signal);
}

int main(int argc, char **argv) {
    bool is_forking = has(argv, "fork"), is_managed = has(argv, "managed"), is_importing = has(argv, "imported");
    bool is_idle = has(argv, "idle"), is_paged = has(argv, "paged");
    bool has_monitor = has(argv, "monitor"), has_bystander = has(argv, "bystander"), has_smi = has(argv, "smi");
    int modes = is_forking + is_managed + is_importing + is_idle + is_paged + has_monitor + has_bystander + has_smi;
    if (argc != 2 + modes || atoi(argv[1]) < 1) {
        fprintf(stderr, "usage: program MIB [fork] [managed] [paged] [imported] [idle] [monitor] [bystander] [smi]\n");
        return 1;
    }
    if (has_monitor) start_monitor();
    if (has_bystander || has_smi) start_bystander(has_smi);
    signal(SIGUSR2, report_signal);
    struct gpu gpus[MOST_GPUS];
    int count;
    void *buffer;
    CUdeviceptr managed;
    CUmemGenericAllocationHandle imported;
    CHECK(cuInit(0));
    CHECK(cuDeviceGetCount(&count));
    if (count > MOST_GPUS) count = MOST_GPUS;
    for (int i = 0; i < count; i++) {
        set_up(&gpus[i], i, atoi(argv[1]));
        if (!is_idle) launch(&gpus[i], gpus[i].seed);
    }
    CHECK(cuMemAllocHost(&buffer, MIB));
    if (is_managed) CHECK(cuMemAllocManaged(&managed, MIB, CU_MEM_ATTACH_GLOBAL));
    /* A paged optimiser keeps its whole state in managed memory. */
    if (is_paged) CHECK(cuMemAllocManaged(&managed, 256 * MIB, CU_MEM_ATTACH_GLOBAL));
    if (is_importing) CHECK(cuMemImportFromShareableHandle(&imported, NULL, CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR));
    pid_t child = is_forking ? fork() : 1;
    if (child < 0) {
        perror("fork");
        return 1;
    }
    if (!child) sleep_for_ever();
    if (is_idle) {
        puts("idle");
        fflush(stdout);
        sleep_for_ever();
    }
    uint32_t factor = 1664525, addend = 1013904223;
    for (unsigned long step = 1;; step++, usleep(100000)) {
        factor *= 1664525;
        addend = addend * 1664525 + 1013904223;
        for (int i = 0; i < count; i++) {
            launch(&gpus[i], 0);
            verify(&gpus[i], buffer, factor, addend);
        }
        printf("step %lu", step);
        for (int i = 0; i < count; i++) {
            putchar(i ? ',' : ' ');
            print_uuid(&gpus[i]);
        }
        putchar('\n');
        fflush(stdout);
    }
}
