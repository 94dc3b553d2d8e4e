//! The directory of a run, and cleanup after runs that were killed.
//!
//! Every directory, network namespace and bridge has its owner's process id in its name, so cleanup
//! never removes one that is in use.

use rdb_testkit::Error;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const DIR: &str = "flaredb-chaos-";
const NAMESPACE: &str = "fdbchaos-";
const BRIDGE: &str = "fdbc";

/// A run's directory. It is removed on drop unless it is kept.
pub struct RunDir {
    path: PathBuf,
    keep: bool,
}

impl RunDir {
    /// Creates `parent/flaredb-chaos-PID-N`. First removes the directories and network devices of dead runs.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn make(parent: &Path) -> Result<RunDir, Error> {
        sweep(parent);
        // One process may start several clusters in sequence, as `control` does.
        let path = (0..)
            .map(|turn| parent.join(format!("{DIR}{}-{turn}", std::process::id())))
            .find(|path| !path.exists())
            .unwrap_or_else(|| parent.join(DIR));
        fs::create_dir_all(&path).map_err(|error| {
            let what =
                format!("cannot create {} (use --dir to choose another directory)", path.display());
            Error::because(what, error)
        })?;
        Ok(RunDir { path, keep: false })
    }

    /// The directory's path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Keeps the directory after drop.
    pub fn keep(&mut self) {
        self.keep = true;
    }
}

impl Drop for RunDir {
    fn drop(&mut self) {
        if !self.keep && !std::thread::panicking() {
            // Best effort: any leftovers are in a temporary directory.
            let _ = fs::remove_dir_all(&self.path);
        }
    }
}

/// The network namespace of a store of this process.
pub(crate) fn namespace(store: usize) -> String {
    format!("{NAMESPACE}{}-{}", std::process::id(), store + 1)
}

/// The name of this process's bridge. Network device names are limited to 15 characters.
pub(crate) fn bridge() -> String {
    format!("{BRIDGE}{}", std::process::id())
}

/// Runs a command. Returns its stdout, or its stderr as the error.
pub(crate) fn command(line: &str) -> Result<String, String> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let Some((program, args)) = words.split_first() else {
        return Err("an empty command".to_owned());
    };
    let output = Command::new(program)
        .args(args)
        .stdin(Stdio::null())
        .output()
        .map_err(|error| format!("{line}: {error}"))?;
    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    } else {
        let said = String::from_utf8_lossy(&output.stderr);
        Err(format!("{line}: {}", said.trim()))
    }
}

/// Removes the leftovers of dead runs. Failures are harmless, because each run uses its own names.
fn sweep(parent: &Path) {
    // Only root can create or remove namespaces.
    for name in command("ip netns list").unwrap_or_default().lines() {
        let name = name.split(' ').next().unwrap_or_default();
        let owner = name.strip_prefix(NAMESPACE).and_then(|rest| rest.split('-').next());
        if owner.is_some_and(is_dead) {
            let pids = command(&format!("ip netns pids {name}")).unwrap_or_default();
            for pid in pids.lines() {
                let _ = command(&format!("kill -9 {pid}"));
            }
            let _ = command(&format!("ip netns del {name}"));
        }
    }
    for link in fs::read_dir("/sys/class/net").into_iter().flatten().flatten() {
        let name = link.file_name().to_string_lossy().into_owned();
        if name.strip_prefix(BRIDGE).is_some_and(is_dead) {
            let _ = command(&format!("ip link del {name}"));
        }
    }
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    for mount in mounts.lines().filter_map(|line| line.split(' ').nth(1)) {
        let dir = Path::new(mount).parent().and_then(Path::file_name);
        if dir.is_some_and(|dir| owner_is_dead(&dir.to_string_lossy())) {
            let _ = command(&format!("umount {mount}"));
        }
    }
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let kept = entry.path().join(KEPT).exists();
        if !kept && owner_is_dead(&entry.file_name().to_string_lossy()) {
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}

/// The file that records why a directory was kept. `sweep` leaves such directories for the user to remove.
pub(crate) const KEPT: &str = "WHY";

fn owner_is_dead(dir: &str) -> bool {
    dir.strip_prefix(DIR).and_then(|rest| rest.split('-').next()).is_some_and(is_dead)
}

fn is_dead(pid: &str) -> bool {
    pid.parse::<u32>().is_ok_and(|pid| !Path::new(&format!("/proc/{pid}")).exists())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_directory_is_removed_unless_it_is_kept() {
        let parent = tempfile::tempdir().unwrap();
        let dir = RunDir::make(parent.path()).unwrap();
        let path = dir.path().to_owned();
        drop(dir);
        assert!(!path.exists());
        let mut dir = RunDir::make(parent.path()).unwrap();
        dir.keep();
        drop(dir);
        assert!(path.exists());
    }

    #[test]
    fn sweep_removes_only_unkept_directories_of_dead_runs() {
        let parent = tempfile::tempdir().unwrap();
        // Larger than any Linux process id.
        let [dead, kept] = [DIR, DIR].map(|prefix| format!("{prefix}4194999"));
        let (dead, kept) = (parent.path().join(dead), parent.path().join(kept + "-1"));
        let used = parent.path().join(format!("{DIR}{}-7", std::process::id()));
        for dir in [&dead, &kept, &used] {
            fs::create_dir(dir).unwrap();
        }
        fs::write(kept.join(KEPT), "").unwrap();
        sweep(parent.path());
        assert_eq!([dead.exists(), kept.exists(), used.exists()], [false, true, true]);
    }
}
