//! The console, in Chromium and with curl.

mod backups;
mod browser;
mod charts;
mod hosts;
mod logins;
mod mirrors;
mod people;
mod refusals;
mod selection;
mod size;
mod stories;
mod tour;

use std::fs;
use std::process::{Command, Stdio};

use cairn_testkit::process::{Guarded, PROGRAM_BOUND, run};
use cairn_testkit::tools;
use cairn_testkit::wait::wait_for;
use tempfile::NamedTempFile;

/// Prepares the calling test, before it starts any process. Returns false if a tool is missing.
fn set_up() -> bool {
    browser::enter_private_network();
    tools::available(&[
        ("curl", "curl"),
        ("openssl", "openssl"),
        ("chromedriver", "chromium-driver"),
    ])
}

fn curl(url: &str) -> Command {
    let mut command = Command::new("curl");
    command.args(["--disable", "--silent", "--show-error", "--noproxy", "*", url]);
    command
}

/// Waits for a whole line with these words, and returns the word after the last of them.
fn word_after(words: &str, mut output: impl FnMut() -> String) -> String {
    let find = || {
        Some(
            output()
                .rsplit_once(words)?
                .1
                .split_once(char::is_whitespace)?
                .0
                .to_string(),
        )
    };
    wait_for(PROGRAM_BOUND, find).unwrap_or_else(|| panic!("no `{words}` in: {}", output()))
}

/// A program that says where it listens.
struct Server {
    process: Guarded,
    log: NamedTempFile,
}

impl Server {
    fn start(command: &mut Command) -> Server {
        let log = NamedTempFile::new().unwrap();
        let output = || log.as_file().try_clone().unwrap();
        let child = command.stdin(Stdio::null()).stdout(output()).stderr(output()).spawn();
        Server {
            process: Guarded::new(child.unwrap()),
            log,
        }
    }

    fn word_after(&self, words: &str) -> String {
        word_after(words, || fs::read_to_string(self.log.path()).unwrap())
    }
}

/// The status code, and the answer with its headers.
fn fetch(command: &mut Command) -> (u16, String) {
    let answer = run(command.arg("--include")).expect_success().out;
    (answer.split(' ').nth(1).unwrap().parse().unwrap(), answer)
}

/// curl, signed in.
struct Session {
    origin: String,
    base: String,
    /// With its attributes.
    cookie: String,
}

impl Session {
    fn open(url: &str) -> Session {
        Session::of(url.split_once("/?").unwrap().0, fetch(&mut curl(url)))
    }

    /// Takes the session from the response to a sign-in.
    #[track_caller]
    fn of(origin: &str, (code, answer): (u16, String)) -> Session {
        assert_eq!(code, 303, "{answer}");
        let header = |name: &str| answer.lines().find_map(|it| it.strip_prefix(name)).unwrap().to_string();
        Session {
            origin: origin.to_string(),
            base: header("location: "),
            cookie: header("set-cookie: "),
        }
    }

    fn request(&self, page: &str) -> Command {
        let mut command = curl(&format!("{}{}{page}", self.origin, self.base));
        command.args(["--insecure", "--cookie", self.cookie.split(';').next().unwrap()]);
        command
    }

    fn get(&self, page: &str) -> (u16, String) {
        fetch(&mut self.request(page))
    }

    fn post(&self, page: &str, form: &str) -> (u16, String) {
        fetch(
            self.request(page)
                .args(["--header", &format!("Origin: {}", self.origin), "--data", form]),
        )
    }

    /// Asks until the page has these words.
    #[track_caller]
    fn sees(&self, page: &str, words: &str) -> String {
        let found = wait_for(PROGRAM_BOUND, || Some(self.get(page).1).filter(|it| it.contains(words)));
        found.unwrap_or_else(|| panic!("no `{words}` in {page}: {}", self.get(page).1))
    }
}
