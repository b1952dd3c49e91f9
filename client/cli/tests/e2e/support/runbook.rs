//! Follows the runbook, `guide/operate/troubleshooting.md`, with the commands that the page has.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use cairn_testkit::dev::Dev;
use cairn_testkit::process::run;
use cairn_testkit::wait::wait_until;
use serde_json::Value;

use super::cairn;

/// How long a problem may take to come or go. `meta-slow` may stay for 2 minutes.
const BOUND: Duration = Duration::from_secs(150);

/// An operator of one cluster.
#[derive(Clone)]
pub(crate) struct Runbook {
    dir: PathBuf,
    env: Vec<(&'static str, String)>,
}

/// A problem that the cluster has shown.
#[must_use = "follow its section"]
pub(crate) struct Seen {
    pub(crate) problem: Value,
    runbook: Runbook,
    parts: String,
}

impl Runbook {
    pub(crate) fn of(dev: &Dev) -> Runbook {
        Runbook::new(dev.path(), "CAIRN_CONFIG", &dev.path().join("cairn.toml"))
    }

    /// `variable` and `file` lead commands to the cluster.
    pub(crate) fn new(dir: &Path, variable: &'static str, file: &Path) -> Runbook {
        Runbook {
            dir: dir.into(),
            env: vec![(variable, file.display().to_string())],
        }
    }

    /// Waits for a problem with this code.
    #[track_caller]
    pub(crate) fn sees(&self, code: &str) -> Seen {
        let has_code = |it: &Value| it["code"] == code;
        let all = self.wait(code, |all| all.iter().any(has_code));
        let problem = all.into_iter().find(has_code).unwrap();
        Seen {
            problem,
            runbook: self.clone(),
            parts: String::new(),
        }
    }

    #[track_caller]
    fn wait(&self, what: &str, holds: impl Fn(&[Value]) -> bool) -> Vec<Value> {
        let mut all = Vec::new();
        let mut last = None;
        let has_held = wait_until(BOUND, || {
            let ran = last.insert(run(self.command(cairn()).args(["health", "list", "--json"])));
            let said: Value = serde_json::from_str(&ran.out).unwrap_or_default();
            all = ["problems", "notices"]
                .map(|key| said[key].as_array().cloned().unwrap_or_default())
                .concat();
            ran.status.success() && holds(&all)
        });
        assert!(has_held, "waited in vain for {what}: {last:?}");
        println!("saw {what}");
        all
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command.env_remove("CAIRN_CONFIG").env_remove("CAIRN_CREDENTIAL");
        command
            .env("CAIRN_DUMPABLE", "1")
            .envs(self.env.clone())
            .current_dir(&self.dir);
        command
    }
}

/// The text below a heading.
pub(crate) fn section(title: &str) -> String {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../guide/operate/troubleshooting.md");
    let page = std::fs::read_to_string(page).unwrap();
    let rest = page.split_once(&format!("# {title}\n")).unwrap().1;
    rest.split("\n##").next().unwrap().to_string()
}

impl Seen {
    pub(crate) fn subject(&self) -> &str {
        self.problem["subject"].as_str().unwrap_or_default()
    }

    /// `systemctl` acts on these parts of `cairn dev`, such as `node-1 node-2`. Without them it does nothing.
    pub(crate) fn on(self, parts: &str) -> Seen {
        Seen {
            parts: parts.into(),
            ..self
        }
    }

    /// Sets a variable that the section leaves to the reader.
    pub(crate) fn with(mut self, name: &'static str, value: &str) -> Seen {
        self.runbook.env.push((name, value.into()));
        self
    }

    /// Runs the commands of "Look", then what the section says only in words, then the commands of "Do". Waits for
    /// the problem's end.
    #[track_caller]
    pub(crate) fn follow(self, by_hand: impl FnOnce()) {
        let code = self.problem["code"].as_str().unwrap();
        let text = section(code);
        let (look, act) = text.split_once("**Do:**").unwrap();
        self.run(look);
        by_hand();
        self.run(act);
        // An answer without a leader's knowledge lacks the problem too.
        let may_last = |it: &Value| {
            it["code"] == "no-leader"
                || it["code"] == "health-unknown"
                || (it["code"] == code && it["subject"] == self.problem["subject"])
        };
        self.runbook
            .wait(&format!("the end of {code}"), |all| !all.iter().any(may_last));
    }

    /// Runs the blocks of `sh` in a text.
    #[track_caller]
    pub(crate) fn run(&self, text: &str) {
        let blocks = text
            .split("```sh\n")
            .skip(1)
            .map(|rest| rest.split_once("```").unwrap().0);
        let script = String::from_iter(blocks)
            .replace("/etc/cairn/cairn.toml", "$DIR/conf/$PARTS.toml")
            .replace("/etc/cairn/", "$DIR/")
            .replace("/var/lib/cairn/meta", "$DIR/$PARTS");
        let programs = Path::new(cairn()).parent().unwrap().display();
        let mut bash = self.runbook.command("bash");
        bash.args(["-euxc", &format!("{}{script}", include_str!("runbook.sh"))])
            .env("PATH", format!("{programs}:{}", std::env::var("PATH").unwrap()))
            .env("DIR", &self.runbook.dir)
            .envs([("PARTS", self.parts.as_str()), ("SUBJECT", self.subject())]);
        run(&mut bash).expect_success();
    }
}
