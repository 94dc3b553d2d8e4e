//! Replaces the files of tokens, keys and certificates atomically.
//!
//! Invariant: a replacement gives access to exactly those who had it. Otherwise a renewal by root would lock out the
//! service that reads the file.

use std::fs::{File, Metadata, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use tempfile::NamedTempFile;

/// Writes and syncs a temporary file, and returns it with the path to rename it to, which follows symbolic links. It has
/// the owner, group and permissions of the file at `path`, or `mode` if there is none.
pub(crate) fn prepare(path: &Path, text: &str, mode: u32) -> io::Result<(NamedTempFile, PathBuf)> {
    let path = path.canonicalize().or_else(|_| std::path::absolute(path))?;
    let old = path.metadata().ok();
    if old.as_ref().is_some_and(|old| !old.is_file()) {
        return Err(io::Error::other("it is not a regular file"));
    }
    let mut file = tempfile::Builder::new()
        .prefix("flaredb-secret-")
        .permissions(Permissions::from_mode(if old.is_some() { 0o600 } else { mode }))
        .tempfile_in(path.parent().unwrap_or(&path))?;
    if let Some(old) = old {
        copy_access(&path, &old, file.as_file())?;
    }
    file.write_all(text.as_bytes())?;
    file.as_file().sync_all()?;
    Ok((file, path))
}

fn copy_access(path: &Path, old: &Metadata, new: &File) -> io::Result<()> {
    let (uid, gid, created) = (old.uid(), old.gid(), new.metadata()?);
    if (uid, gid) != (created.uid(), created.gid()) {
        fchown(new, Some(uid), Some(gid)).map_err(|error| {
            let text = format!("cannot keep the owner {uid}:{gid} of {} ({error}): run the command as that user or as root", path.display());
            io::Error::other(text)
        })?;
    }
    copy_acl(path, new)?;
    new.set_permissions(old.permissions())
}

/// With an ACL, the mode's group bits are its mask, so the mode alone would open the file to the whole group.
#[cfg(target_os = "linux")]
fn copy_acl(path: &Path, new: &File) -> io::Result<()> {
    use rustix::fs::{XattrFlags, fremovexattr, fsetxattr, getxattr};
    use rustix::io::Errno;
    const ACL: &str = "system.posix_acl_access";
    let mut acl = vec![0; 1 << 16];
    let copied = match getxattr(path, ACL, &mut acl[..]) {
        Ok(length) => fsetxattr(new, ACL, &acl[..length], XattrFlags::empty()),
        // The new file may have inherited one from its directory.
        Err(Errno::NODATA) => fremovexattr(new, ACL),
        Err(error) => Err(error),
    };
    match copied {
        Ok(()) | Err(Errno::NODATA | Errno::NOTSUP) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

#[cfg(not(target_os = "linux"))]
fn copy_acl(_: &Path, _: &File) -> io::Result<()> {
    Ok(())
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use rustix::fs::{XattrFlags, getxattr, setxattr};

    #[test]
    fn a_replacement_keeps_the_acl() {
        // `setfacl -m u:1234:r` on a private file: a version, then a tag, permissions and an id for each entry.
        let entries = [
            (1, 6, u32::MAX),
            (2, 4, 1234),
            (4, 0, u32::MAX),
            (16, 4, u32::MAX),
            (32, 0, u32::MAX),
        ];
        let entries = entries.map(|(tag, bits, id)| [[tag, 0, bits, 0], id.to_le_bytes()].concat());
        let acl = [vec![2, 0, 0, 0], entries.concat()].concat();
        let (old, name) = (NamedTempFile::new().unwrap(), "system.posix_acl_access");
        if let Err(error) = setxattr(old.path(), name, &acl, XattrFlags::empty()) {
            return rdb_skip::skip(rdb_skip::Missing::Optional(&format!("ACLs ({error})")));
        }
        let (new, _) = prepare(old.path(), "secret", 0o600).unwrap();
        let mut copied = vec![0; acl.len()];
        getxattr(new.path(), name, &mut copied[..]).unwrap();
        assert_eq!(copied, acl);
    }
}
