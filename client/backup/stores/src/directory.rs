//! An object store backed by a directory, usually on a file server.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::{fs, io};

use bytes::Bytes;
use cairn_backup::{Error, ErrorKind, Listing, Object, ObjectStore, Result, async_trait};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore as _, ObjectStoreExt as _};
use tokio_stream::StreamExt as _;

use crate::limits::{DIRECTORY_PAGE, LEFTOVER_AGE, LISTINGS_MAX};
use crate::link::{Link, Transfer};

/// Name of the marker object that every backup store contains.
pub(crate) const MARKER: &str = "cairn-store";

pub(crate) struct Directory {
    root: PathBuf,
    files: LocalFileSystem,
    /// A path that exists as long as the directory is mounted, used to detect an unmount.
    mount_marker: PathBuf,
    link: Arc<Link>,
}

impl Directory {
    pub(crate) fn open(root: PathBuf, link: Arc<Link>) -> Result<Directory> {
        let files = LocalFileSystem::new_with_prefix(&root).map_err(|error| match root.try_exists() {
            Ok(false) => missing(&root),
            _ => failed(&root, error),
        })?;
        // Without `fsync`, a catalog could survive a power failure while its packs are lost (BK1).
        let files = files.with_fsync(true).with_automatic_cleanup(true);
        Ok(Directory {
            mount_marker: root.join(MARKER),
            root,
            files,
            link,
        })
    }

    /// Opens the directory for a store that is about to be initialized, creating the directory if it is missing.
    pub(crate) fn create(root: PathBuf, link: Arc<Link>) -> Result<Directory> {
        if !root.is_dir() {
            let made = fs::create_dir(&root).and_then(|()| fs::File::open(root.join(".."))?.sync_all());
            made.map_err(|error| failed(&root, error))?;
        }
        Ok(Directory {
            mount_marker: root.clone(),
            ..Directory::open(root, link)?
        })
    }

    /// Fails if the store's directory is no longer mounted. Under an empty mount point, puts would fill the wrong disk
    /// and all backup data would appear lost.
    async fn check_mounted(&self) -> Result<()> {
        let exists = self.checked(tokio::fs::try_exists(&self.mount_marker).await)?;
        exists.then_some(()).ok_or_else(|| missing(&self.root))
    }

    async fn walk(&self, prefix: &str, after: Option<&str>) -> Result<Listing> {
        let mut found = self.files.list(Some(&self.path(prefix)?));
        let mut first = BTreeMap::new();
        let mut more = false;
        while let Some(meta) = self.checked(found.try_next().await)? {
            if Some(meta.location.as_ref()) > after {
                first.insert(meta.location.to_string(), meta);
            }
            if first.len() > DIRECTORY_PAGE {
                more = first.pop_last().is_some();
            }
        }
        self.check_mounted().await?;
        let objects = first.iter().map(|(name, meta)| object(name, meta)).collect();
        Ok(Listing { objects, more })
    }

    async fn read(&self, path: &Path, range: Range<u64>) -> object_store::Result<Bytes> {
        if range.start >= self.files.head(path).await?.size {
            return Ok(Bytes::new());
        }
        self.files.get_range(path, range).await
    }

    fn path(&self, name: &str) -> Result<Path> {
        self.checked(Path::parse(name))
    }

    fn checked<T>(&self, result: std::result::Result<T, impl Display>) -> Result<T> {
        result.map_err(|error| failed(&self.root, error))
    }
}

#[async_trait]
impl ObjectStore for Directory {
    async fn put(&self, name: &str, bytes: Bytes) -> Result<()> {
        self.link.begin(Transfer::Upload(bytes.len() as u64)).await;
        self.check_mounted().await?;
        self.checked(self.files.put(&self.path(name)?, bytes.into()).await)?;
        self.check_mounted().await
    }

    async fn get(&self, name: &str, range: Range<u64>) -> Result<Option<Bytes>> {
        self.link.begin(Transfer::None).await;
        let bytes = match self.read(&self.path(name)?, range).await {
            Err(object_store::Error::NotFound { .. }) => return self.check_mounted().await.map(|()| None),
            read => self.checked(read)?,
        };
        self.link.received(bytes.len()).await;
        Ok(Some(bytes))
    }

    /// Lists objects, repeating the directory walk until two walks agree. Directories are not read in name order, so if
    /// a volume's list of backups is replaced during a walk, the walk can miss both the new file and the deleted old
    /// one. Data objects are never replaced in this way, so one walk suffices under `data/`.
    async fn list(&self, prefix: &str, after: Option<&str>) -> Result<Listing> {
        self.link.begin(Transfer::None).await;
        let mut last = self.walk(prefix, after).await?;
        if prefix.contains("/data/") {
            return Ok(last);
        }
        for _ in 1..LISTINGS_MAX {
            let next = self.walk(prefix, after).await?;
            if next
                .objects
                .iter()
                .map(|it| &it.name)
                .eq(last.objects.iter().map(|it| &it.name))
            {
                return Ok(next);
            }
            last = next;
        }
        Err(failed(
            &self.root,
            format!("the contents of `{prefix}` kept changing while being listed"),
        )
        .hint("Try again."))
    }

