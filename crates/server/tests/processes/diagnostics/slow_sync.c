// Makes fdatasync take 400 ms longer while the file that SLOW_SYNC_WHILE names exists.
#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

int fdatasync(int fd) {
    if (access(getenv("SLOW_SYNC_WHILE"), F_OK) == 0) usleep(400000);
    return syscall(SYS_fdatasync, fd);
}
