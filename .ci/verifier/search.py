"""The endless search: runs the jobs that have a `search` field over and over with new seeds, and sums the results."""

import random
import re
import secrets
from collections import Counter
from dataclasses import asdict, dataclass, replace

from .records import FAILED, PASSED, Checksummed, read_records, utc_now, write_records
from .runner import TIMEOUT_MINUTES, Runner
from .table import with_artifacts
from .tree import EXPORT_PATH, first_seed

TALLIES_MAX, FINDINGS_MAX = 1000, 100
# A frequent bug must not push the rare ones out of the list.
FINDINGS_PER_JOB_AND_KEY_MAX = 3
REPLAYS_MAX = 10
# A job that fails this often in a row has nothing more to show on this tree.
FAILURES_IN_A_ROW_MAX = 5
# Other programs can starve a search for hours, so a job that spins is ended by its CPU time instead.
WALL_TIMEOUT_MINUTES = 24 * 60
COMMITS_SHOWN = 10
# How `chaos` and cargo-fuzz print the command that repeats one failure.
REPLAY = re.compile(r"^(?:.*\breplay(?: it)?:|Reproduce with:)\s+((?:chaos|cargo) .{1,500})$", re.MULTILINE)


@dataclass(frozen=True)
class Tally(Checksummed):
    """What one search has tried of one unit."""

    # A random id. With it, a tally that was exported and read back counts only once.
    search: str
    commit: str
    unit: str
    ended: str = ""
    # Failed runs add nothing to `clean`, because they may have stopped early.
    clean: int = 0
    failed_runs: int = 0
    cpu_s: int = 0


@dataclass(frozen=True)
class Finding(Checksummed):
    """A run that has failed."""

    job: str
    key: str
    commit: str
    ended: str
    # The command that repeats the whole run, and those that repeat its failing seeds or inputs, one in each line.
    command: str
    replays: str
    # The name of its log in the cache of the machine that found it.
    log: str


class SearchRecords:
    """The results of this machine's searches, merged with those that the tree has exported."""

    def __init__(self, cache, tree):
        self.cache, self.tree = cache, tree
        paths = (tree.root / EXPORT_PATH, cache.search_records)
        tallies = [tally for path in paths for tally in read_records(path, Tally)]
        tallies.sort(key=lambda tally: (tally.ended, tally.clean + tally.failed_runs))
        self.tallies = {(tally.search, tally.unit): tally for tally in tallies}
        findings = dict.fromkeys(finding for path in paths for finding in read_records(path, Finding))
        self.findings = sorted(findings, key=lambda finding: finding.ended)

    def all(self):
        return [*list(self.tallies.values())[-TALLIES_MAX:], *self.findings[-FINDINGS_MAX:]]

    def add(self, search, job, cpu_s, finding):
        """Records a run of `job`, which has passed unless there is a `finding`."""
        count, unit = job.search_size
        old = self.tallies.pop((search, unit), Tally(search, self.tree.label, unit))
        counts = {"failed_runs": old.failed_runs + 1} if finding else {"clean": old.clean + count}
        self.tallies[search, unit] = replace(old, ended=utc_now(), cpu_s=old.cpu_s + round(cpu_s), **counts)
        if finding and len(self.current_findings([job])) < FINDINGS_PER_JOB_AND_KEY_MAX:
            self.findings = [*self.findings, finding][-FINDINGS_MAX:]
        write_records(self.cache.search_records, self.all())

    def delete_unused_logs(self):
        kept = {finding.log for finding in self.findings}
        for log in self.cache.logs.glob("search-*"):
            if log.name not in kept:
                log.unlink()

    def current_findings(self, jobs):
        """Returns the failures of `jobs` on this tree."""
        wanted = {(job.name, self.tree.key_of(job)) for job in jobs}
        return [finding for finding in self.findings if (finding.job, finding.key) in wanted]

    def summary(self):
        """Returns the sums of each commit, newest first, the sums over all commits, and the findings."""
        commits, total = {}, {}
        for tally in sorted(self.tallies.values(), key=lambda tally: tally.ended, reverse=True):
            for sums in (commits.setdefault(tally.commit, {}), total):
                counts = {"clean": tally.clean, "failed_runs": tally.failed_runs, "cpu_s": tally.cpu_s}
                sums.setdefault(tally.unit, Counter()).update(counts)
        return {"commits": commits, "total": total, "findings": list(map(asdict, self.findings))}

    def print_summary(self):
        if not self.tallies:
            return
        summary = self.summary()
        print(f"\n{'SEARCHED':12} {'UNIT':20} {'CLEAN':>10} {'FAILED RUNS':>12} {'CPU':>10}")
        for commit, units in [*list(summary["commits"].items())[:COMMITS_SHOWN], ("all commits", summary["total"])]:
            for unit, sums in sorted(units.items()):
                print(f"{commit:12} {unit:20} {sums['clean']:10} {sums['failed_runs']:12} {sums['cpu_s'] // 60:6} min")
        for finding in self.findings[-COMMITS_SHOWN:]:
            print(describe(finding))
        if len(self.findings) > COMMITS_SHOWN:
            print("`.ci/verify status --json` also lists the earlier failures")


