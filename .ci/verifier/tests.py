"""Tests `.ci/verify` as a process, on a small repository. Run them as root: `.ci/steps verifier`."""

import fcntl
import json
import os
import shutil
import subprocess
import tempfile
import time
import unittest
from dataclasses import replace
from pathlib import Path

from .records import read_records, write_records
from .runner import can_start
from .search import REPLAY
from .table import Job
from .tree import git


def row(name, command="true", section="commit", **fields):
    """Returns a row of the table. The jobs run one at a time, and note each start in the file `starts`."""
    fields = {"name": name, "run": f"echo {name} >>$OUT/starts; {command}", "budget": 0.001, "lock": "all"} | fields
    return f"[[{section}]]\n" + "".join(f"{key} = {json.dumps(value)}\n" for key, value in fields.items())


def is_unlocked(path):
    with path.open() as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True


class VerifyTest(unittest.TestCase):
    def setUp(self):
        self.out = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.clone, self.cache = self.out / "clone", self.out / "cache"
        self.environment = os.environ | {"OUT": str(self.out), "CAIRN_CACHE": str(self.cache)}
        shutil.copytree(Path(__file__).parent, self.clone / ".ci/verifier")
        shutil.copy(Path(__file__).parent.with_name("verify"), self.clone / ".ci")
        (self.clone / ".gitignore").write_text("__pycache__\n/target\n")
        (self.clone / "lib.rs").write_text("first")
        git(self.clone, "init", "--quiet")
        self.commit()

    def commit(self):
        git(self.clone, "add", "--all")
        git(self.clone, "-c", "user.name=test", "-c", "user.email=", "commit", "--quiet", "-m", "Test")

    def move_to_new_clone(self):
        self.commit()
        git(self.out, "clone", "--quiet", "clone", "second")
        self.clone = self.out / "second"

    def table(self, *rows):
        (self.clone / ".ci/jobs.toml").write_text("".join(rows))

    def start(self, *arguments):
        command = [self.clone / ".ci/verify", *arguments]
        return subprocess.Popen(command, env=self.environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)

    def verify(self, *arguments, code=0):
        with self.start(*arguments) as process:
            output = process.communicate()[0].decode()
        self.assertEqual(process.returncode, code, output)
        return output

    def assert_states(self, *expected):
        status = json.loads(self.verify("status", "--json", code=0 if set(expected) == {"passed"} else 1))
        self.assertEqual(tuple(job["state"] for job in status["jobs"]), expected)

    def assert_starts(self, expected):
        self.assertEqual((self.out / "starts").read_text().split(), expected.split())

    def wait_until(self, condition):
        deadline = time.monotonic() + 120
        while not condition():
            self.assertLess(time.monotonic(), deadline)
            time.sleep(0.05)

    def search_status(self, code=1):
        return json.loads(self.verify("status", "--json", code=code))["search"]

    def search_until(self, condition):
        """Runs a search until `condition` holds for its summary, and returns the summary after the search's death."""
        with self.start("search") as process:
            try:
                self.wait_until(lambda: condition(self.search_status()))
            finally:
                process.kill()
        return self.search_status()

    def test_killed_run_repeats_no_finished_job(self):
        self.table(*(row(name, f"[[ -e $OUT/{name} ]] || {{ touch $OUT/{name}; sleep 600; }}") for name in "abc"))
        for finished, name in enumerate("abc"):
            with self.start() as process:
                self.wait_until((self.out / name).exists)
                process.kill()
            self.assert_states(*["passed"] * finished, *["never run"] * (3 - finished))
        self.verify()
        self.assert_starts("a a b b c c")

    def test_killed_run_leaves_no_process_mount_or_file(self):
        litter = f"touch /dev/shm/{self.out.name} $TMPDIR/file; mkdir $OUT/mount; mount -t tmpfs test $OUT/mount"
        daemon = "setsid -f flock $OUT/daemon sh -c 'touch $OUT/ready; sleep 600'"
        self.table(row("a", f"{litter}; {daemon}; sleep 600"), row("b", "[[ ! -e $TMPDIR/file ]]"))
        with self.start("a") as process:
            self.wait_until((self.out / "ready").exists)
            self.assertIn("another run uses", self.verify("b", code=2))
            self.assertFalse(is_unlocked(self.out / "daemon"))
            process.kill()
        self.wait_until(lambda: is_unlocked(self.out / "daemon"))
        self.assertFalse((self.out / "mount").is_mount() or Path("/dev/shm", self.out.name).exists())
        self.verify("b")

    def test_results_become_stale_only_with_their_inputs(self):
        self.table(row("code"), row("links", reads_pages=True), row("edited"))
        self.verify()
        (self.clone / "CHANGELOG.md").write_text("news")
        self.assert_states("passed", "stale", "passed")
        self.table(row("code", budget=2), row("links", reads_pages=True), row("edited", "true again"))
        self.assert_states("passed", "stale", "stale")
        (self.clone / "lib.rs").write_text("second")
        self.assert_states("stale", "stale", "stale")

    def test_failure_outlasts_a_later_pass_and_runs_first_on_the_next_tree(self):
        self.table(row("a"), row("flaky", "[[ -e $OUT/lucky ]]"), row("b"))
        self.verify(code=1)
        (self.out / "lucky").touch()
        self.verify("--again", "flaky")
        self.verify(code=1)
        self.assert_states("passed", "failed", "passed")
        (self.clone / "lib.rs").write_text("second")
        self.verify()
        self.assert_starts("a flaky b  flaky  flaky a b")

    def test_variables_of_the_caller_change_neither_jobs_nor_the_clone(self):
        self.environment |= {"CAIRN_SEEDS": "1", "RUSTFLAGS": "-O", "GIT_DIR": str(self.clone / ".git")}
        self.table(row("a", "[[ ! -v CAIRN_SEEDS && ! -v RUSTFLAGS ]]"))
        head = git(self.clone, "rev-parse", "HEAD")
        self.verify()
        self.assertEqual(git(self.clone, "rev-parse", "HEAD"), head)

    def test_pattern_selects_only_jobs_of_the_tier(self):
        self.table(row("hosts-a"), row("hosts-b", section="release"), row("hosts-build", section="artifact"))
        self.verify("hosts-*")
        self.assert_starts("hosts-a")
        self.verify("hosts-b")
        self.assert_starts("hosts-a hosts-b")

    def test_skip_is_no_pass(self):
        self.table(row("a", "echo SKIPPED: a tool is missing"))
        self.verify(code=1)
        self.assert_states("skipped")

    def test_failed_artifact_blocks_only_its_jobs(self):
        self.table(row("build", "false", "artifact"), row("a", needs=["build"]), row("b"))
        self.verify(code=1)
        self.assert_states("never run", "passed")

    def test_deadline_interrupts_a_job_without_a_record(self):
        self.table(row("too-long", budget=10), row("hangs", "sleep 600"))
        self.verify("--minutes", "0.05", code=1)
        self.assert_states("never run", "never run")

    def test_damaged_and_foreign_records_count_as_never_run(self):
        self.table(row("edited", "false"), row("foreign"), row("intact"), row("cut"))
        self.verify(code=1)
        path = self.cache / "records.jsonl"
        edited, foreign, intact, cut = read_records(path)
        write_records(path, [edited, replace(foreign, architecture="other"), intact, cut])
        path.write_bytes(b'\xff\n[1]\n{"a":1}\n' + path.read_bytes().replace(b"failed", b"passed")[:-9])
        self.assert_states("never run", "never run", "passed", "never run")

    def test_export_lets_another_machine_continue(self):
        self.table(row("a", section="landing"), row("b"))
        self.verify("--tier", "landing")
        self.verify("export")
        self.move_to_new_clone()
        shutil.rmtree(self.cache)
        self.verify()
        self.assert_starts("a b")

    def test_second_clone_rewrites_only_changed_files(self):
        self.table(row("a"))
        (self.clone / "deleted.rs").touch()
        self.verify()
        modified = (self.cache / "src/lib.rs").stat().st_mtime_ns
        self.move_to_new_clone()
        (self.clone / "deleted.rs").rename(self.clone / "new.rs")
        self.verify()
        self.assertEqual((self.cache / "src/lib.rs").stat().st_mtime_ns, modified)
        self.assertEqual({path.name for path in self.cache.glob("src/*.rs")}, {"lib.rs", "new.rs"})

    def test_cache_is_trimmed_to_its_bound(self):
        self.environment["CAIRN_CACHE_GIB"] = "0.005"
        self.table(row("a", "head -c 8M /dev/urandom >target/large; echo >target/small"))
        self.verify()
        self.assertEqual([(self.cache / "src/target" / name).exists() for name in ("large", "small")], [False, True])

    def test_bad_input_is_refused(self):
        self.table(row("a", section="comit"))
        self.assertIn("no tier `comit`", self.verify(code=2))
        self.table(row("a"))
        self.assertIn("no job matches", self.verify("b", code=2))
        self.assertIn("has a `search` field", self.verify("search", code=2))
        self.table(row("a", search="many seeds"))
        self.assertIn("a number followed by a unit", self.verify(code=2))
        self.table(row("a"))
        (self.cache / "tmp").mkdir(parents=True)
        self.assertIn("has other files", self.verify(code=2))

    def test_search_sums_new_seeds_by_commit_and_passes_no_job(self):
        note = "echo {seed} $(nice) >>$OUT/seeds"
        self.table(
            row("build", section="artifact"),
            row("plain"),
            row("sim", note, search="500 seeds", needs=["build"]),
            row("fuzz", section="release", search="1 runs"),
        )
        self.commit()
        first = self.search_until(lambda it: it["total"].get("seeds", {}).get("clean", 0) >= 1500)
        (self.clone / "lib.rs").write_text("second")
        self.commit()
        both = self.search_until(lambda it: [len(units) for units in it["commits"].values()] == [2, 2])

        sums = [units["seeds"]["clean"] for units in both["commits"].values()]
        self.assertIn(first["total"]["seeds"]["clean"], sums)
        self.assertEqual(both["total"]["seeds"]["clean"], sum(sums))
        seeds, priorities = zip(*map(str.split, (self.out / "seeds").read_text().splitlines()))
        self.assertEqual((len(set(seeds)), set(priorities)), (len(seeds), {"19"}))
        self.assertLessEqual(sum(sums), 500 * len(seeds))
        self.assertNotIn("plain", (self.out / "starts").read_text())
        self.assert_states("never run", "never run")
        self.assertRegex(self.verify("status", code=1), rf"all commits +seeds +{sum(sums)} +0 ")

    def test_search_continues_after_failures_and_keeps_them(self):
        # The runs of the search with the numbers 2 and 4 pass, and all others fail.
        fails = "{ echo '  replay: chaos sim --seed {seed}'; false; }"
        self.table(row("sim", f"[[ $(wc -l <$OUT/starts) == [135] ]] || {fails}", search="10 seeds"))
        self.verify()
        self.assertIn("2 passed, 7 failed", self.verify("search", code=1))

        status = self.search_status(code=1)
        self.assertEqual([status["total"]["seeds"][name] for name in ("clean", "failed_runs")], [20, 7])
        logs = {log.name for log in self.cache.glob("logs/search-*")}
        self.assertEqual(logs, {finding["log"] for finding in status["findings"]})
        self.assertEqual(len(status["findings"]), 3)
        for finding in status["findings"]:
            self.assertRegex(finding["replays"], r"^chaos sim --seed \d+$")
            self.assertIn(finding["replays"], finding["command"])
            self.assertIn(finding["replays"], self.verify("status", code=1))

        # Another machine gets the results, and the first one does not count them twice.
        self.verify("export")
        self.assertEqual(self.search_status(code=1), status)
        shutil.rmtree(self.cache)
        self.assertEqual(self.search_status(code=1), status)
        # On the next tree the failures are still listed, but no longer decide.
        (self.clone / "lib.rs").write_text("second")
        (self.out / "starts").unlink()
        self.verify()
        self.assertEqual(self.search_status(code=0), status)

    def test_search_ends_at_its_deadline_and_counts_no_interrupted_job(self):
        self.table(row("hangs", "sleep 600", search="1 seeds"))
        self.assertIn("No job has ended", self.verify("search", "--minutes", "0.05", code=1))
        self.assertEqual(self.search_status()["total"], {})

    def test_search_pauses_for_a_run_and_keeps_the_corpus(self):
        shutil.copy(Path(__file__).parents[2] / ".gitignore", self.clone)
        corpus = "chaos/libfuzzer/corpus"
        grow = f"mkdir -p {corpus}; cp lib.rs {corpus}/$(<lib.rs)"
        fuzz = f"{grow}; flock -s $OUT/fuzzing sh -c 'touch $OUT/$(cat lib.rs); sleep 600'"
        self.table(row("fuzz", fuzz, search="1 runs"), row("alone", "flock -w 60 $OUT/fuzzing true"))
        with self.start("search") as process:
            try:
                self.wait_until((self.out / "first").exists)
                self.assertIn("another search uses", self.verify("search", code=2))
                (self.clone / "lib.rs").write_text("later")
                self.verify("alone")
                self.wait_until((self.out / "later").exists)
            finally:
                process.kill()
        self.assertEqual({path.name for path in (self.cache / "src" / corpus).iterdir()}, {"first", "later"})

    def test_search_finds_the_replay_commands_of_all_tools(self):
        log = "  replay: chaos sim --seed 1\nreplay it: chaos fuzz --seed 2\nReproduce with:\n\n\tcargo fuzz run x\n"
        self.assertEqual(REPLAY.findall(log), ["chaos sim --seed 1", "chaos fuzz --seed 2", "cargo fuzz run x"])

    def test_background_jobs_run_beside_a_full_foreground(self):
        wide = Job("wide", "", 1, cpus=2, lock="hosts")
        background = Job("seeds", "", 1, background=True)
        self.assertTrue(can_start(wide, [], cpus=1))
        self.assertTrue(can_start(background, [wide, background], cpus=2))
        self.assertFalse(can_start(background, [background, background], cpus=2))
        self.assertFalse(can_start(wide, [wide], cpus=8))
