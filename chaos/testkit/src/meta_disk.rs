//! A disk with simulated power cuts for a metadata server: ext4 on a loop device, over a file behind the
//! fault-injecting shim. A power cut loses unflushed writes, as on a real machine's disk. The file system is then
//! remounted and recovers from its journal.
//!
//! Requires root, loop devices, the programs losetup, mount and umount (package mount), and mkfs.ext4 (package
//! e2fsprogs).

use std::fs;
use std::path::{Path, PathBuf};

use super::inject::shim::{Cut, CutBy, Shim};
use super::tools::run;

/// Size of the disk. The file is sparse.
const BYTES: u64 = 256 << 20;

/// A mounted ext4 disk for a metadata server, with simulated power cuts. Dropping it unmounts it.
pub struct MetaDisk {
    shim: Shim,
    mount: PathBuf,
    /// The loop device while there is one.
    device: Option<String>,
}

impl MetaDisk {
    /// Creates a disk with an empty file system, at `dir/NAME-disk`.
    ///
    /// # Errors
    /// A required program or feature is missing, or fails.
    pub fn new(dir: &Path, name: &str, seed: u64) -> Result<MetaDisk, String> {
        let backing = dir.join(format!("{name}.img"));
        let shims = dir.join(format!("{name}-shim"));
        let mount = dir.join(format!("{name}-disk"));
        let failed = |error: std::io::Error| format!("a disk for {name}: {error}");
        fs::create_dir_all(&shims).map_err(failed)?;
        fs::create_dir_all(&mount).map_err(failed)?;
        let file = fs::File::create(&backing).map_err(failed)?;
        file.set_len(BYTES).map_err(failed)?;
        let shim = Shim::start(&backing, &shims, seed).map_err(failed)?;
        let mut disk = MetaDisk {
            shim,
            mount,
            device: None,
        };
        disk.attach()?;
        let device = disk.device.clone().expect("attached above");
        run("mkfs.ext4", &["-q", "-F", "-E", "lazy_itable_init=0", &device])?;
        disk.mount()?;
        disk.shim.settle().map_err(failed)?;
        Ok(disk)
    }

    /// Where the metadata server keeps its files.
    pub fn path(&self) -> PathBuf {
        self.mount.join("data")
    }

    fn attach(&mut self) -> Result<(), String> {
        let file = self.shim.device().display().to_string();
        // Use direct I/O, so that no cache other than the shim's holds the data.
        let device = run("losetup", &["--direct-io=on", "--find", "--show", &file])?;
        self.device = Some(device);
        Ok(())
    }

    fn mount(&mut self) -> Result<(), String> {
        let device = self.device.clone().expect("attached before");
        run("mount", &["-t", "ext4", &device, &self.mount.display().to_string()]).map(drop)
    }

    /// Cuts the power: all I/O fails until [`MetaDisk::restore`].
    ///
    /// # Errors
    /// The backing file fails.
    pub fn power_cut(&self, by: CutBy) -> Result<Cut, String> {
        self.shim.power_cut(by)
    }

    /// Restores the power, and remounts the file system as the cut left it. The disk must be unused.
    ///
    /// # Errors
    /// The disk cannot be unmounted, or no longer holds a valid file system.
    pub fn restore(&mut self) -> Result<(), String> {
        self.detach()?;
        self.shim.power_on();
        self.attach()?;
        self.mount()
    }

    fn detach(&mut self) -> Result<(), String> {
        let mount = self.mount.display().to_string();
        run("umount", &[&mount])?;
        match self.device.take() {
            Some(device) => run("losetup", &["--detach", &device]).map(drop),
            None => Ok(()),
        }
    }
}

impl Drop for MetaDisk {
    fn drop(&mut self) {
        self.shim.heal();
        self.shim.power_on();
        // Report a failed unmount, because the shim is about to disappear.
        if let Err(words) = self.detach() {
            eprintln!("{words}");
        }
    }
}
