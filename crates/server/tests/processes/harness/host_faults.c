/* A preloaded library that makes the disk of a process slow and its wall clock wrong.
 *
 * HOST_FAULTS names a file with two 64-bit numbers, which the test changes while the process runs:
 * the milliseconds that each sync takes longer, and the seconds by which the clock is ahead. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define STEP_MS 10

struct faults {
    int64_t sync_delay_ms;
    int64_t clock_error_s;
};

static const volatile struct faults *faults;
static int (*next_fsync)(int);
static int (*next_fdatasync)(int);
static int (*next_clock_gettime)(clockid_t, struct timespec *);

__attribute__((constructor)) static void start(void) {
    next_fsync = dlsym(RTLD_NEXT, "fsync");
    next_fdatasync = dlsym(RTLD_NEXT, "fdatasync");
    int fd = syscall(SYS_openat, AT_FDCWD, getenv("HOST_FAULTS"), O_RDONLY);
    void *mapped = mmap(NULL, sizeof *faults, PROT_READ, MAP_SHARED, fd, 0);
    if (mapped == MAP_FAILED) abort();
    syscall(SYS_close, fd);
    faults = mapped;
    next_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
}

/* A delay that is taken back also ends for the syncs that are waiting. */
static void delay(void) {
    for (int64_t ms = 0; ms < faults->sync_delay_ms; ms += STEP_MS) usleep(STEP_MS * 1000);
}

int fsync(int fd) {
    delay();
    return next_fsync(fd);
}

int fdatasync(int fd) {
    delay();
    return next_fdatasync(fd);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    /* An allocator may read the time before the constructor has run. */
    if (!next_clock_gettime) return syscall(SYS_clock_gettime, clock, time);
    int result = next_clock_gettime(clock, time);
    if (result == 0 && clock == CLOCK_REALTIME) time->tv_sec += faults->clock_error_s;
    return result;
}
