//! Gives each store a small file system that can be filled. Requires root.
//!
//! It prefers ext4 on a sparse loop image, which really syncs, and falls back to tmpfs. Dropping
//! [`Disks`] unmounts them, so the stores must have exited by then.

use crate::run_dir::command;
use rdb_testkit::Error;
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};

/// Several times the space that a run of hours needs. The image is sparse.
const SIZE_MIB: u64 = 4096;
/// The file that occupies the free space.
const FILLER: &str = "filler";

/// The disks of a cluster.
pub struct Disks {
    mounts: Vec<PathBuf>,
    kind: &'static str,
}

impl Disks {
    /// Creates each directory and mounts a file system on it.
    ///
    /// # Errors
    /// The reason why this machine cannot mount them.
    pub fn mount(dirs: &[PathBuf]) -> Result<Disks, String> {
        if !rustix::process::geteuid().is_root() {
            return Err("mounting needs root".to_owned());
        }
        for (kind, mount) in [
            ("ext4 on loop devices", mount_image as fn(&Path) -> Result<(), String>),
            ("tmpfs", mount_tmpfs),
        ] {
            // If a later mount fails, dropping this unmounts the earlier ones.
            let mut disks = Disks { mounts: Vec::new(), kind };
            let mounted = dirs.iter().try_for_each(|dir| {
                fs::create_dir_all(dir).map_err(|error| format!("{}: {error}", dir.display()))?;
                mount(dir)?;
                disks.mounts.push(dir.clone());
                Ok(())
            });
            match mounted {
                Ok(()) => return Ok(disks),
                Err(why) if kind == "tmpfs" => return Err(why),
                Err(_) => {}
            }
        }
        Err("no kind of file system can be mounted".to_owned())
    }

    /// The file system type, for the report.
    pub fn kind(&self) -> &'static str {
        self.kind
    }

    /// A disk's mount point.
    pub fn path(&self, disk: usize) -> &Path {
        &self.mounts[disk]
    }

    /// Fills a store's disk.
    ///
    /// # Errors
    /// The filler file cannot be created, or the free space cannot be read.
    pub fn fill(&self, store: usize) -> Result<(), Error> {
        let cannot = |error: &dyn std::fmt::Display| Error::because("cannot fill the disk", error);
        let path = self.mounts[store].join(FILLER);
        let mut file = File::create(&path).map_err(|error| cannot(&error))?;
        // The store keeps writing and may take space first, so retry with smaller allocations.
        let mut begin = 0;
        for _ in 0..100 {
            let space = statvfs(&path).map_err(|error| cannot(&error))?;
            let free = space.f_bavail * space.f_frsize;
            if free == 0 {
                break;
            }
            for part in [free, free / 2, 4096] {
                if part > 0 && fallocate(&file, FallocateFlags::empty(), begin, part).is_ok() {
                    begin += part;
                    break;
                }
            }
        }
        // Fill whatever `fallocate` left with ordinary writes.
        std::io::Seek::seek(&mut file, std::io::SeekFrom::End(0))
            .map_err(|error| cannot(&error))?;
        while file.write_all(&[0; 4096]).is_ok() {}
        Ok(())
    }

    /// Frees the space that `fill` took.
    ///
    /// # Errors
    /// The filler file cannot be removed.
    pub fn empty(&self, store: usize) -> Result<(), Error> {
        fs::remove_file(self.mounts[store].join(FILLER))
            .map_err(|error| Error::because("cannot remove the filler", error))
    }
}

impl Drop for Disks {
    fn drop(&mut self) {
        for mount in &self.mounts {
            let mount = mount.display();
            if command(&format!("umount {mount}")).is_err() {
                // The mount is busy. Detach it now; it is released when its last user exits.
                let _ = command(&format!("umount --lazy {mount}"));
            }
        }
    }
}

fn mount_image(dir: &Path) -> Result<(), String> {
    let image = dir.with_extension("img");
    let dir = dir.display();
    File::create(&image)
        .and_then(|file| file.set_len(SIZE_MIB << 20))
        .map_err(|error| format!("{}: {error}", image.display()))?;
    let image = image.display();
    command(&format!("mkfs.ext4 -q -F -m 0 {image}"))?;
    command(&format!("mount -o loop,noatime {image} {dir}"))?;
    Ok(())
}

fn mount_tmpfs(dir: &Path) -> Result<(), String> {
    let dir = dir.display();
    command(&format!("mount -t tmpfs -o size=256m flaredb-chaos {dir}")).map(drop)
}
