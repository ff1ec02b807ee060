/* For LD_PRELOAD: counts each fsync and fdatasync, and makes it slower. The file that $SLOW_SYNCS names has both numbers. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

static volatile struct { uint64_t syncs, microseconds; } *disk;

__attribute__((constructor)) static void map_file(void) {
    int file = open(getenv("SLOW_SYNCS"), O_RDWR);
    disk = mmap(NULL, sizeof *disk, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (disk == MAP_FAILED) abort();
    close(file);
}

static int slowly(long call, int file) {
    __sync_fetch_and_add(&disk->syncs, 1);
    if (disk->microseconds) usleep(disk->microseconds);
    return syscall(call, file);
}

int fsync(int file) { return slowly(SYS_fsync, file); }
int fdatasync(int file) { return slowly(SYS_fdatasync, file); }