    async fn folders(&self) -> Result<Vec<String>> {
        self.link.begin(Transfer::None).await;
        let found = self.checked(self.files.list_with_delimiter(None).await)?;
        self.check_mounted().await?;
        Ok(found.common_prefixes.iter().map(Path::to_string).collect())
    }

    async fn delete(&self, name: &str) -> Result<()> {
        self.link.begin(Transfer::None).await;
        match self.files.delete(&self.path(name)?).await {
            Err(object_store::Error::NotFound { .. }) => Ok(()),
            deleted => self.checked(deleted),
        }
    }
}

pub(crate) fn object(name: &str, meta: &ObjectMeta) -> Object {
    Object {
        name: name.to_string(),
        length: meta.size,
        modified_unix_ms: meta.last_modified.timestamp_millis().try_into().unwrap_or(0),
    }
}

/// Deletes old temporary files under `series`, the directory of one volume's backups. A put writes `NAME#1` and then
/// renames it; if the put is killed, that file remains, and garbage collection never sees it because listings omit it.
/// Deleting such a file too early only makes its put fail.
pub(crate) async fn delete_leftovers(series: PathBuf) -> Result<()> {
    let mut folders = vec![series];
    while let Some(folder) = folders.pop() {
        match delete_leftovers_in(&folder, &mut folders).await {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed(&folder, error)),
            _ => {}
        }
    }
    Ok(())
}

async fn delete_leftovers_in(folder: &std::path::Path, below: &mut Vec<PathBuf>) -> io::Result<()> {
    let mut entries = tokio::fs::read_dir(folder).await?;
    while let Some(entry) = entries.next_entry().await? {
        if entry.file_type().await?.is_dir() {
            below.push(entry.path());
        } else if entry.file_name().as_encoded_bytes().contains(&b'#')
            && entry
                .metadata()
                .await?
                .modified()?
                .elapsed()
                .is_ok_and(|age| age > LEFTOVER_AGE)
        {
            tokio::fs::remove_file(entry.path()).await?;
        }
    }
    Ok(())
}

fn missing(root: &std::path::Path) -> Error {
    Error::new(
        ErrorKind::StoreMissing,
        format!("no backup store found at file://{} (store-missing)", root.display()),
    )
    .hint("Check the URL, and that the directory is mounted. To create a new store, run `cairn store init`.")
}

fn failed(root: &std::path::Path, error: impl Display) -> Error {
    Error::new(
        ErrorKind::Failed,
        format!("can't access the backup store at file://{}: {error}", root.display()),
    )
    .hint(
        "Check that the directory is mounted, has free space and is writable by this user. It must also be listed in \
         `ReadWritePaths` of the cairn-mover systemd unit.",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn with(names: &[&str]) -> (tempfile::TempDir, Directory) {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("cairn-store"), "").unwrap();
        let store = Directory::open(dir.path().into(), Arc::new(Link::new(None))).unwrap();
        for name in names {
            store.put(name, "data".into()).await.unwrap();
        }
        (dir, store)
    }

    #[tokio::test]
    async fn pages_come_in_the_order_of_names() {
        let (_dir, store) = with(&["s/c", "s/a/b", "s/e", "s/a.b", "s/d", "s/a0", "st/a"]).await;
        let page = async |after| {
            let page = store.list("s/", after).await.unwrap();
            (
                Vec::from_iter(page.objects.into_iter().map(|it| it.name)).join(" "),
                page.more,
            )
        };
        assert_eq!(page(None).await, ("s/a.b s/a/b s/a0 s/c".into(), true));
        assert_eq!(page(Some("s/c")).await, ("s/d s/e".into(), false));
    }

    #[tokio::test]
    async fn an_empty_mount_point_is_no_empty_store() {
        let (dir, store) = with(&["s/a"]).await;
        fs::remove_dir_all(&dir).and(fs::create_dir(&dir)).unwrap();
        let errors = [
            store.put("s/b", "data".into()).await.err(),
            store.get("s/a", 0..1).await.err(),
            store.list("s/", None).await.err(),
            store.folders().await.err(),
        ];
        assert_eq!(errors.map(|it| it.unwrap().kind), [ErrorKind::StoreMissing; 4]);
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
    }

    #[tokio::test]
    async fn only_old_leftovers_of_puts_are_deleted() {
        let (dir, _) = with(&["s/data/r/0.pack"]).await;
        let paths = ["0.pack", "1.pack#1", "2.pack#1"].map(|name| dir.path().join("s/data/r").join(name));
        for file in &paths.each_ref().map(|path| fs::File::create(path).unwrap())[..2] {
            file.set_modified(std::time::UNIX_EPOCH).unwrap();
        }
        delete_leftovers(dir.path().join("s")).await.unwrap();
        assert_eq!(paths.map(|path| path.exists()), [true, false, true]);
    }
}
