"""Identifies the working tree, including its uncommitted changes."""

import hashlib
import os
import re
import shutil
import subprocess
import tempfile

from .table import TABLE_PATH

EXPORT_PATH = ".ci/records.jsonl"
# Only the jobs with `reads_pages` read these. Tests run the commands of the README and of the guide.
PAGES = re.compile(r"(.*/)?(CHANGELOG|CONTRIBUTING|DESIGN|GLOSSARY|RESULTS|RULES|SECURITY)\.md")


def git(directory, *arguments, **variables):
    command = ["git", "-C", directory, *arguments]
    return subprocess.check_output(command, env=os.environ | variables, text=True).strip()


def short_hash(text):
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def first_seed(number):
    """Maps any number to the first of 100,000 seeds that are above all fixed ones."""
    return (1000 + number % 10**8) * 10**5


class Tree:
    """A snapshot of all files that Git does not ignore."""

    def __init__(self, root):
        self.root = root
        self.commit = git(root, "rev-parse", "HEAD")
        with tempfile.TemporaryDirectory() as directory:
            # A copy of the index spares hashing unchanged files, and leaves the user's staging alone.
            index = shutil.copy2(root / git(root, "rev-parse", "--git-path", "index"), directory)
            git(root, "add", "--all", GIT_INDEX_FILE=index)
            self.id = git(root, "write-tree", GIT_INDEX_FILE=index)
        self.is_modified = self.id != git(root, "rev-parse", "HEAD^{tree}")
        self.label = self.commit[:10] + ("+" if self.is_modified else "")
        entries = {line.split("\t")[1]: line for line in git(root, "ls-tree", "-r", self.id).splitlines()}
        entries.pop(EXPORT_PATH, None)
        self.key_with_pages = short_hash("\n".join(entries.values()))
        # A record holds its job's command, so a corrected budget or a new job need not invalidate it.
        entries.pop(TABLE_PATH, None)
        self.key = short_hash("\n".join(line for path, line in entries.items() if not PAGES.fullmatch(path)))

    def key_of(self, job):
        return self.key_with_pages if job.reads_pages else self.key

    def command_of(self, job):
        """Returns the job's command. Its new seeds follow from the key, so a repetition can't draw luckier ones."""
        return job.run.replace("{seed}", str(first_seed(int(short_hash(self.key + job.name), 16))))

    def as_commit(self):
        """Returns HEAD, or if the tree is modified, an unreferenced commit on top of it."""
        if not self.is_modified:
            return self.commit
        identity = ("-c", "user.name=verify", "-c", "user.email=")
        return git(self.root, *identity, "commit-tree", self.id, "-p", self.commit, "-m", "Uncommitted changes")
