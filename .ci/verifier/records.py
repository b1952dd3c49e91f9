"""Stores the results of jobs, as lines of JSON with a checksum, and derives each job's state from them."""

import json
import os
import platform
from dataclasses import asdict, dataclass
from datetime import UTC, datetime

from .tree import EXPORT_PATH, short_hash

PASSED, FAILED, SKIPPED, STALE, NEVER_RUN = "passed", "failed", "skipped", "stale", "never run"
RECORDS_PER_JOB_MAX = 50


def utc_now():
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


class Checksummed:
    """A data class that is stored as a line of JSON."""

    def encode(self):
        fields = asdict(self)
        return json.dumps(fields | {"checksum": short_hash(json.dumps(fields))}, separators=(",", ":"))

    def applies_here(self):
        return True


@dataclass(frozen=True)
class Record(Checksummed):
    job: str
    verdict: str
    key: str
    # HEAD, with a `+` if there were uncommitted changes.
    commit: str
    # In UTC, in ISO 8601.
    ended: str
    wall_s: int
    cpu_s: int
    # The command that repeats the job, with its seeds.
    command: str
    architecture: str = platform.machine()

    def applies_here(self):
        return self.architecture == platform.machine()


def read_records(path, kind=Record):
    """Yields the file's records, except those that are damaged, or of another kind, format or architecture."""
    for line in path.read_text(errors="replace").split("\n") if path.is_file() else ():
        try:
            record = kind(**{name: value for name, value in json.loads(line).items() if name != "checksum"})
        except (AttributeError, TypeError, ValueError):
            continue
        if record.encode() == line and record.applies_here():
            yield record


def write_records(path, records):
    temporary = path.with_suffix(".new")
    with temporary.open("w") as file:
        file.writelines(record.encode() + "\n" for record in records)
        file.flush()
        os.fsync(file.fileno())
    temporary.replace(path)


class Records:
    """This machine's records, merged with those that the tree has exported."""

    def __init__(self, path, tree):
        self.path = path
        self.tree = tree
        self.by_job = {}
        distinct = dict.fromkeys([*read_records(tree.root / EXPORT_PATH), *read_records(path)])
        for record in sorted(distinct, key=lambda record: record.ended):
            self.by_job.setdefault(record.job, []).append(record)

    def of(self, job):
        """Returns the job's records under all keys, oldest first."""
        return self.by_job.get(job.name, [])

    def state(self, job):
        """Returns the job's state on this tree, and the record that decides it, if there is one."""
        wanted = (self.tree.key_of(job), self.tree.command_of(job))
        current = {record.verdict: record for record in self.of(job) if (record.key, record.command) == wanted}
        for verdict in (FAILED, PASSED, SKIPPED):
            if verdict in current:
                return verdict, current[verdict]
        return (STALE, self.of(job)[-1]) if self.of(job) else (NEVER_RUN, None)

    def has_failed_last(self, job):
        """Returns whether the job has failed on the last tree on which it ran."""
        return any(record.verdict == FAILED and record.key == self.of(job)[-1].key for record in self.of(job))

    def add(self, job, record):
        records = self.by_job.setdefault(job.name, [])
        records.append(record)
        _, deciding = self.state(job)
        while len(records) > RECORDS_PER_JOB_MAX:
            del records[1 if records[0] is deciding else 0]
        write_records(self.path, [record for records in self.by_job.values() for record in records])

    def export(self, jobs, others):
        """Writes the deciding record of each job into the tree, followed by `others`. Returns their number."""
        records = [record for _, record in map(self.state, jobs) if record] + others
        write_records(self.tree.root / EXPORT_PATH, records)
        return len(records)
