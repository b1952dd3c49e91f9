//! A loop device over a file, for tests that need a block device. A discard of it punches a hole in the file.

use std::path::Path;

use crate::tools;

/// An attached loop device. Dropping it detaches it, as soon as its last user has closed it.
pub struct LoopDevice {
    path: String,
}

impl LoopDevice {
    /// Whether this process can attach loop devices. If not, the calling test is reported as skipped.
    pub fn is_available() -> bool {
        let is_permitted = rustix::process::geteuid().is_root() && Path::new("/dev/loop-control").exists();
        (is_permitted || tools::skip("needs root and loop devices")) && tools::available(&[("losetup", "mount")])
    }

    /// Attaches a loop device to `file`.
    ///
    /// # Errors
    /// `losetup` fails. The error has its message.
    pub fn attach(file: &Path) -> Result<LoopDevice, String> {
        let path = tools::run("losetup", &["--find", "--show", &file.display().to_string()])?;
        Ok(LoopDevice { path })
    }

    /// Returns the path of the block device.
    pub fn path(&self) -> &Path {
        Path::new(&self.path)
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        if let Err(message) = tools::run("losetup", &["--detach", &self.path]) {
            eprintln!("{message}");
        }
    }
}
