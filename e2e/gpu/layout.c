/* Prints as JSON how cuda.h lays out the arguments of the checkpoint calls. */
#include <cuda.h>
#include <stddef.h>
#include <stdio.h>

#define SIZE(type) {#type, sizeof(type)}
#define OFFSET(type, field) {#type "." #field, offsetof(type, field)}

static const struct {
    const char *name;
    size_t bytes;
} FACTS[] = {
    SIZE(CUcheckpointLockArgs),
    SIZE(CUcheckpointCheckpointArgs),
    SIZE(CUcheckpointRestoreArgs),
    SIZE(CUcheckpointUnlockArgs),
    SIZE(CUcheckpointGpuPair),
    OFFSET(CUcheckpointLockArgs, timeoutMs),
    OFFSET(CUcheckpointRestoreArgs, gpuPairs),
    OFFSET(CUcheckpointRestoreArgs, gpuPairsCount),
    OFFSET(CUcheckpointGpuPair, oldUuid),
    OFFSET(CUcheckpointGpuPair, newUuid),
};

int main(void) {
    for (size_t i = 0; i < sizeof FACTS / sizeof *FACTS; i++)
        printf("%s\n  \"%s\": %zu", i ? "," : "{", FACTS[i].name, FACTS[i].bytes);
    puts("\n}");
    return 0;
}
