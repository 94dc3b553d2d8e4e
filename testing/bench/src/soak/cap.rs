//! Limits a store's memory with a cgroup, as a container does.

use rdb_testkit::Error;
use std::fs;
use std::path::PathBuf;

/// A cgroup. Drop it after its processes have ended.
pub(super) struct Cap(PathBuf);

impl Cap {
    pub(super) fn new(store: usize, mebibytes: u64) -> Result<Cap, Error> {
        let own = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        // In version 2, a cgroup with processes can have no children with limits.
        let (parent, limit) = match own.lines().find_map(|line| line.split_once(":memory:")) {
            Some((_, path)) => (format!("/sys/fs/cgroup/memory{path}"), "memory.limit_in_bytes"),
            None => ("/sys/fs/cgroup".to_owned(), "memory.max"),
        };
        let cap = Cap(format!("{parent}/flaredb-soak-{}-{store}", std::process::id()).into());
        fs::create_dir(&cap.0)
            .and_then(|()| fs::write(cap.0.join(limit), (mebibytes << 20).to_string()))
            .map_err(|error| {
                Error::because("cannot create a cgroup (--cap-mib 0 needs none)", error)
            })?;
        Ok(cap)
    }

    /// A command that runs its arguments in the cgroup.
    pub(super) fn wrapper(&self) -> Vec<String> {
        let processes = self.0.join("cgroup.procs").display().to_string();
        ["sh", "-c", r#"echo $$ >"$0" && exec "$@""#, &processes].map(str::to_owned).into()
    }
}

impl Drop for Cap {
    fn drop(&mut self) {
        // An empty cgroup that remains does no harm.
        let _ = fs::remove_dir(&self.0);
    }
}
