// Preloaded into a node, so that a test can set its wall clock, stall its disk and cut its power.
// `machine.rs` owns the files in $TEST_MACHINE_DIR and describes them.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <netdb.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

struct control {
    int64_t clock_offset_s;
    int64_t sync_delay_ms;
    int64_t starts;
    int64_t monotonic_lag_s;
    int64_t delayed_calls;
    int64_t call_delay_ms;
    int64_t lookup_ms;
    int64_t reads_fail;
};

// The bits of `delayed_calls`.
enum { SYNCS = 1, WRITES = 2, READS = 4, RENAMES = 8 };

static volatile struct control *control;
static int journal = -1;
static char boot_id_path[PATH_MAX];
static int (*libc_clock_gettime)(clockid_t, struct timespec *);

static int open_file(const char *path, int flags, mode_t mode) {
    return syscall(SYS_openat, AT_FDCWD, path, flags, mode);
}

static void require(int is_met, const char *what) {
    if (!is_met) {
        perror(what);
        abort();
    }
}

__attribute__((constructor)) static void attach(void) {
    const char *dir = getenv("TEST_MACHINE_DIR");
    require(dir != NULL, "TEST_MACHINE_DIR");
    char path[PATH_MAX];
    snprintf(boot_id_path, sizeof boot_id_path, "%s/boot_id", dir);
    snprintf(path, sizeof path, "%s/journal", dir);
    journal = open_file(path, O_WRONLY | O_APPEND | O_CLOEXEC, 0);
    require(journal >= 0, path);
    snprintf(path, sizeof path, "%s/control", dir);
    int fd = open_file(path, O_RDWR | O_CLOEXEC, 0);
    void *mapped = mmap(NULL, sizeof *control, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    require(mapped != MAP_FAILED, path);
    close(fd);
    libc_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
    control = mapped;
    control->starts++;
}

// gettimeofday stays as it is: only the allocator calls it, for deadlines that the kernel checks.
int clock_gettime(clockid_t clock, struct timespec *now) {
    if (control == NULL) {
        return syscall(SYS_clock_gettime, clock, now);
    }
    int result = libc_clock_gettime(clock, now);
    if (result == 0 && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE)) {
        now->tv_sec += control->clock_offset_s;
    } else if (result == 0 && clock == CLOCK_MONOTONIC) {
        now->tv_sec -= control->monotonic_lag_s;
    }
    return result;
}

static void sleep_ms(int64_t ms) {
    struct timespec left = {ms / 1000, ms % 1000 * 1000000};
    while (ms > 0 && nanosleep(&left, &left) != 0 && errno == EINTR) {
    }
}

// Blocks for as long as this kind of call is delayed.
static void hold(int call) {
    const int64_t step_ms = 20;
    int64_t waited_ms = 0;
    while (control != NULL && (control->delayed_calls & call) && waited_ms < control->call_delay_ms) {
        sleep_ms(step_ms);
        waited_ms += step_ms;
    }
}

ssize_t pwrite64(int fd, const void *bytes, size_t size, off64_t offset) {
    hold(WRITES);
    return syscall(SYS_pwrite64, fd, bytes, size, offset);
}

ssize_t pread64(int fd, void *bytes, size_t size, off64_t offset) {
    hold(READS);
    if (control != NULL && control->reads_fail) {
        errno = EIO;
        return -1;
    }
    return syscall(SYS_pread64, fd, bytes, size, offset);
}

int rename(const char *from, const char *to) {
    hold(RENAMES);
    return renameat(AT_FDCWD, from, AT_FDCWD, to);
}

// The machine's name server never answers for the host `silent`.
int getaddrinfo(const char *host, const char *service, const struct addrinfo *hints,
                struct addrinfo **found) {
    while (host != NULL && strcmp(host, "silent") == 0) {
        pause();
    }
    sleep_ms(control->lookup_ms);
    __typeof__(getaddrinfo) *libc_getaddrinfo = dlsym(RTLD_NEXT, "getaddrinfo");
    return libc_getaddrinfo(host, service, hints, found);
}

static int is_regular(int fd, struct stat *file) {
    return control != NULL && fstat(fd, file) == 0 && S_ISREG(file->st_mode);
}

// Records have a size that divides a page, so a kill cannot tear one.
static void record(const char *event, const struct stat *file) {
    char line[65];
    snprintf(line, sizeof line, "%-21s %20ju %20jd\n", event, (uintmax_t)file->st_ino,
             (intmax_t)file->st_size);
    require(write(journal, line, 64) == 64, "journal");
}

// A sync covers only what was written before it began.
static int sync_file(long call, int fd) {
    struct stat before;
    if (!is_regular(fd, &before)) {
        hold(SYNCS);
        if (control != NULL && fstat(fd, &before) == 0) {
            record("synced-directory", &before);
        }
        return syscall(call, fd);
    }
    sleep_ms(control->sync_delay_ms);
    hold(SYNCS);
    int result = syscall(call, fd);
    if (result == 0) {
        record("synced", &before);
    }
    return result;
}

int fsync(int fd) { return sync_file(SYS_fsync, fd); }

int fdatasync(int fd) { return sync_file(SYS_fdatasync, fd); }

int ftruncate64(int fd, off64_t len) {
    int result = syscall(SYS_ftruncate, fd, len);
    struct stat file;
    if (result == 0 && is_regular(fd, &file)) {
        record("truncated", &file);
    }
    return result;
}

int open64(const char *path, int flags, ...) {
    mode_t mode = 0;
    if ((flags & O_CREAT) != 0 || (flags & O_TMPFILE) == O_TMPFILE) {
        va_list rest;
        va_start(rest, flags);
        mode = va_arg(rest, mode_t);
        va_end(rest);
    }
    if (control != NULL && strcmp(path, "/proc/sys/kernel/random/boot_id") == 0) {
        path = boot_id_path;
    }
    int fd = open_file(path, flags, mode);
    // A new file may have the inode of a deleted one.
    struct stat file;
    if (fd >= 0 && (flags & (O_CREAT | O_TRUNC)) != 0 && is_regular(fd, &file)) {
        record("truncated", &file);
    }
    return fd;
}
