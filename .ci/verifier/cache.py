"""The directory in which builds, tools, base images, logs and records outlive a clone."""

import contextlib
import fcntl
import glob
import os
import subprocess
from pathlib import Path

from . import UsageError
from .tree import git

# .ci/common has the same default. Keep it short: tests put Unix sockets below it, whose paths have at most 107 bytes.
DEFAULT_PATH = "/var/tmp/cairn-cache"
DEFAULT_SIZE_GIB = 30
IMAGE_DIRECTORIES = ("hosts", "platforms")
TAG = "Signature: 8a477f597d28d172789f06886806bc55\n# The cache of Cairn's .ci/verify.\n"


def remove(*paths):
    subprocess.run(["rm", "-rf", "--one-file-system", "--", *paths], check=True)


def disk_usage(path):
    return int(subprocess.check_output(["du", "-sx", "--block-size=1", path]).split()[0])


def abort_fuse_mounts(directories):
    """Aborts the FUSE connections that are mounted below `directories`, in any mount namespace.

    A killed test that is its own FUSE server can wait for its own response for ever. Only an abort ends that process.
    """
    connections = set()
    for table in glob.glob("/proc/[0-9]*/task/*/mountinfo"):
        with contextlib.suppress(OSError):  # The thread has ended.
            for line in Path(table).read_text(errors="replace").splitlines():
                _, _, device, _, mount_point, *_ = line.split()
                if " - fuse " in line and any(map(Path(mount_point).is_relative_to, directories)):
                    connections.add(device.split(":")[1])
    for connection in connections:
        script = f"mount -t fusectl none /sys/fs/fuse && echo >/sys/fs/fuse/{connection}/abort"
        subprocess.run(["unshare", "--mount", "sh", "-c", script], check=False)


def try_lock(file):
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


class Cache:
    """One run and one search can exist at a time. They take turns by two more locks, and the run has precedence."""

    def __init__(self):
        self.path = Path(os.environ.get("CAIRN_CACHE") or DEFAULT_PATH).resolve()
        self.source = self.path / "src"
        self.scratch = self.path / "tmp"
        self.logs = self.path / "logs"
        self.records = self.path / "records.jsonl"
        self.search_records = self.path / "search.jsonl"
        try:
            self.size_max = float(os.environ.get("CAIRN_CACHE_GIB", DEFAULT_SIZE_GIB)) * 2**30
        except ValueError as error:
            raise UsageError("CAIRN_CACHE_GIB must be a number") from error

    def lock(self):
        """Reserves the cache for a run until this process ends. Waits for a search to pause."""
        self.enter("run")
        fcntl.flock(self.wanted_file, fcntl.LOCK_EX)
        fcntl.flock(self.used_file, fcntl.LOCK_EX)

    def is_wanted(self):
        """Returns whether a run has the cache, or waits for it."""
        is_free = try_lock(self.wanted_file)
        fcntl.flock(self.wanted_file, fcntl.LOCK_UN)
        return not is_free

    def try_borrow(self):
        """Reserves the cache for a search, which must call `give_back` as soon as it `is_wanted`."""
        return not self.is_wanted() and try_lock(self.used_file)

    def give_back(self):
        fcntl.flock(self.used_file, fcntl.LOCK_UN)

    def enter(self, role):
        """Creates the cache if necessary, and makes this process its only `run` or its only `search`."""
        self.path.mkdir(parents=True, exist_ok=True)
        tag = self.path / "CACHEDIR.TAG"
        # A run executes programs from the cache, and deletes files in it.
        is_tagged = tag.exists() and tag.read_text() == TAG
        is_new = set(os.listdir(self.path)) <= {tag.name, *IMAGE_DIRECTORIES}
        if not (is_tagged or is_new) or self.path.stat().st_uid != os.geteuid():
            raise UsageError(f"{self.path} has other files or another owner: set CAIRN_CACHE to a new directory")
        if not is_tagged:
            tag.write_text(TAG)
        self.role_file, self.wanted_file, self.used_file = (
            (self.path / f"{name}.lock").open("a") for name in (role, "wanted", "used")
        )
        if not try_lock(self.role_file):
            raise UsageError(f"another {role} uses {self.path}: wait for it, or stop it")

    def clean(self):
        """Removes what namespaces do not: the hung FUSE mounts, loop devices and temporary files of earlier runs."""
        scratch = (self.scratch, self.source / "target/tmp")
        abort_fuse_mounts(scratch)
        for backing_file in Path("/sys/block").glob("loop*/loop/backing_file"):
            try:
                path = Path(backing_file.read_text().strip())
            except OSError:
                continue  # Its owner has just detached it.
            if any(map(path.is_relative_to, scratch)):
                subprocess.run(["losetup", "--detach", f"/dev/{backing_file.parts[3]}"], check=False)
        remove(*scratch)
        for path in (*scratch, self.logs):
            path.mkdir(parents=True, exist_ok=True)
        self.scratch.chmod(0o1777)

    def trim(self):
        """Deletes whole builds and images, largest first, until the cache is within its bound."""
        excess = disk_usage(self.path) - self.size_max
        if excess <= 0:
            return
        parts = [*self.source.glob("target/*"), *(self.path / name for name in IMAGE_DIRECTORIES), self.scratch]
        for size, path in sorted(((disk_usage(path), path) for path in parts if path.exists()), reverse=True):
            if excess > 0:
                print(f"the cache exceeds CAIRN_CACHE_GIB: deleting {path}")
                # Renamed first, so that an interruption leaves no half of a build or an image.
                remove(path if path == self.scratch else path.rename(self.scratch / f"deleted-{path.name}"))
                self.scratch.mkdir(exist_ok=True)
                excess -= size

    def prepare(self, tree):
        self.clean()
        self.trim()
        self.check_out(tree)

    def check_out(self, tree):
        """Copies the tree into the cache. Git rewrites only files that differ, so Cargo rebuilds only their crates."""
        commit = tree.as_commit()
        git(self.source, "init", "--quiet")
        remove(*self.source.glob(".git/*.lock"))
        git(self.source, "fetch", "--quiet", "--force", "--tags", "--update-shallow", tree.root, commit)
        git(self.source, "checkout", "--quiet", "--force", "-B", "verified", commit)
        git(self.source, "clean", "--quiet", "--force", "-d")
