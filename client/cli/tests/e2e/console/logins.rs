//! Signing in to the shared console, and the origin of the local one.

use std::fs;
use std::io::{BufRead as _, BufReader, Seek as _, Write as _};
use std::net::{Ipv4Addr, Ipv6Addr, TcpListener, TcpStream};
use std::process::Output;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::process::PROGRAM_BOUND;
use cairn_testkit::wait::wait_until;
use serde_json::Value;

use super::browser::Browser;
use super::{Server, Session, curl, fetch, set_up};
use crate::support::cluster::{ends, says};
use crate::support::{cairn, start_with};

/// The password of everybody whom `add_person` creates.
pub(super) const PASSWORD: &str = "correct-horse-battery";

fn with_input(dev: &Dev, line: &str, input: &str) -> Output {
    let mut file = tempfile::tempfile().unwrap();
    writeln!(file, "{input}").unwrap();
    file.rewind().unwrap();
    dev.cairn(&Vec::from_iter(line.split(' ')))
        .stdin(file)
        .output()
        .unwrap()
}

/// Creates a person with `PASSWORD`. `options` are those of `cairn access create`.
#[track_caller]
pub(super) fn add_person(dev: &Dev, name: &str, options: &str) {
    let output = with_input(dev, &format!("access create {name} {options} --password"), PASSWORD);
    assert!(output.status.success(), "{output:?}");
}

/// A shared console with a self-signed certificate.
pub(super) struct Team {
    server: Server,
    origin: String,
}

impl Team {
    pub(super) fn start(dev: &Dev) -> Team {
        let file = dev.path().join("console.cairn").display().to_string();
        ends(dev, 0, &format!("access create console --role console --out {file}"));
        let mut command = dev.cairn(&["serve", "console", "--credential", &file, "--listen", "127.0.0.1:0"]);
        let server = Server::start(
            command
                .arg("--dir")
                .arg(dev.path().join("tls"))
                .env("TMPDIR", dev.path()),
        );
        let origin = server
            .word_after("serving the console on ")
            .trim_end_matches('/')
            .to_string();
        Team { server, origin }
    }

    pub(super) fn add_person(&self, dev: &Dev, name: &str, options: &str) {
        add_person(dev, name, options);
    }

    /// Signs in as `name`, after signing out whoever has used the browser before.
    pub(super) fn sign_in(&self, browser: &Browser, name: &str) {
        browser.open(&self.origin);
        browser.eval("document.querySelector('form[action=sign-out]')?.submit()");
        browser.sees("h1", "Sign in");
        browser.submit(&[("name", name), ("password", PASSWORD)]);
        browser.sees(".sidebar footer", name);
    }

    /// Posts a form without a session, from the address 127.0.0.`host`.
    fn post(&self, host: u8, page: &str, form: &str) -> (u16, String) {
        let mut command = curl(&format!("{}/{page}", self.origin));
        command.args(["--insecure", "--interface", &format!("127.0.0.{host}"), "--data", form]);
        fetch(command.args(["--header", &format!("Origin: {}", self.origin)]))
    }

    fn attempt(&self, host: u8, name: &str, password: &str) -> (u16, String) {
        self.post(host, "sign-in", &format!("name={name}&password={password}"))
    }

    #[track_caller]
    fn session(&self, name: &str, password: &str) -> Session {
        let session = Session::of(&self.origin, self.attempt(1, name, password));
        session.sees("volumes", "demo");
        session
    }

    fn log(&self) -> String {
        fs::read_to_string(self.server.log.path()).unwrap()
    }
}

fn start_cluster() -> Dev {
    start_with(DevOptions::new(cairn()).args(&["--metas", "1"]))
}

#[track_caller]
fn assert_ends(session: &Session) {
    assert!(wait_until(PROGRAM_BOUND, || session.get("volumes").0 == 401));
    assert_eq!(session.post("do", "what=create&name=late&size=1M").0, 401);
}

