//! Makes the disk of a running store hang, lag or fail, through a preloaded library. It needs Linux and `cc`.

use crate::cluster::Cluster;
use std::fs;
use std::path::PathBuf;
use std::process::Command;

/// A kind of system call.
#[derive(Clone, Copy, Debug)]
pub enum Io {
    Read,
    /// By a flush or a compaction.
    BackgroundRead,
    BackgroundWrite,
    /// By a store that tests its disk.
    ProbeRead,
    Write,
    Sync,
}

/// The disks of a cluster.
pub struct Disks(tempfile::TempDir);

impl Disks {
    /// Call it before the stores start.
    pub fn of(cluster: &mut Cluster) -> Disks {
        // The stores' file system may not allow programs.
        let disks = Disks(tempfile::tempdir().unwrap());
        let library = disks.0.path().join("faulty_disk.so");
        let source = crate::repository().join("testing/e2e/src/faulty_disk.c");
        let built =
            Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]).status();
        assert!(built.unwrap().success());
        for (store, node) in cluster.nodes.iter_mut().enumerate() {
            let set = |name, path: &PathBuf| format!("{name}={}", path.display());
            node.set_wrapper(vec![
                "env".to_owned(),
                set("LD_PRELOAD", &library),
                set("DISK_FAULTS", &disks.faults(store)),
            ]);
        }
        disks
    }

    fn faults(&self, store: usize) -> PathBuf {
        self.0.path().join(store.to_string())
    }

    pub fn delay(&self, store: usize, io: Io, ms: i32) {
        fs::create_dir_all(self.faults(store)).unwrap();
        std::os::unix::fs::symlink(ms.to_string(), self.faults(store).join(format!("{io:?}")))
            .unwrap();
    }

    pub fn hang(&self, store: usize, io: Io) {
        self.delay(store, io, i32::MAX);
    }

    /// The calls fail with `EIO`.
    pub fn fail(&self, store: usize, io: Io) {
        self.fail_every(store, io, 1);
    }

    pub fn fail_every(&self, store: usize, io: Io, nth: i32) {
        self.delay(store, io, -nth);
    }

    pub fn heal(&self, store: usize) {
        fs::remove_dir_all(self.faults(store)).unwrap();
    }
}
