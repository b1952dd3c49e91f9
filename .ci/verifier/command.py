"""The command line of `.ci/verify`."""

import argparse
import json
import math
import os
import subprocess
import sys
import time
from collections import Counter
from dataclasses import asdict
from fnmatch import fnmatchcase
from pathlib import Path

from . import UsageError
from .cache import DEFAULT_PATH, DEFAULT_SIZE_GIB, Cache
from .records import FAILED, PASSED, SKIPPED, Records
from .runner import JOB_MINUTES, Runner
from .search import Search, SearchRecords
from .table import TABLE_PATH, TIERS, load_table, with_artifacts
from .tree import EXPORT_PATH, Tree, git

DESCRIPTION = f"""\
  .ci/verify [JOB…]          runs the jobs that have no verdict on this tree, former failures first; needs root
  .ci/verify status [JOB…]   lists each job as passed, failed, skipped, stale or never run, and sums the searches
  .ci/verify search [JOB…]   gives idle CPU time to new seeds, until it is stopped or for --minutes; needs root
  .ci/verify export          writes the records to {EXPORT_PATH}, so that another machine can continue

The first two exit with 0 only if all selected jobs have passed, and a search only if it has found no failure. Builds,
logs and records are in CAIRN_CACHE (default {DEFAULT_PATH}), which is trimmed to CAIRN_CACHE_GIB (default
{DEFAULT_SIZE_GIB}) before and after a run."""


