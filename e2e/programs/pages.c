// The job that `cargo xtask survive` moves. It knows what each page of its memory must hold.
//
//   pages hold MIB PERCENT [SHM]  holds memory, SHM percent of it in /dev/shm, and rewrites PERCENT at each SIGUSR1
//   pages files COUNT BYTES       holds files in /tmp
//   pages churn MIB               checks every page at each step, while it forks, remaps and frees memory, and changes
//                                 mapped files in /dev/shm and /tmp
//
// Each step prints `step NUMBER TIME PAUSE REWRITES START`. PAUSE is the longest standstill since the previous step, and
// START the time at which the program began. All times are in seconds by the date, because the other clocks stand still
// with the job. At SIGUSR2 the program checks all its pages and prints `result STEPS`. A wrong page is reported in a
// line that begins with `wrong`, and ends the program.

#define _GNU_SOURCE
#include <fcntl.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#define MIB ((size_t)1 << 20)
#define HUGE_PAGE_BYTES (2 * MIB)
#define LOW_ADDRESS ((uintptr_t)0x10000000)
#define TICKS_PER_STEP 20
#define TICK_US 5000
// A child lives for this many steps, so that most checkpoints find pages that are shared by copy on write.
#define STEPS_PER_CHILD 5

// A mapping, and the seed from which the contents of each of its pages follow. The seed 0 stands for zeros.
struct region {
    const char *name;
    char *bytes;
    size_t pages;
    uint64_t *seeds;
};

// The regions from SHARED on are shared with a child.
enum { PRIVATE, MOVING, HUGE, LOW, SHARED, SHM_NAMED, SHM_DELETED, TMP_FILE, REGION_COUNT };

static struct region regions[REGION_COUNT];
static size_t page_bytes;
static uint64_t random_state = 1;
static double start_time;
static unsigned long steps;
static unsigned long rewrites;
static volatile sig_atomic_t rewrites_requested;
static volatile sig_atomic_t has_to_end;

static void require(int condition, const char *action) {
    if (!condition) {
        perror(action);
        exit(2);
    }
}

// SplitMix64, whose output cannot be compressed.
static uint64_t next_word(uint64_t *state) {
    uint64_t word = *state += 0x9e3779b97f4a7c15;
    word = (word ^ (word >> 30)) * 0xbf58476d1ce4e5b9;
    word = (word ^ (word >> 27)) * 0x94d049bb133111eb;
    return word ^ (word >> 31);
}

static size_t random_below(size_t limit) {
    return next_word(&random_state) % limit;
}

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_REALTIME, &time);
    return (double)time.tv_sec + (double)time.tv_nsec / 1e9;
}

static void *map(void *address, size_t bytes, int flags) {
    void *mapped = mmap(address, bytes, PROT_READ | PROT_WRITE, flags | MAP_ANONYMOUS, -1, 0);
    require(mapped != MAP_FAILED, "cannot map memory");
    return mapped;
}

static void rewrite(struct region *region, size_t first, size_t count) {
    for (size_t page = first; page < first + count; page++) {
        uint64_t *words = (uint64_t *)(region->bytes + page * page_bytes);
        uint64_t state = region->seeds[page] = next_word(&random_state) | 1;
        for (size_t word = 0; word < page_bytes / sizeof *words; word++) {
            words[word] = next_word(&state);
        }
    }
}

static void check(const struct region *region) {
    for (size_t page = 0; page < region->pages; page++) {
        const uint64_t *words = (const uint64_t *)(region->bytes + page * page_bytes);
        uint64_t state = region->seeds[page];
        for (size_t word = 0; word < page_bytes / sizeof *words; word++) {
            if (words[word] != (region->seeds[page] == 0 ? 0 : next_word(&state))) {
                printf("wrong page %zu of the %s memory at step %lu\n", page, region->name, steps);
                exit(1);
            }
        }
    }
}

static void check_all(void) {
    for (int index = 0; index < REGION_COUNT; index++) {
        check(&regions[index]);
    }
}

// Fills the mapping at `start`. The seeds of a shared mapping are shared too.
static void adopt(int index, const char *name, void *start, size_t bytes) {
    size_t pages = bytes / page_bytes;
    uint64_t *seeds = map(NULL, pages * sizeof *seeds, index >= SHARED ? MAP_SHARED : MAP_PRIVATE);
    regions[index] = (struct region){name, start, pages, seeds};
    rewrite(&regions[index], 0, pages);
}