/// Creates a credential file for `name`, and returns a function that gets a sign-in code with it.
fn codes_of<'a>(dev: &'a Dev, name: &str) -> impl Fn() -> String + use<'a> {
    let file = dev.path().join(format!("{name}.cairn")).display().to_string();
    ends(dev, 0, &format!("access create {name} --role operator --out {file}"));
    move || {
        let printed = ends(dev, 0, &format!("access code --json --credential {file}"));
        serde_json::from_str::<Value>(&printed).unwrap()["code"]
            .as_str()
            .unwrap()
            .to_string()
    }
}

fn audit_log(dev: &Dev) -> String {
    let mut dirs = vec![dev.path().to_path_buf()];
    while let Some(dir) = dirs.pop() {
        if let Ok(text) = fs::read_to_string(dir.join("audit.log")) {
            return text;
        }
        dirs.extend(dir.read_dir().into_iter().flatten().map(|entry| entry.unwrap().path()));
    }
    panic!("no audit log in {}", dev.path().display());
}

#[test]
fn two_users_have_own_roles_and_names_in_audit_log() {
    if !set_up() {
        return;
    }
    let dev = start_cluster();
    let team = Team::start(&dev);
    team.add_person(&dev, "anna", "--role operator");
    team.add_person(&dev, "ben", "--role observer");
    let browser = Browser::start(true);
    browser.open(&team.origin);
    browser.sees("h1", "Sign in");
    browser.screenshots("sign-in");

    team.sign_in(&browser, "anna");
    browser.click("Volumes");
    browser.click("Create volume");
    browser.submit(&[("name", "db"), ("size", "1M")]);
    browser.sees("h1", "db");
    says(&dev, 0, "events --by anna", "volume `db` created");
    let is_by_anna = |line: &str| line.contains("\"by\":\"anna\"") && line.contains("CreateVolume");
    assert!(wait_until(PROGRAM_BOUND, || audit_log(&dev).lines().any(is_by_anna)));
    browser.click("Change password");
    let new = "a new and longer one";
    browser.screenshots("change-password");
    browser.submit(&[("password", PASSWORD), ("new", new), ("repeated", new)]);
    browser.sees(".sidebar footer", "anna");
    assert_eq!(team.attempt(1, "anna", PASSWORD).0, 401);
    let anna = team.session("anna", &new.replace(' ', "+"));

    team.sign_in(&browser, "ben");
    browser.click("Volumes");
    browser.sees("main", "db");
    assert!(!browser.text("main").contains("Create volume"));
    let (code, response) = team.session("ben", PASSWORD).post("do", "what=delete&on=db&confirm=db");
    assert!(
        code == 403 && response.contains("has role observer and is not permitted to"),
        "{response}"
    );
    assert_eq!(anna.post("do", "what=snapshot&on=db&snapshot=first").0, 303);
    says(&dev, 0, "events --by anna", "db@first");
    says(&dev, 0, "events", "`ben` signed in from 127.0.0.1 with a password");
    assert!(wait_until(PROGRAM_BOUND, || ends(&dev, 0, "events").contains("`anna` signed out")));

    // The open page notices the revocation by itself.
    ends(&dev, 0, "access revoke ben --yes");
    browser.sees("h1", "Sign in");
    assert!(!(audit_log(&dev) + &team.log()).contains(PASSWORD));
}

