/* A disk on which every sync takes 25 ms more. Nothing is lost, so every check has to stay valid. */
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static int slowly(long call, int fd)
{
    struct timespec pause = {0, 25 * 1000 * 1000};
    syscall(SYS_nanosleep, &pause, nullptr);
    return syscall(call, fd);
}

int fdatasync(int fd) { return slowly(SYS_fdatasync, fd); }

int fsync(int fd) { return slowly(SYS_fsync, fd); }