static void adopt_file(int index, const char *path, size_t bytes) {
    int file = open(path, O_RDWR | O_CREAT | O_EXCL, 0600);
    require(file >= 0 && ftruncate(file, (off_t)bytes) == 0, "cannot create a file");
    void *mapped = mmap(NULL, bytes, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    require(mapped != MAP_FAILED && close(file) == 0, "cannot map a file");
    adopt(index, path, mapped, bytes);
}

// Puts half into a file that keeps its name, and half into one that is deleted, as the batches of PyTorch's loaders are.
static void adopt_shm(size_t bytes) {
    adopt_file(SHM_NAMED, "/dev/shm/named", bytes / 2);
    adopt_file(SHM_DELETED, "/dev/shm/deleted", bytes / 2);
    require(unlink("/dev/shm/deleted") == 0, "cannot delete a file");
}

// Maps one more page below the program's other memory. This shifts all later pages in CRIU's images.
static void add_low_page(void) {
    static uint64_t seeds[1024];
    struct region *low = &regions[LOW];
    size_t pages = low->pages;
    if (pages == sizeof seeds / sizeof *seeds) {
        require(munmap(low->bytes, pages * page_bytes) == 0, "cannot unmap memory");
        pages = 0;
    }
    map((char *)LOW_ADDRESS + pages * page_bytes, page_bytes, MAP_PRIVATE | MAP_FIXED_NOREPLACE);
    *low = (struct region){"low", (char *)LOW_ADDRESS, pages + 1, seeds};
    rewrite(low, pages, 1);
}

static void rewrite_some(struct region *region) {
    size_t count = 1 + random_below(region->pages / 16);
    rewrite(region, random_below(region->pages - count + 1), count);
}

// Returns some pages to the kernel, after which they must read as zeros.
static void free_some(struct region *region, int advice) {
    size_t count = 1 + random_below(region->pages / 32);
    size_t first = random_below(region->pages - count + 1);
    require(madvise(region->bytes + first * page_bytes, count * page_bytes, advice) == 0, "cannot free memory");
    memset(region->seeds + first, 0, count * sizeof *region->seeds);
}

// Moves a region to another address, and changes its size to at most `pages_max`.
static void remap(struct region *region, size_t pages_max) {
    size_t pages = pages_max - random_below(pages_max / 2);
    void *target = map(NULL, pages * page_bytes, MAP_PRIVATE);
    int flags = MREMAP_MAYMOVE | MREMAP_FIXED;
    region->bytes = mremap(region->bytes, region->pages * page_bytes, pages * page_bytes, flags, target);
    require(region->bytes != MAP_FAILED, "cannot remap memory");
    if (pages > region->pages) {
        memset(region->seeds + region->pages, 0, (pages - region->pages) * sizeof *region->seeds);
    }
    region->pages = pages;
}

// Maps huge pages: reserved ones if the machine has some, or else transparent ones if it allows them.
static void *map_huge(size_t bytes) {
    void *reserved = mmap(NULL, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_HUGETLB, -1, 0);
    if (reserved != MAP_FAILED) {
        return reserved;
    }
    uintptr_t start = (uintptr_t)map(NULL, bytes + HUGE_PAGE_BYTES, MAP_PRIVATE);
    void *aligned = (void *)((start + HUGE_PAGE_BYTES - 1) / HUGE_PAGE_BYTES * HUGE_PAGE_BYTES);
    madvise(aligned, bytes, MADV_HUGEPAGE);
    return aligned;
}

// Waits for the length of a step, and prints its line.
static void take_step(void) {
    static double last;
    double longest = 0;
    for (int tick = 0; tick < TICKS_PER_STEP; tick++) {
        usleep(TICK_US);
        double time = now();
        if (last != 0 && time - last > longest) {
            longest = time - last;
        }
        last = time;
    }
    printf("step %lu %.3f %.3f %lu %.3f\n", steps++, last, longest, rewrites, start_time);
}

static void hold(size_t bytes, size_t percent, size_t shm_percent) {
    size_t shm_bytes = bytes * shm_percent / 100;
    adopt(PRIVATE, "private", map(NULL, bytes - shm_bytes, MAP_PRIVATE), bytes - shm_bytes);
    if (shm_bytes > 0) {
        adopt_shm(shm_bytes);
    }
    while (!has_to_end) {
        if (rewrites < (unsigned long)rewrites_requested) {
            add_low_page();
            for (int index = 0; index < REGION_COUNT; index++) {
                struct region *held = &regions[index];
                size_t count = held->pages * percent / 100;
                rewrite(held, random_below(held->pages - count + 1), count);
            }
            rewrites++;
        }
        take_step();
    }
}

static void hold_files(size_t count, size_t bytes) {
    for (size_t number = 0; number < count; number++) {
        char path[32];
        snprintf(path, sizeof path, "/tmp/%zu", number);
        FILE *file = fopen(path, "w");
        require(file != NULL, "cannot create a file");
        for (size_t written = 0; written < bytes; written += sizeof(uint64_t)) {
            uint64_t word = next_word(&random_state);
            require(fwrite(&word, sizeof word, 1, file) == 1, "cannot write a file");
        }
        require(fclose(file) == 0, "cannot write a file");
    }
    while (!has_to_end) {
        take_step();
    }
}

// Changes its own copy of the memory, and waits until `parent` is closed. Then it checks all its pages, and writes to
// the shared ones, which the parent checks next.
static void run_child(int parent) {
    random_state = next_word(&random_state);
    rewrite_some(&regions[PRIVATE]);
    rewrite_some(&regions[HUGE]);
    char byte;
    require(read(parent, &byte, 1) == 0, "cannot wait for the parent");
    check_all();
    for (int index = SHARED; index < REGION_COUNT; index++) {
        rewrite_some(&regions[index]);
    }
    exit(0);
}

static void change_memory(size_t moving_pages_max) {
    rewrite_some(&regions[PRIVATE]);
    free_some(&regions[PRIVATE], MADV_DONTNEED);
    remap(&regions[MOVING], moving_pages_max);
    rewrite_some(&regions[MOVING]);
    rewrite_some(&regions[HUGE]);
    for (int index = SHARED; index < REGION_COUNT; index++) {
        rewrite_some(&regions[index]);
        free_some(&regions[index], MADV_REMOVE);
    }
    add_low_page();
}

static void churn(size_t bytes) {
    size_t eighth = (bytes / 8 + HUGE_PAGE_BYTES - 1) / HUGE_PAGE_BYTES * HUGE_PAGE_BYTES;
    adopt(PRIVATE, "private", map(NULL, 4 * eighth, MAP_PRIVATE), 4 * eighth);
    adopt(MOVING, "moving", map(NULL, eighth, MAP_PRIVATE), eighth);
    adopt(HUGE, "huge", map_huge(eighth), eighth);
    adopt(SHARED, "shared", map(NULL, eighth, MAP_SHARED), eighth);
    adopt_shm(eighth);
    adopt_file(TMP_FILE, "/tmp/mapped", 2 * eighth);
    while (!has_to_end) {
        int ends[2];
        require(pipe(ends) == 0, "cannot make a pipe");
        pid_t child = fork();
        require(child >= 0, "cannot fork");
        if (child == 0) {
            close(ends[1]);
            run_child(ends[0]);
        }
        close(ends[0]);
        for (int step = 0; step < STEPS_PER_CHILD; step++) {
            check_all();
            change_memory(eighth / page_bytes);
            take_step();
        }
        close(ends[1]);
        int status;
        require(waitpid(child, &status, 0) == child, "cannot wait for the child");
        if (status != 0) {
            printf("wrong status %d of the child at step %lu\n", status, steps);
            exit(1);
        }
    }
}

static void note_signal(int number) {
    if (number == SIGUSR1) {
        rewrites_requested++;
    } else {
        has_to_end = 1;
    }
}

int main(int count, char **arguments) {
    page_bytes = (size_t)sysconf(_SC_PAGESIZE);
    start_time = now();
    setvbuf(stdout, NULL, _IOLBF, 0);
    struct sigaction action = {.sa_handler = note_signal, .sa_flags = SA_RESTART};
    sigaction(SIGUSR1, &action, NULL);
    sigaction(SIGUSR2, &action, NULL);

    if ((count == 4 || count == 5) && strcmp(arguments[1], "hold") == 0) {
        size_t shm_percent = count == 5 ? strtoul(arguments[4], NULL, 10) : 0;
        hold(strtoul(arguments[2], NULL, 10) * MIB, strtoul(arguments[3], NULL, 10), shm_percent);
    } else if (count == 4 && strcmp(arguments[1], "files") == 0) {
        hold_files(strtoul(arguments[2], NULL, 10), strtoul(arguments[3], NULL, 10));
    } else if (count == 3 && strcmp(arguments[1], "churn") == 0) {
        churn(strtoul(arguments[2], NULL, 10) * MIB);
    } else {
        fputs("usage: pages hold MIB PERCENT [SHM] | files COUNT BYTES | churn MIB\n", stderr);
        return 2;
    }
    check_all();
    printf("result %lu\n", steps);
    return 0;
}
