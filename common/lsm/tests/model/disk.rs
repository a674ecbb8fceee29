//! An ext4 file system on a loop device, which can lose power and fill up.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::{FallocateFlags, fallocate};

const IMAGE_BYTES: u64 = 256 << 20;

/// Dropping it unmounts the file system.
pub(crate) struct LoopDisk {
    image: PathBuf,
    dir: PathBuf,
}

impl LoopDisk {
    /// Mounts a new file system at `dir`. The image is next to that directory.
    pub(crate) fn create(dir: &Path) -> Self {
        let image = dir.with_extension("img");
        let file = File::create(&image).expect("create the image");
        file.set_len(IMAGE_BYTES).expect("grow the image");
        run("mkfs.ext4", &["-q", "-m0", "-b4096"], &[&image]);
        let dir = dir.to_owned();
        let disk = Self { image, dir };
        disk.mount();
        disk
    }

    fn mount(&self) {
        // Without these options, ext4 would write unsynced data on a rename or after five seconds.
        let options = "-oloop,noauto_da_alloc,data=writeback,commit=600";
        run("mount", &[options], &[&self.image, &self.dir]);
    }

    /// Ends a power loss: the page cache is dropped, and ext4 replays its journal.
    pub(crate) fn remount(&self) {
        run("umount", &[], &[&self.dir]);
        self.mount();
    }
}

impl Drop for LoopDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg(&self.dir).status();
    }
}

/// Makes the file system at `dir` discard all that is not on its device yet, and fail all I/O.
pub(crate) fn cut_power(dir: &Path) {
    run("xfs_io", &["-x", "-c", "shutdown"], &[dir]);
}

/// Takes all free space of the file system at `dir`, except `free_bytes`.
pub(crate) fn fill(dir: &Path, free_bytes: u64) {
    let filler = File::create(dir.join("filler")).expect("create the filler");
    // The call fails, but keeps what it has allocated.
    let _ = fallocate(&filler, FallocateFlags::empty(), 0, IMAGE_BYTES);
    let len = filler.metadata().expect("read the size").len();
    filler.set_len(len - free_bytes).expect("shrink the filler");
}

pub(crate) fn free(dir: &Path) {
    let _ = fs::remove_file(dir.join("filler"));
}

fn run(program: &str, flags: &[&str], paths: &[&Path]) {
    let paths = paths.iter().map(OsStr::new);
    let status = Command::new(program).args(flags).args(paths).status();
    assert!(
        status.as_ref().is_ok_and(|it| it.success()),
        "{program} failed: {status:?}"
    );
}
