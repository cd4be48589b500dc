/* Preloaded into a node, it delays the calls that reach its disk. See disk_delay.rs. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

static constexpr int STEP_MILLIS = 25;

static volatile struct control {
    uint32_t millis, includes_writes, delayed_calls;
} *control;
static dev_t device;

[[gnu::constructor]] static void map_control_file()
{
    const char *file = getenv("DISK_DELAY_CONTROL"), *mount = getenv("DISK_DELAY_MOUNT");
    struct stat disk;
    if (!file || !mount || stat(mount, &disk))
        return;
    device = disk.st_dev;

    int fd = open(file, O_RDWR | O_CLOEXEC);
    void *mapped = mmap(nullptr, sizeof *control, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    close(fd);
    if (mapped != MAP_FAILED)
        control = mapped;
}

static void delay(int fd, bool is_write)
{
    struct stat file;
    if (!control || !control->millis || (is_write && !control->includes_writes))
        return;
    if (fstat(fd, &file) || file.st_dev != device)
        return;

    __sync_fetch_and_add(&control->delayed_calls, 1);
    struct timespec step = {0, STEP_MILLIS * 1000 * 1000};
    for (uint64_t waited = 0; waited < control->millis; waited += STEP_MILLIS)
        syscall(SYS_nanosleep, &step, nullptr);
}

int fsync(int fd)
{
    delay(fd, false);
    return syscall(SYS_fsync, fd);
}

int fdatasync(int fd)
{
    delay(fd, false);
    return syscall(SYS_fdatasync, fd);
}

ssize_t write(int fd, const void *data, size_t size)
{
    delay(fd, true);
    return syscall(SYS_write, fd, data, size);
}

ssize_t writev(int fd, const struct iovec *parts, int count)
{
    delay(fd, true);
    return syscall(SYS_writev, fd, parts, count);
}

ssize_t pwrite64(int fd, const void *data, size_t size, off64_t offset)
{
    delay(fd, true);
    return syscall(SYS_pwrite64, fd, data, size, offset);
}
