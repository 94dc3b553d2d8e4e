//! RDB files on the store's own disk.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`first_load`] | whether a starting store must load a file, and the marker of an unfinished load |
//! | [`known_files`] | which files are the store's own |
//! | [`loader`] | loads that file |
//! | [`saver`] | `SAVE`, `BGSAVE`, `SYNC` and the rules of `save` |
//! | [`encoder`] | turns the pages of an export into a file, in bounded memory |

mod encoder;
mod first_load;
mod known_files;
mod loader;
mod saver;

pub(crate) use first_load::check_first_load;
pub(super) use loader::Loader;
pub(super) use saver::Saver;

use std::io;
use std::path::Path;

fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|it| !it.is_empty()).unwrap_or(".".as_ref())
}

/// Makes the creation, renaming or removal of a file durable.
fn sync_directory_of(path: &Path) -> io::Result<()> {
    std::fs::File::open(directory_of(path))?.sync_all()
}

/// Replaces a small file durably.
pub(super) fn write_list(path: &Path, text: &str) -> io::Result<()> {
    let partial = path.with_extension("partial");
    std::fs::write(&partial, text)?;
    std::fs::File::open(&partial)?.sync_all()?;
    std::fs::rename(&partial, path).and_then(|()| sync_directory_of(path))
}