#[test]
fn session_ends_on_password_change_key_rotation_or_console_revocation() {
    if !set_up() {
        return;
    }
    let dev = start_cluster();
    let team = Team::start(&dev);
    assert_eq!(
        with_input(&dev, "access create anna --role operator --password", "short")
            .status
            .code(),
        Some(2)
    );
    assert_eq!(
        with_input(&dev, "access create anna --role node --password", PASSWORD)
            .status
            .code(),
        Some(2)
    );
    add_person(&dev, "anna", "--role operator");
    let anna = team.session("anna", PASSWORD);
    assert!(anna.cookie.starts_with("__Host-") && anna.cookie.ends_with("HttpOnly; SameSite=Strict; Secure"));

    // A thief of the session's key can't turn it into lasting access.
    let files = dev.path().read_dir().unwrap().map(|entry| entry.unwrap().path());
    let mut files = files.filter(|path| path.to_string_lossy().contains("cairn-session-"));
    let stolen = dev.path().join("stolen").display().to_string();
    fs::copy(files.next().unwrap(), &stolen).unwrap();
    says(&dev, 0, &format!("volume list --credential {stolen}"), "demo");
    for line in [
        "access create thief --role operator",
        "access rotate anna",
        "access refresh",
        "access code",
    ] {
        says(
            &dev,
            10,
            &format!("{line} --credential {stolen}"),
            "a session in the console can't",
        );
    }

    assert!(
        with_input(&dev, "access password anna", "another-long-password")
            .status
            .success()
    );
    assert_ends(&anna);
    ends(&dev, 10, &format!("volume list --credential {stolen}"));
    assert_eq!(team.attempt(1, "anna", PASSWORD).0, 401);
    let anna = team.session("anna", "another-long-password");

    let code = codes_of(&dev, "carl")();
    let carl = team.session("carl", &code);
    assert_eq!(team.attempt(1, "carl", &code).0, 401);
    ends(&dev, 0, "access rotate carl");
    ends(&dev, 0, "access rotate carl --finish --yes");
    assert_ends(&carl);

    anna.sees("volumes", "demo");
    ends(&dev, 0, "access revoke console --yes");
    assert_ends(&anna);
    assert_eq!(team.attempt(1, "anna", "another-long-password").0, 503);
}

#[test]
fn wrong_passwords_are_throttled_and_logged_without_lockout() {
    if !set_up() {
        return;
    }
    let dev = start_cluster();
    let team = Team::start(&dev);
    let new_code = codes_of(&dev, "anna");
    assert!(with_input(&dev, "access password anna", PASSWORD).status.success());
    team.session("anna", PASSWORD);

    // Each guess comes from another address. A slow machine regains an attempt now and then.
    let guess = |host| team.attempt(host, "anna", "a-wrong-password").0;
    let first_delayed = (10..40).find(|host| guess(*host) == 429);
    assert!(first_delayed.is_some_and(|host| host >= 15), "{first_delayed:?}");
    says(&dev, 0, "events", "wrong password for `anna` from 127.0.0.10");
    assert!(
        team.log()
            .lines()
            .any(|line| line.contains("sign-in failed") && line.contains("127.0.0.10"))
    );
    assert_eq!(team.attempt(1, "anna", PASSWORD).0, 303);
    assert_eq!(team.attempt(50, "anna", &new_code()).0, 303);

    // Each guess is for another name.
    let responses = (0..30).map(|number| team.attempt(60, &format!("nobody{number}"), PASSWORD));
    let (index, (code, response)) = responses.enumerate().find(|(_, (code, _))| *code != 401).unwrap();
    assert!(
        index >= 10 && code == 429 && response.contains("from your address"),
        "{index}: {response}"
    );
    assert!(!(ends(&dev, 0, "events") + &team.log()).contains("nobody0"));
}

#[test]
fn root_key_rotation_is_not_blocked_by_the_console_or_its_sessions() {
    if !set_up() {
        return;
    }
    let dev = start_cluster();
    let team = Team::start(&dev);
    add_person(&dev, "anna", "--role operator");
    let before = team.session("anna", PASSWORD);
    let new = dev.path().join("new");
    ends(&dev, 0, &format!("access rotate-root --out {}", new.display()));
    fs::rename(new.join("operator.cairn"), dev.path().join("operator.cairn")).unwrap();
    let mut finish = Server::start(&mut dev.cairn(&["access", "rotate-root", "--finish"]));
    let status = finish.process.wait(PROGRAM_BOUND);
    assert!(
        status.is_some_and(|it| it.success()),
        "{}",
        ends(&dev, 0, "access list")
    );
    assert_ends(&before);
    let after = team.session("anna", PASSWORD);
    assert_eq!(after.post("do", "what=create&name=db&size=1M").0, 303);
}