def parse_arguments():
    parser = argparse.ArgumentParser(description=DESCRIPTION, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("jobs", nargs="*", metavar="JOB", help="any name, or a pattern such as 'hosts-*' in the tier")
    parser.add_argument("--tier", choices=TIERS, help="with the tiers below it (default commit; to search, release)")
    parser.add_argument("--minutes", type=float, default=math.inf, help="stop after this time; the next run continues")
    parser.add_argument("--again", action="store_true", help="ignore earlier verdicts")
    parser.add_argument("--shard", type=int, nargs=2, default=(1, 1), metavar=("I", "N"), help="only part I of N")
    parser.add_argument("--json", action="store_true", help="print the status as JSON")
    arguments = parser.parse_intermixed_args()
    arguments.action = arguments.jobs.pop(0) if arguments.jobs[:1] in (["status"], ["export"], ["search"]) else "run"
    arguments.tier = arguments.tier or ("release" if arguments.action == "search" else "commit")
    if not 1 <= arguments.shard[0] <= arguments.shard[1]:
        parser.error("--shard I N needs 1 <= I <= N")
    return arguments


def select(table, arguments):
    tiers = TIERS[: TIERS.index(arguments.tier) + 1]
    patterns = arguments.jobs or ["*"]

    def matches(job, pattern):
        # A wildcard stays within the tiers, because one job of the release tier can start hours of builds.
        is_in_tiers = job.tier in tiers or (job.is_artifact and bool(arguments.jobs) and tiers == TIERS)
        return job.name == pattern or (is_in_tiers and fnmatchcase(job.name, pattern))

    for pattern in arguments.jobs:
        if not any(matches(job, pattern) for job in table.values()):
            raise UsageError(f"no job matches `{pattern}` in this tier: `.ci/verify status --tier release` lists all")
    jobs = [job for job in table.values() if any(matches(job, pattern) for pattern in patterns)]
    if arguments.action == "search" and not (jobs := [job for job in jobs if job.search]):
        raise UsageError(f"none of these jobs has a `search` field in {TABLE_PATH}")
    index, count = arguments.shard
    return jobs[index - 1 :: count]


def describe(job, state, record):
    """Returns the job's line of the status."""
    line = f"{job.name:34} {job.tier or 'artifact':8} {state:10}"
    if not record:
        return line.rstrip()
    remarks = [f"last {record.verdict}"] if state != record.verdict else []
    if record.cpu_s > job.budget * 60:
        remarks.append(f"over its budget of {job.budget * 60:.0f} s of CPU")
    if not job.is_artifact and (record.cpu_s / job.cpus if job.background else record.wall_s) > JOB_MINUTES * 60:
        remarks.append(f"longer than {JOB_MINUTES} minutes")
    return f"{line} {record.wall_s:5} s {record.cpu_s:5} s  {record.commit:11} {', '.join(remarks)}".rstrip()


def print_status(table, jobs, records, searches, as_json):
    states = {job: records.state(job) for job in table.values()}
    if as_json:
        rows = [
            {"name": job.name, "tier": job.tier, "state": state, "record": record and asdict(record)}
            for job, (state, record) in states.items()
            if job in jobs
        ]
        print(json.dumps({"key": records.tree.key, "jobs": rows, "search": searches.summary()}, indent=2))
    else:
        print(f"{'JOB':34} {'TIER':8} {'STATE':10} {'WALL':>7} {'CPU':>7}  COMMIT")
        for job in jobs:
            print(describe(job, *states[job]))
        print(f"\nkey {records.tree.key}")
        for tier in TIERS:
            counts = Counter(state for job, (state, _) in states.items() if job.tier == tier)
            print(f"{tier:8} {', '.join(f'{count} {state}' for state, count in counts.most_common())}")
        searches.print_summary()
    return all(states[job][0] == PASSED for job in jobs) and not searches.current_findings(jobs)


def run(table, jobs, tree, cache, arguments):
    started = time.monotonic()
    cache.lock()
    records = Records(cache.records, tree)
    verdicts = {job.name: records.state(job)[0] for job in jobs if not arguments.again and not job.is_artifact}
    missing = [job for job in jobs if verdicts.get(job.name) not in (PASSED, FAILED)]
    missing.sort(key=lambda job: not records.has_failed_last(job))
    print(f"key {tree.key}: {len(missing)} of {len(jobs)} jobs to run; logs are in {cache.logs}")
    if missing:
        runner = Runner(tree, cache, records, arguments.minutes)
        cache.prepare(tree)
        verdicts |= runner.run(with_artifacts(table, missing))
        cache.trim()

    print(f"\nThe run took {(time.monotonic() - started) / 60:.1f} minutes.")
    if failed := [name for name, verdict in verdicts.items() if verdict == FAILED]:
        print(f"Failed: {', '.join(failed)}")
    counts = Counter(verdicts.get(job.name) for job in jobs)
    if unfinished := len(jobs) - counts[PASSED] - counts[FAILED] - counts[SKIPPED]:
        print(f"Jobs that lacked time or an artifact: {unfinished}. The next run continues with them.")
    print(f"jobs: {counts[PASSED]} passed, {len(failed)} failed, {counts[SKIPPED]} skipped")
    return counts[PASSED] == len(jobs)


def search(root, cache, arguments):
    deadline = time.monotonic() + arguments.minutes * 60
    cache.enter("search")
    counts = Counter()
    while time.monotonic() < deadline:
        if not cache.try_borrow():
            time.sleep(1)
            continue
        # After a pause, the builds in the cache are probably of a newer tree.
        table, tree = load_table(root), Tree(root)
        print(f"searching {tree.label}, key {tree.key}; logs are in {cache.logs}")
        cache.prepare(tree)
        runner = Search(tree, cache, Records(cache.records, tree), (deadline - time.monotonic()) / 60)
        runner.search(table, select(table, arguments))
        counts += runner.counts
        counts[FAILED] += list(runner.verdicts.values()).count(FAILED)
        if not runner.has_yielded:
            cache.trim()
            break
        cache.give_back()
        print("paused: another run wants the cache")

    SearchRecords(cache, Tree(root)).print_summary()
    print(f"\nruns: {counts[PASSED]} passed, {counts[FAILED]} failed, {counts[SKIPPED]} skipped")
    if not counts.total():
        print("No job has ended: give the search more than the builds and one job's budget take.")
    return counts[PASSED] == counts.total() > 0


def main():
    sys.stdout.reconfigure(line_buffering=True)
    arguments = parse_arguments()
    root = Path(__file__).resolve().parents[2]
    try:
        # Git sets these for hooks. They would redirect the checkout in the cache to the caller's repository.
        for name in git(root, "rev-parse", "--local-env-vars").split():
            os.environ.pop(name, None)
        table, tree, cache = load_table(root), Tree(root), Cache()
        jobs = select(table, arguments)
        if arguments.action in ("run", "search") and os.geteuid() != 0:
            raise UsageError("jobs install packages and use namespaces: run this as root, on a machine for tests")
        if arguments.action == "search":
            return 0 if search(root, cache, arguments) else 1
        if arguments.action == "run":
            return 0 if run(table, jobs, tree, cache, arguments) else 1
        records, searches = Records(cache.records, tree), SearchRecords(cache, tree)
        if arguments.action == "status":
            return 0 if print_status(table, jobs, records, searches, arguments.json) else 1
        count = records.export((job for job in table.values() if not job.is_artifact), searches.all())
        print(f"{count} records are in {EXPORT_PATH}: commit it")
        return 0
    except (UsageError, OSError, subprocess.CalledProcessError) as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        print("interrupted: the next run continues with the unfinished jobs", file=sys.stderr)
        return 130
