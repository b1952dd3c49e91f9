//! Where backups go: S3 buckets and directories.
