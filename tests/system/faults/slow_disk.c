/* Preloaded into a node, it delays each sync by the milliseconds in the file sync-delay
 * of the node's working directory. */
#define _GNU_SOURCE
#include <stdio.h>
#include <sys/syscall.h>
#include <unistd.h>

static int delay() {
    int milliseconds = 0;
    FILE *file = fopen("sync-delay", "r");
    if (file) {
        if (fscanf(file, "%d", &milliseconds) != 1) milliseconds = 0;
        fclose(file);
    }
    return milliseconds;
}

/* The file is read again while the sync waits, so that removing it ends a long delay. */
int fdatasync(int fd) {
    for (int waited = 0; waited < delay(); waited += 20) usleep(20000);
    return syscall(SYS_fdatasync, fd);
}
