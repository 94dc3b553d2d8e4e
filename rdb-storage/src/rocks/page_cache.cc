// A RocksDB file system whose reads can be limited to the page cache. page_cache.rs has the reasons and the interface.

#include <fcntl.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <unistd.h>

#include <atomic>
#include <cerrno>
#include <memory>
#include <string>
#include <system_error>
#include <utility>

#include "rocksdb/env.h"
#include "rocksdb/file_system.h"

// The handle of RocksDB's C interface, which has no function that wraps an Env.
struct rocksdb_env_t {
  rocksdb::Env* rep;
  bool is_default;
};

namespace {

using rocksdb::IODebugContext;
using rocksdb::IOOptions;
using rocksdb::IOStatus;

// A larger block takes too long to copy and decompress on a worker.
constexpr size_t kMaxBytesWithoutWaiting = size_t{64} << 10;

thread_local bool may_wait = true;
thread_local bool has_rejected = false;
thread_local uint64_t waits = 0;
std::atomic<int> waiting_threads{0};

// Counts a system call that may wait for the disk.
struct Wait {
  Wait() {
    ++waits;
    ++waiting_threads;
  }
  ~Wait() { --waiting_threads; }
};

IOStatus WouldWait() {
  has_rejected = true;
  return IOStatus::IOError("the page cache cannot serve this read");
}

IOStatus Failed(const std::string& doing, const std::string& path) {
  const std::string why = std::generic_category().message(errno);
  return IOStatus::IOError("While " + doing + ": " + path, why);
}

// RocksDB's own file does not show its descriptor, and a second one would double their number.
class File final : public rocksdb::FSRandomAccessFile {
 public:
  File(int fd, std::string path) : fd_(fd), path_(std::move(path)) {}
  ~File() override { close(fd_); }

  IOStatus Read(uint64_t offset, size_t wanted, const IOOptions&, rocksdb::Slice* result,
                char* buffer, IODebugContext*) const override {
    *result = {};
    if (!may_wait && wanted > kMaxBytesWithoutWaiting) return WouldWait();
    // Any error counts as a miss, because not every file system supports the flag.
    const iovec whole{buffer, wanted};
    const ssize_t cached = preadv2(fd_, &whole, 1, static_cast<off_t>(offset), RWF_NOWAIT);
    size_t done = cached < 0 ? 0 : cached;
    while (done < wanted) {
      if (!may_wait) return WouldWait();
      const Wait wait;
      const ssize_t read = pread(fd_, buffer + done, wanted - done, static_cast<off_t>(offset + done));
      if (read == 0) break;
      if (read < 0 && errno != EINTR) return Failed("pread", path_);
      done += read < 0 ? 0 : read;
    }
    *result = {buffer, done};
    return IOStatus::OK();
  }

  IOStatus Prefetch(uint64_t offset, size_t bytes, const IOOptions&, IODebugContext*) override {
    if (!may_wait) return WouldWait();
    const Wait wait;
    if (readahead(fd_, static_cast<off_t>(offset), bytes) != 0) return Failed("prefetching", path_);
    return IOStatus::OK();
  }

  // RocksDB announces random access when it opens a table, so that the kernel does not read ahead.
  void Hint(AccessPattern pattern) override {
    posix_fadvise(fd_, 0, 0, pattern == kRandom ? POSIX_FADV_RANDOM : POSIX_FADV_NORMAL);
  }

  IOStatus GetFileSize(uint64_t* bytes) override {
    struct stat status {};
    if (fstat(fd_, &status) != 0) return Failed("fstat", path_);
    *bytes = status.st_size;
    return IOStatus::OK();
  }

 private:
  const int fd_;
  const std::string path_;
};

class FileSystem final : public rocksdb::FileSystemWrapper {
 public:
  FileSystem() : FileSystemWrapper(rocksdb::FileSystem::Default()) {}

  const char* Name() const override { return "PageCacheFileSystem"; }

  IOStatus NewRandomAccessFile(const std::string& path, const rocksdb::FileOptions& options,
                               std::unique_ptr<rocksdb::FSRandomAccessFile>* file,
                               IODebugContext* debug) override {
    if (!may_wait) return WouldWait();
    const Wait wait;
    const int fd = open(path.c_str(), O_RDONLY | O_CLOEXEC);
    // RocksDB tells a missing file from other failures by its own errors.
    if (fd < 0) return target()->NewRandomAccessFile(path, options, file, debug);
    *file = std::make_unique<File>(fd, path);
    return IOStatus::OK();
  }
};

}  // namespace

extern "C" {

// The Env is never freed, because RocksDB's background threads may outlive a database.
rocksdb_env_t* flaredb_page_cache_env() {
  static rocksdb::Env* const env = rocksdb::NewCompositeEnv(std::make_shared<FileSystem>()).release();
  return new rocksdb_env_t{env, true};
}

void flaredb_page_cache_allow_waits(bool is_allowed) { may_wait = is_allowed; }

bool flaredb_page_cache_take_rejection() { return std::exchange(has_rejected, false); }

bool flaredb_page_cache_has_waiters() { return waiting_threads > 0; }

uint64_t flaredb_page_cache_waits() { return waits; }
}
