//! Runs a test on a small tmpfs that can be filled.

use crate::namespaces::in_namespace;
use rustix::fs::{FallocateFlags, fallocate};
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};

/// Runs `test` on a file system of `size_mib`, by re-executing the calling test.
pub fn on_a_small_disk<F: Future<Output = ()>>(size_mib: u32, test: impl FnOnce(PathBuf) -> F) {
    let mount = format!("mount -t tmpfs -o size={size_mib}m none \"$0\"");
    in_namespace("a small disk", "--mount", &mount, test);
}

/// A file that occupies disk space, as another program's would.
pub struct Filler(PathBuf);

impl Filler {
    /// Allocates `bytes`. A second call extends the same file.
    pub fn take(disk: &Path, bytes: u64) -> Filler {
        let path = disk.join("filler");
        let file = File::options().create(true).append(true).open(&path).unwrap();
        fallocate(&file, FallocateFlags::empty(), file.metadata().unwrap().len(), bytes).unwrap();
        Filler(path)
    }

    /// Fills all remaining space. A second call extends the same file.
    pub fn take_all(disk: &Path) -> Filler {
        let path = disk.join("filler");
        let mut file = File::options().create(true).append(true).open(&path).unwrap();
        for size in [1 << 20, 4096] {
            while file.write_all(&vec![1; size]).is_ok() {}
        }
        Filler(path)
    }

    /// Removes the file.
    pub fn give_back(self) {
        fs::remove_file(self.0).unwrap();
    }
}
