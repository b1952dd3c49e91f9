//! Validates the mount options of a storage class. A value may be a secret, so messages name only the option.

use crate::capability::FileSystem;

/// Options that `mount(2)` takes as flags, that mean something only in fstab, or that SELinux consumes.
const COMMON: &str = "ro rw defaults dev nodev exec noexec suid nosuid atime noatime diratime nodiratime relatime \
    strictatime nosymfollow lazytime nolazytime sync async dirsync _netdev auto noauto nofail nouser context= \
    fscontext= defcontext= rootcontext= seclabel discard nodiscard grpid nogrpid bsdgroups sysvgroups quota noquota \
    usrquota grpquota dax=never";
const EXT4: &str = "acl user_xattr auto_da_alloc auto_da_alloc= noauto_da_alloc barrier barrier= nobarrier \
    block_validity noblock_validity bsddf minixdf commit= data=journal data=ordered data=writeback data_err=abort \
    data_err=ignore delalloc nodelalloc dioread_lock dioread_nolock nodioread_nolock errors=continue \
    errors=remount-ro i_version init_itable init_itable= noinit_itable inlinecrypt inode_readahead_blks= \
    journal_async_commit journal_checksum nojournal_checksum journal_ioprio= max_batch_time= min_batch_time= \
    max_dir_size_kb= mb_optimize_scan= nombcache no_mbcache prefetch_block_bitmaps no_prefetch_block_bitmaps nouid32 \
    resgid= resuid= stripe= usrjquota= grpjquota= jqfmt=";
const XFS: &str = "allocsize= attr2 filestreams inode32 inode64 largeio nolargeio logbufs= logbsize= noalign nouuid \
    sunit= swidth= swalloc wsync prjquota uquota gquota pquota uqnoenforce gqnoenforce pqnoenforce qnoenforce";

/// Returns why `option` must never reach the kernel, whether a request or a superblock has it (rule C12).
pub(crate) fn hazard(option: &str) -> Option<&'static str> {
    match option.split_once('=').unwrap_or((option, "")) {
        ("errors", "panic") | ("warn_on_error", _) => Some("an error in the file system could then stop the node"),
        ("journal_dev" | "journal_path" | "logdev" | "rtdev", _) => Some("it would use another device of the node"),
        ("sb", _) => Some("it would use a superblock that has not been checked"),
        _ => None,
    }
}

/// Checks that none of `flags` endangers the node.
///
/// # Errors
/// A message that names the option.
pub(crate) fn check_safe(flags: &[String]) -> Result<(), String> {
    // ext4 splits at every comma, even between quotes.
    for option in flags.iter().flat_map(|it| it.split(',')) {
        if let Some(why) = hazard(option) {
            return Err(format!(
                "mount option `{}` is not allowed, because {why}: remove it from the mount options",
                name_of(option)
            ));
        }
    }
    Ok(())
}

/// Checks that `file_system` knows all of `flags`. `is_read_only` says whether the access mode is read-only.
///
/// # Errors
/// A message that names the option.
pub(crate) fn check_known(flags: &[String], file_system: FileSystem, is_read_only: bool) -> Result<(), String> {
    let options = Vec::from_iter(flags.iter().flat_map(|it| split(it)).filter(|it| !it.is_empty()));
    let own = match file_system {
        FileSystem::Ext4 => EXT4,
        FileSystem::Xfs => XFS,
    };
    for option in &options {
        let matches = |known: &str| *option == known || (known.ends_with('=') && option.starts_with(known));
        let skips_journal = *option == "norecovery" || (*option == "noload" && file_system == FileSystem::Ext4);
        let why = if skips_journal && !is_read_only && !options.contains(&"ro") {
            "needs a read-only access mode".to_string()
        } else if skips_journal || COMMON.split(' ').chain(own.split(' ')).any(matches) {
            continue;
        } else {
            format!("is not supported for {}, or has an invalid value", file_system.name())
        };
        return Err(format!(
            "mount option `{}` {why}: use a storage class without it",
            name_of(option)
        ));
    }
    Ok(())
}

/// Splits a list of options at the commas outside double quotes. An SELinux context may contain commas.
fn split(list: &str) -> impl Iterator<Item = &str> {
    let mut is_quoted = false;
    list.split(move |character| {
        is_quoted ^= character == '"';
        character == ',' && !is_quoted
    })
}

fn name_of(option: &str) -> String {
    match option.split_once('=') {
        Some(("errors", "panic")) => option.into(),
        Some((name, _)) => format!("{name:.32}"),
        None => format!("{option:.32}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_selinux_context_is_accepted_unless_it_contains_an_unsafe_option() {
        let context = [r#"noatime,context="system_u:object_r:container_file_t:s0:c1,c2""#.to_string()];
        assert_eq!(check_known(&context, FileSystem::Xfs, false), Ok(()));
        assert_eq!(check_safe(&context), Ok(()));
        assert!(check_safe(&[r#"context="a,errors=panic,b""#.to_string()]).is_err());
    }

    #[test]
    fn mount_option_error_omits_values() {
        let message = check_known(&["password=secret".to_string()], FileSystem::Ext4, false).unwrap_err();
        assert!(
            message.contains("`password`") && !message.contains("secret"),
            "{message}"
        );
    }
}
