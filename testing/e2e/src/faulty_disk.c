// Preloaded into a store by faulty_disk.rs. While the link $DISK_FAULTS/KIND exists, calls of that kind take as many
// milliseconds as its target says. With a target of -N, every Nth fails with EIO.
#define _GNU_SOURCE
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

static long now_ms(void) {
  struct timespec now;
  clock_gettime(CLOCK_MONOTONIC, &now);
  return now.tv_sec * 1000 + now.tv_nsec / 1000000;
}

static int fails(const char *kind) {
  static _Atomic long calls;
  char path[4096];
  snprintf(path, sizeof path, "%s/%s", getenv("DISK_FAULTS"), kind);
  for (long began = now_ms();; usleep(250000)) {
    char target[32] = "";
    if (readlink(path, target, sizeof target - 1) < 0) return 0;
    if (atol(target) < 0) return ++calls % atol(target) == 0 && (errno = EIO);
    if (now_ms() - began >= atol(target)) return 0;
  }
}

int fsync(int fd) { return fails("Sync") ? -1 : syscall(SYS_fsync, fd); }

int fdatasync(int fd) { return fails("Sync") ? -1 : syscall(SYS_fdatasync, fd); }

ssize_t pwrite64(int fd, const void *from, size_t count, off64_t at) {
  return fails("Write") ? -1 : syscall(SYS_pwrite64, fd, from, count, at);
}

static int is_background(void) {
  char thread[16] = "";
  prctl(PR_GET_NAME, thread);
  return strstr(thread, "rocksdb") != NULL;
}

ssize_t write(int fd, const void *from, size_t count) {
  return is_background() && fails("BackgroundWrite") ? -1 : syscall(SYS_write, fd, from, count);
}

ssize_t pread64(int fd, void *to, size_t count, off64_t at) {
  int is_probe = count == 4096 && at % 4096 == 0;
  const char *kind = is_probe ? "ProbeRead" : is_background() ? "BackgroundRead" : "Read";
  return at > 0 && fails(kind) ? -1 : syscall(SYS_pread64, fd, to, count, at);
}

ssize_t pread(int fd, void *to, size_t count, off_t at) { return pread64(fd, to, count, at); }

// The page cache has nothing, so that every read of a table reaches the disk.
ssize_t preadv64v2(int fd, const struct iovec *to, int count, off64_t at, int flags) {
  errno = EAGAIN;
  return -1;
}

ssize_t preadv2(int fd, const struct iovec *to, int count, off_t at, int flags) { return preadv64v2(fd, to, count, at, flags); }
