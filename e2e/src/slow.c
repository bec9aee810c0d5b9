/* Loaded before the C library: a sync takes a second longer while the file that GPUN_TEST_SLOW names is there. */
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int synced(long call, int file) {
    const char *mark = getenv("GPUN_TEST_SLOW");
    if (mark && access(mark, F_OK) == 0) {
        sleep(1);
    }
    return (int)syscall(call, file);
}

int fsync(int file) {
    return synced(SYS_fsync, file);
}

int fdatasync(int file) {
    return synced(SYS_fdatasync, file);
}
