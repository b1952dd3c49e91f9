//! An object store backed by a directory, usually on a file server.

mod tree;

use std::fmt::Display;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use bytes::Bytes;
use cairn_backup::{Error, ErrorKind, Listing, ObjectStore, Result, async_trait};

use self::tree::Tree;
use crate::FULL_HINT;
use crate::limits::{DIRECTORY_TIMEOUT, LISTINGS_MAX};
use crate::link::{Link, Transfer};

/// Name of the marker object that every backup store contains.
pub(crate) const MARKER: &str = "cairn-store";

/// The size of the file system that holds a directory store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FileSystemSpace {
    /// Bytes that are available to an ordinary user.
    pub free_bytes: u64,
    /// Bytes in total.
    pub total_bytes: u64,
}

pub(crate) struct Directory {
    root: PathBuf,
    /// Whether the store is being initialized, and so has no marker yet.
    is_new: bool,
    link: Arc<Link>,
}

impl Directory {
    pub(crate) fn open(root: PathBuf, link: Arc<Link>) -> Directory {
        Directory {
            root,
            is_new: false,
            link,
        }
    }

    /// Opens the directory for a store that is about to be initialized, creating the directory if it is missing.
    pub(crate) fn create(root: PathBuf, link: Arc<Link>) -> Result<Directory> {
        if !root.is_dir() {
            let made = fs::create_dir(&root).and_then(|()| fs::File::open(root.join(".."))?.sync_all());
            made.map_err(|error| explain(&root, &error))?;
        }
        Ok(Directory {
            root,
            is_new: true,
            link,
        })
    }

    /// Runs `work` on a thread that may block. Fails if the store's directory is not mounted: under an empty mount
    /// point, puts would fill the wrong disk and all backup data would appear lost.
    async fn run<T: Send + 'static>(&self, work: impl FnOnce(&Tree) -> io::Result<T> + Send + 'static) -> Result<T> {
        let root = self.root.clone();
        let is_new = self.is_new;
        let done = self.link.blocking.run(DIRECTORY_TIMEOUT, move || {
            let tree = Tree::open(&root).map_err(|error| match error.kind() {
                io::ErrorKind::NotFound => missing(&root),
                _ => explain(&root, &error),
            })?;
            let check_mounted = || match is_new || tree.has_file(MARKER).map_err(|error| explain(&root, &error))? {
                true => Ok(()),
                false => Err(missing(&root)),
            };
            check_mounted()?;
            let result = work(&tree);
            check_mounted()?;
            result.map_err(|error| explain(&root, &error))
        });
        done.await.map_err(|error| match error.kind() {
            io::ErrorKind::TimedOut => hanging(&self.root),
            _ => failed(&self.root, error),
        })?
    }

    async fn walk(&self, prefix: &str, after: Option<&str>) -> Result<Listing> {
        let prefix = prefix.to_string();
        let after = after.map(String::from);
        self.run(move |tree| tree.list(&prefix, after.as_deref())).await
    }

    /// Deletes old temporary files under `prefix`. A put writes `NAME#1` and then renames it; if the put is killed,
    /// that file remains, and garbage collection never sees it because listings omit it. Deleting such a file too early
    /// only makes its put fail.
    pub(crate) async fn delete_leftovers(&self, prefix: String) -> Result<()> {
        self.run(move |tree| tree.delete_leftovers(&prefix)).await
    }

    pub(crate) async fn space(&self) -> Result<Option<FileSystemSpace>> {
        self.run(Tree::space).await
    }
}

#[async_trait]
impl ObjectStore for Directory {
    async fn put(&self, name: &str, bytes: Bytes) -> Result<()> {
        self.link.begin(Transfer::Upload(bytes.len() as u64)).await;
        let name = name.to_string();
        // The thread outlives a dropped future. Its object must not fill the space that the failed job has just freed.
        let caller = Arc::new(());
        let alive = Arc::downgrade(&caller);
        self.run(move |tree| tree.write(&name, &bytes, || alive.strong_count() > 0))
            .await
    }

    async fn get(&self, name: &str, range: Range<u64>) -> Result<Option<Bytes>> {
        self.link.begin(Transfer::None).await;
        let name = name.to_string();
        let bytes = self.run(move |tree| tree.read(&name, range)).await?;
        self.link.received(bytes.as_ref().map_or(0, Vec::len)).await;
        Ok(bytes.map(Bytes::from))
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
            let names = next.objects.iter().map(|it| &it.name);
            if names.eq(last.objects.iter().map(|it| &it.name)) {
                return Ok(next);
            }
            last = next;
        }
        let why = format!("the contents of `{prefix}` kept changing while being listed");
        Err(failed(&self.root, why).hint("Try again."))
    }

    async fn folders(&self) -> Result<Vec<String>> {
        self.link.begin(Transfer::None).await;
        self.run(Tree::folders).await
    }

    async fn delete(&self, name: &str) -> Result<()> {
        self.link.begin(Transfer::None).await;
        let name = name.to_string();
        self.run(move |tree| tree.delete(&name)).await
    }
}

