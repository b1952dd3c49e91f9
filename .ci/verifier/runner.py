"""Schedules jobs, runs each in namespaces of its own, and records the results."""

import os
import re
import signal
import subprocess
import time
from pathlib import Path

from .records import FAILED, PASSED, SKIPPED, Record, utc_now

# A job should last at most this long. `status` lists those that take longer.
JOB_MINUTES = 15
# These end a job that hangs.
TIMEOUT_MINUTES, ARTIFACT_TIMEOUT_MINUTES = 30, 180
PROGRESS_INTERVAL_S = 120
LOG_TAIL_LINES = 80
# These variables of the caller would change what a job builds or tests, and its record would not say so.
OVERRIDES = re.compile(
    r"CAIRN_(?!BLKTESTS$)|CARGO_PROFILE_|CARGO_(BUILD_)?TARGET(_DIR)?$|.*RUST(DOC)?FLAGS$|INSTA_|NEXTEST_|PROPTEST_"
)
SANDBOX = Path(__file__).with_name("sandbox")


def can_start(job, running, cpus):
    """Returns whether `job` fits beside the `running` jobs. Foreground and background may each fill all CPUs."""
    if job.lock and any(other.lock == job.lock for other in running):
        return False
    used = sum(other.cpus for other in running if other.background == job.background)
    return used == 0 or used + job.cpus <= cpus


class Process:
    """A running job."""

    def __init__(self, job, command, cache, variables, timeout_minutes):
        self.job = job
        self.timeout_minutes = timeout_minutes
        self.started = time.monotonic()
        self.restart_timeout()
        self.log = cache.logs / f"{job.name}.log"
        # If the runner dies, the kernel kills `unshare`, then its child, and with that the whole PID namespace.
        arguments = "setpriv --pdeathsig KILL unshare --mount --pid --mount-proc --kill-child".split()
        arguments += [SANDBOX, "shared"] if job.network else ["--net", SANDBOX, "private"]
        with self.log.open("w") as log:
            self.child = subprocess.Popen(
                [*arguments, "19" if job.background else "0", command],
                cwd=cache.source,
                env={name: value for name, value in os.environ.items() if not OVERRIDES.match(name)} | variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def elapsed_s(self):
        return time.monotonic() - self.started

    def restart_timeout(self):
        self.timeout = time.monotonic() + 60 * self.timeout_minutes

    def poll(self):
        """Returns the verdict and the CPU time in seconds, or `None` while the job runs."""
        if time.monotonic() > self.timeout:
            print(f"{self.job.name} has timed out")
            os.kill(self.child.pid, signal.SIGKILL)
        pid, status, usage = os.wait4(self.child.pid, os.WNOHANG)
        if pid == 0:
            return None
        self.child.returncode = os.waitstatus_to_exitcode(status)
        has_skipped = re.search(rb"^SKIPPED(?! in part)", self.log.read_bytes(), re.MULTILINE)
        verdict = FAILED if self.child.returncode else SKIPPED if has_skipped else PASSED
        return verdict, usage.ru_utime + usage.ru_stime

    def print_log(self, verdict):
        """Prints the end of the log unless the job has passed, and otherwise the parts of tests that were left out."""
        lines = self.log.read_text(errors="replace").splitlines()
        if verdict == PASSED:
            lines = [line for line in lines if "SKIPPED in part" in line]
        else:
            # The next run of the job must not overwrite the evidence.
            lines.append(f"The whole log: {self.log.rename(self.log.with_suffix(f'.{verdict}'))}")
        for line in lines[-LOG_TAIL_LINES:]:
            print(f"    {line[:1000]}")


class Runner:
    def __init__(self, tree, cache, records, minutes):
        self.tree, self.cache, self.records = tree, cache, records
        self.deadline = time.monotonic() + minutes * 60
        self.running = []
        self.verdicts = {}

    def run(self, jobs):
        """Runs `jobs`, earlier ones first, until the deadline. Returns the verdicts of those that ended, by name."""
        pending = list(jobs)
        reported = time.monotonic()
        try:
            while self.may_continue():
                pending = self.start_jobs(pending)
                if not self.running:
                    break
                time.sleep(0.2)
                self.running = [process for process in self.running if not self.try_finish(process)]
                if time.monotonic() - reported > PROGRESS_INTERVAL_S:
                    reported = time.monotonic()
                    names = ", ".join(f"{each.job.name} ({each.elapsed_s():.0f} s)" for each in self.running)
                    print(f"running  {names}; {len(pending)} waiting")
        finally:
            for process in self.running:
                process.child.kill()
                process.child.wait()
        return self.verdicts

    def may_continue(self):
        return time.monotonic() < self.deadline

    def timeout_minutes(self, job):
        return ARTIFACT_TIMEOUT_MINUTES if job.is_artifact else TIMEOUT_MINUTES

    def start_jobs(self, pending):
        """Starts the jobs that can start now, and returns the others."""
        return [job for job in pending if not self.try_start(job)]

    def try_start(self, job):
        if any(self.verdicts.get(name) != PASSED for name in job.needs):
            return False
        if not can_start(job, [process.job for process in self.running], len(os.sched_getaffinity(0))):
            return False
        # An artifact may be cached, so its budget says nothing about this run.
        expected_minutes = 0 if job.is_artifact else min(job.budget / job.cpus, JOB_MINUTES)
        if time.monotonic() + expected_minutes * 60 > self.deadline:
            return False
        passes = [record for record in self.records.of(job) if record.verdict == PASSED]
        variables = {
            "CAIRN_CACHE": str(self.cache.path),
            "CAIRN_COMMIT": self.tree.commit,
            "CAIRN_LAST_PASSED": passes[-1].commit.rstrip("+") if passes else "",
            "TMPDIR": str(self.cache.scratch),
        }
        self.running.append(Process(job, self.tree.command_of(job), self.cache, variables, self.timeout_minutes(job)))
        return True

    def try_finish(self, process):
        # A job in the background may get no CPU time until the foreground is done.
        if process.job.background and not all(other.job.background for other in self.running):
            process.restart_timeout()
        if result := process.poll():
            self.finish(process, *result)
        return bool(result)

    def finish(self, process, verdict, cpu_s):
        job = process.job
        record = Record(
            job=job.name,
            verdict=verdict,
            key=self.tree.key_of(job),
            commit=self.tree.label,
            ended=utc_now(),
            wall_s=round(process.elapsed_s()),
            cpu_s=round(cpu_s),
            command=self.tree.command_of(job),
        )
        self.records.add(job, record)
        self.verdicts[job.name] = verdict
        print(f"{verdict:8} {job.name}: {record.wall_s} s, CPU {record.cpu_s} s")
        process.print_log(verdict)
        if verdict == FAILED:
            print(f"    Repeat it with `.ci/verify --again {job.name}`, which runs `{record.command}`")
