//! The arguments of commands about encrypted volumes and their keys.

use std::path::PathBuf;

use cairn_ops::volumes::DEFAULT_KEK;
use cairn_proto::units::ByteSize;
use clap::{Args, Subcommand};

use super::SpreadArg;

/// Whether a new volume is encrypted.
#[derive(Args, Debug)]
pub(crate) struct Encrypt {
    /// Encrypt it. Storage nodes and metadata servers never get its key
    #[arg(long)]
    pub(crate) encrypt: bool,
    /// The key-encryption key that exports need to open it; `default` unless told otherwise
    #[arg(long, value_name = "NAME", requires = "encrypt")]
    pub(crate) kek: Option<String>,
}

impl Encrypt {
    /// The key-encryption key of the new volume; `None` for no encryption. `inherited` is that of a copy's source.
    pub(crate) fn kek(&self, inherited: Option<String>) -> Option<String> {
        let default = self.encrypt.then(|| DEFAULT_KEK.to_string());
        self.kek.clone().or(inherited).or(default)
    }
}

#[derive(Args, Debug)]
#[command(
    after_help = "It needs the old and the new key. It touches no data, and guests notice nothing.\n\n\
                        Example:\n  cairn volume rekey vm1 --kek 2027"
)]
pub(crate) struct RekeyVolume {
    /// Which
    pub(crate) name: String,
    /// The new key-encryption key
    #[arg(long, value_name = "NAME")]
    pub(crate) kek: String,
}

#[derive(Args, Debug)]
#[command(
    after_help = "The copy of an encrypted volume has a new volume key, under the same key-encryption key unless \
                        told otherwise. An interrupted copy resumes when you run the same command again.\n\n\
                        Example:\n  cairn volume copy vm1 vm2\n  \
                        cairn volume copy demo secret --encrypt --kek 2027"
)]
pub(crate) struct CopyVolume {
    /// A volume, or VOLUME@SNAPSHOT. With encryption or a smaller size, no guest may use a volume meanwhile
    pub(crate) source: String,
    /// The name of the new volume
    pub(crate) target: String,
    /// Another size. A smaller copy lacks the end: make the file system and the partitions smaller first
    #[arg(long)]
    pub(crate) size: Option<ByteSize>,
    /// Return as soon as the copy can be used; the cluster copies the rest
    #[arg(long)]
    pub(crate) no_wait: bool,
    #[command(flatten)]
    pub(crate) encrypt: Encrypt,
    /// Do not encrypt the new volume, even if the source is encrypted
    #[arg(long, conflicts_with_all = ["encrypt", "kek"])]
    pub(crate) decrypt: bool,
    /// How far apart the copies of the new volume's blocks must stand at least
    #[arg(long, value_enum, default_value_t = SpreadArg::Host)]
    pub(crate) spread: SpreadArg,
}

#[derive(Subcommand, Debug)]
pub(crate) enum KeyCommand {
    /// Draw a key-encryption key
    #[command(after_help = "Example:\n  cairn key create /etc/cairn/default.kek")]
    Create {
        /// A new file for it, which only this user can read; without it the key is printed
        file: Option<PathBuf>,
    },
}