fn missing(root: &Path) -> Error {
    Error::new(
        ErrorKind::StoreMissing,
        format!("no backup store found at file://{} (store-missing)", root.display()),
    )
    .hint("Check the URL, and that the directory is mounted. To create a new store, run `cairn store add`.")
}

fn hanging(root: &Path) -> Error {
    let what = format!(
        "file://{} did not respond within {DIRECTORY_TIMEOUT:.0?}",
        root.display()
    );
    Error::new(ErrorKind::Unreachable, what).hint("Check the file server, and that the file system is not frozen.")
}

fn failed(root: &Path, error: impl Display) -> Error {
    let what = format!("can't access the backup store at file://{}: {error}", root.display());
    Error::new(ErrorKind::Failed, what)
}

fn explain(root: &Path, error: &io::Error) -> Error {
    let hint = match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            let what = format!("the backup store at file://{} is full: {error}", root.display());
            return Error::new(ErrorKind::StoreFull, what).hint(FULL_HINT);
        }
        // A network file system reports an outage of its server in these ways.
        io::ErrorKind::StaleNetworkFileHandle
        | io::ErrorKind::TimedOut
        | io::ErrorKind::NotConnected
        | io::ErrorKind::HostUnreachable => {
            let what = format!(
                "the backup store at file://{} is not responding: {error}",
                root.display()
            );
            return Error::new(ErrorKind::Unreachable, what).hint("Check the file server and the network.");
        }
        io::ErrorKind::NotADirectory => {
            "Cairn follows no symbolic link inside a store. Find out who has created it, and remove it."
        }
        io::ErrorKind::PermissionDenied => "Check that this user owns the directory and all files in it.",
        io::ErrorKind::ReadOnlyFilesystem => {
            "Check that the directory is mounted for writing, and listed in `ReadWritePaths` of the cairn-mover unit."
        }
        _ => "Check that the directory is mounted, and that its file server works.",
    };
    failed(root, error).hint(hint)
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn with(names: &[&str]) -> (tempfile::TempDir, Directory) {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("cairn-store"), "").unwrap();
        let store = Directory::open(dir.path().into(), Arc::new(Link::new(None)));
        for name in names {
            store.put(name, "data".into()).await.unwrap();
        }
        (dir, store)
    }

    #[tokio::test]
    async fn listing_pages_are_sorted_by_name() {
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
    async fn empty_mount_point_is_not_taken_for_empty_store() {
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
    async fn cleanup_deletes_only_old_temporary_upload_files() {
        let (dir, store) = with(&["s/data/r/0.pack"]).await;
        let paths = ["0.pack", "1.pack#1", "2.pack#1"].map(|name| dir.path().join("s/data/r").join(name));
        for file in &paths.each_ref().map(|path| fs::File::create(path).unwrap())[..2] {
            file.set_modified(std::time::UNIX_EPOCH).unwrap();
        }
        store.delete_leftovers("s/".into()).await.unwrap();
        assert_eq!(paths.map(|path| path.exists()), [true, false, true]);
    }

    #[tokio::test]
    async fn requests_never_follow_symbolic_links() {
        let (dir, store) = with(&["s/own"]).await;
        let outside = tempfile::tempdir().unwrap();
        for name in ["victim", "victim#1"] {
            let file = fs::File::create(outside.path().join(name)).unwrap();
            file.set_modified(std::time::UNIX_EPOCH).unwrap();
        }
        for (link, target) in [("t", ""), ("s/folder", ""), ("s/file", "victim"), ("s/new#1", "victim")] {
            std::os::unix::fs::symlink(outside.path().join(target), dir.path().join(link)).unwrap();
        }
        rustix::fs::mkfifoat(rustix::fs::CWD, dir.path().join("s/pipe"), rustix::fs::Mode::RUSR).unwrap();

        assert_eq!(store.folders().await.unwrap(), ["s"]);
        for (prefix, count) in [("s/", 1), ("t/", 0), ("s/folder/", 0)] {
            assert_eq!(store.list(prefix, None).await.unwrap().objects.len(), count, "{prefix}");
            store.delete_leftovers(prefix.into()).await.unwrap();
        }
        for name in ["t/victim", "s/folder/victim", "s/file", "s/pipe"] {
            assert_eq!(store.get(name, 0..1).await.unwrap(), None, "{name}");
        }
        for name in ["s/file", "s/new"] {
            store.put(name, "data".into()).await.unwrap();
        }
        for name in ["t/victim", "s/folder/victim"] {
            let error = store.put(name, "data".into()).await.unwrap_err();
            assert!(error.what.contains("symbolic link"), "{error}");
            store.delete(name).await.unwrap();
        }
        store.delete("s/../cairn-store").await.unwrap_err();
        assert_eq!(fs::read_dir(&outside).unwrap().count(), 2);
        assert_eq!(fs::read(outside.path().join("victim")).unwrap(), b"");
    }
}
