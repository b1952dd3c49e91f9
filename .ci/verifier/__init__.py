"""The implementation of `.ci/verify`.

Reading order: `table`, `tree`, `records`, `cache`, `runner`, `search`, `command`.

Invariants:
1. A job counts as passed only if an intact record says so for this tree, this command and this CPU architecture.
2. A record is written when its job has ended by itself or timed out, so an interrupted job has none.
3. A failure stands until the tree or the job's command changes.
4. No process, mount or file in /dev/shm outlives its job, however the job or the runner ends. The next run
   removes the exception: a process that hangs in its own FUSE mount.
5. A search never makes a job count as passed, and never keeps another run from the cache.
"""


class UsageError(Exception):
    """Bad input or an unsuitable machine. The message says what to do."""