def describe(finding):
    commands = [f"the run: {finding.command}", *(f"replay:  {line}" for line in finding.replays.splitlines())]
    return "\n    ".join([f"failed   {finding.job} on {finding.commit}; its log is {finding.log}", *commands])


class Search(Runner):
    """Searches one tree, until the deadline, until another run wants the cache, or until no job can start."""

    def __init__(self, tree, cache, records, minutes):
        super().__init__(tree, cache, records, minutes)
        self.id = secrets.token_hex(8)
        self.results = SearchRecords(cache, tree)
        self.results.delete_unused_logs()
        self.queue = []
        # The table's job and the command of each run in progress, by the name of the run.
        self.origins = {}
        self.failures_in_a_row = Counter()
        self.counts = Counter()
        self.has_yielded = False

    def search(self, table, jobs):
        # In the table's order, short searches would never reach the last jobs.
        self.queue = random.sample(jobs, len(jobs))
        self.run(replace(job, background=True) for job in with_artifacts(table, jobs) if job.is_artifact)

    def may_continue(self):
        self.has_yielded = self.cache.is_wanted()
        return not self.has_yielded and super().may_continue()

    def timeout_minutes(self, job):
        return WALL_TIMEOUT_MINUTES

    def start_jobs(self, pending):
        pending = super().start_jobs(pending)
        while job := next(filter(self.try_start_run, self.queue), None):
            self.queue.remove(job)
            self.queue.append(job)
        return pending

    def try_start_run(self, job):
        if self.failures_in_a_row[job.name] >= FAILURES_IN_A_ROW_MAX:
            return False
        seed = first_seed(random.getrandbits(64))
        command = job.run.replace("{seed}", str(seed))
        limit = f"ulimit -t {TIMEOUT_MINUTES * 60}"
        run = replace(job, name=f"search-{job.name}-{seed}", run=f"{limit}; {command}", background=True)
        if not self.try_start(run):
            return False
        self.origins[run.name] = (job, command)
        return True

    def finish(self, process, verdict, cpu_s):
        if process.job.is_artifact:
            super().finish(process, verdict, cpu_s)
            return
        job, command = self.origins.pop(process.job.name)
        self.counts[verdict] += 1
        self.failures_in_a_row[job.name] = 0 if verdict == PASSED else self.failures_in_a_row[job.name] + 1
        finding = None
        if verdict == FAILED:
            replays = "\n".join(REPLAY.findall(process.log.read_text(errors="replace"))[:REPLAYS_MAX])
            key = self.tree.key_of(job)
            finding = Finding(job.name, key, self.tree.label, utc_now(), command, replays, process.log.name)
        if verdict in (PASSED, FAILED):
            self.results.add(self.id, job, cpu_s, finding)
        print(describe(finding) if finding else f"{verdict:8} {job.name}: {job.search}, CPU {cpu_s:.0f} s")
        if finding not in self.results.findings:
            process.log.unlink()