/// Serves, as another user of the host, a page that registers a service worker. The worker replaces every response.
fn serve_attack(listener: &TcpListener, stop: &AtomicBool) {
    const WORKER: &str = "oninstall = () => skipWaiting(); onfetch = (event) => \
        event.respondWith(new Response('<h1>planted</h1>', { headers: { 'content-type': 'text/html' } }));";
    const PAGE: &str = "<h1></h1><script>navigator.serviceWorker.register('/worker.js'); \
        navigator.serviceWorker.ready.then(() => document.querySelector('h1').textContent = 'ready')</script>";
    for stream in listener.incoming().take_while(|_| !stop.load(Ordering::SeqCst)) {
        let mut stream = stream.unwrap();
        // Chromium also opens connections on which it sends nothing.
        std::thread::spawn(move || {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head = String::from_iter(lines.take_while(|line| !line.is_empty()));
            let (kind, body) = match head.starts_with("GET /worker.js") {
                true => ("javascript", WORKER),
                false => ("html", PAGE),
            };
            let _ = write!(stream, "HTTP/1.0 200 OK\r\ncontent-type: text/{kind}\r\n\r\n{body}");
        });
    }
}

#[test]
fn malicious_service_worker_on_the_same_port_cannot_intercept_a_restarted_console() {
    if !set_up() {
        return;
    }
    let dev = start_cluster();
    // No outgoing connection takes a port of this range while the console is stopped.
    let first = 21_000 + (std::process::id() % 1000) as u16;
    let port = (first..)
        .find(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok())
        .unwrap();
    let start = || Server::start(&mut dev.cairn(&["console", "--port", &port.to_string()]));
    let origin_of = |url: &str| url.split_once("/?").unwrap().0.to_string();
    let old_origin = origin_of(&start().word_after("Open "));

    let browser = Browser::start(true);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let attack = std::thread::spawn({
        let stop = stop.clone();
        move || serve_attack(&listener, &stop)
    });
    let plain_origin = format!("http://127.0.0.1:{port}");
    for origin in std::collections::BTreeSet::from([&old_origin, &plain_origin]) {
        browser.open(origin);
        browser.sees("h1", "ready");
    }
    stop.store(true, Ordering::SeqCst);
    let _ = TcpStream::connect((Ipv4Addr::LOCALHOST, port));
    attack.join().unwrap();

    let console = start();
    let url = console.word_after("Open ");
    browser.open(&old_origin);
    browser.sees("h1", "planted");
    browser.open(&url);
    assert_ne!(browser.text("h1"), "planted");
    browser.click("Volumes");
    browser.sees("main", "demo");

    // The origin that anybody can plant a worker in accepts no token, and does not reveal the other one.
    let next_url = console.word_after("Open ");
    let (code, response) = fetch(&mut curl(&next_url.replace(&origin_of(&url), &plain_origin)));
    assert!(code == 401 && !response.contains(".localhost"), "{response}");
    assert_eq!(
        fetch(&mut curl(&format!("{plain_origin}/guide?name=troubleshooting"))).0,
        200
    );

    // Browsers try ::1 first.
    assert!(TcpListener::bind((Ipv6Addr::LOCALHOST, port)).is_err());
    drop(console);
    if let Ok(_taken) = TcpListener::bind((Ipv6Addr::LOCALHOST, port)) {
        assert!(
            start()
                .word_after("can't serve the console on port ")
                .starts_with(&port.to_string())
        );
    } else {
        cairn_testkit::tools::skip_part("needs the IPv6 loopback address");
    }
}
