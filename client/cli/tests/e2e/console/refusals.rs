//! Whom the console keeps out, and what it hides.

use std::process::Command;

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::process::run;

use super::browser::Browser;
use super::logins::{PASSWORD, add_person};
use super::{Server, Session, curl, fetch, set_up};
use crate::support::cluster::{ends, says};
use crate::support::{cairn, start_with};

const CREATE: &str = "what=create&name=forged&size=1M";

#[test]
fn roles_tokens_hosts_and_origins_are_checked() {
    if !set_up() {
        return;
    }
    let dev = start_with(DevOptions::new(cairn()).args(&["--metas", "1"]));
    attack_an_operator(&dev);
    // Each console gets its own browser, because the timed reload of the last page could cancel the next navigation.
    observe(&dev, &Browser::start(false));
    serve_a_tenant(&dev, &Browser::start(false));
    ends(&dev, 3, "volume show forged");
    ends(&dev, 0, "volume show demo");
}

#[track_caller]
fn assert_answer((code, answer): (u16, String), wanted: u16, words: &str) {
    assert!(code == wanted && answer.contains(words), "{answer}");
}

fn credential(dev: &Dev, name: &str, options: &str) -> String {
    let file = dev.path().join(name).display().to_string();
    ends(dev, 0, &format!("access create {name} {options} --out {file}"));
    file
}

fn attack_an_operator(dev: &Dev) {
    let console = Server::start(&mut dev.cairn(&["console"]));
    let url = console.word_after("Open ");
    let session = Session::open(&url);
    assert!(
        session
            .cookie
            .ends_with(&format!("Path={}; HttpOnly; SameSite=Strict", session.base))
    );
    assert_answer(
        session.get("volumes"),
        200,
        "content-security-policy: default-src 'none';",
    );
    assert_answer(fetch(&mut curl(&url)), 401, "not valid");
    let runbook_url = format!("{}/guide?name=troubleshooting", session.origin);
    let (code, answer) = fetch(&mut curl(&runbook_url));
    assert!(code == 200 && answer.contains("id=\"node-down\"") && !answer.contains(&session.base));
    let (code, answer) = fetch(curl(&format!("{}/volumes", session.origin)).args(["--cookie", "cairn=0"]));
    assert!(
        code == 401 && !answer.contains("demo") && !answer.contains(&session.base),
        "{answer}"
    );

    assert_answer(
        fetch(session.request("").args(["--header", "Host: rebound.example"])),
        403,
        "invalid host name",
    );
    for origin in [
        "Origin:",
        "Origin: null",
        "Origin: http://evil.example",
        "Origin: http://127.0.0.1:1",
    ] {
        assert_answer(
            fetch(session.request("do").args(["--header", origin, "--data", CREATE])),
            403,
            "cross-origin request refused",
        );
    }
    assert_answer(
        session.get(&format!("do?{CREATE}")),
        200,
        "cairn volume create forged 1M",
    );
    assert_answer(
        session.post("do", "what=create&name=--help&size=1M"),
        400,
        "must not begin with a dash",
    );
    assert_answer(
        session.post("do", "what=delete&on=demo&confirm=dem"),
        400,
        "not confirmed",
    );
    for page in [
        "volumes?q",
        "volume?name",
        "node?name",
        "do?what=resize&on",
        "problem?code=node-down&subject",
    ] {
        let answer = session.get(&format!("{page}=%22%3E%3Cxss%3E%E2%80%AE")).1;
        assert!(
            answer.contains("&lt;xss") && !answer.contains("<xss") && !answer.contains('\u{202e}'),
            "{answer}"
        );
    }
    assert_eq!(session.post("sign-out", "").0, 303);
    assert_eq!(session.get("").0, 401);
}

fn observe(dev: &Dev, browser: &Browser) {
    let file = credential(dev, "watcher", "--role observer");
    let console = Server::start(&mut dev.cairn(&["console", "--credential", &file]));
    browser.open(&console.word_after("Open "));
    for page in ["Volumes", "demo", "Devices", "node-1"] {
        browser.click(page);
        browser.sees("h1", page);
        assert_eq!(
            browser.eval("document.querySelectorAll('main button, a[href^=\"do?\"]').length"),
            0
        );
    }
    let session = Session::open(&console.word_after("Open "));
    for form in [CREATE, "what=delete&on=demo&confirm=demo", "what=scrub&on=node-1"] {
        assert_answer(
            session.post("do", form),
            403,
            "has role observer and is not permitted to",
        );
    }
    ends(dev, 0, "access revoke watcher --yes");
    assert!(!session.sees("volumes", "Permission denied").contains("demo"));
    assert_eq!(session.get("devices").0, 403);
}

/// A team's console, over TLS and without JavaScript.
fn serve_a_tenant(dev: &Dev, browser: &Browser) {
    ends(dev, 0, "tenant create alpha --volumes 5");
    add_person(dev, "tina", "--role provisioner --tenant alpha");
    let file = credential(dev, "team", "--role console");
    let certify = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=console \
                   -addext subjectAltName=DNS:localhost -keyout key.pem -out cert.pem";
    run(Command::new("openssl").args(certify.split(' ')).current_dir(dev.path())).expect_success();
    let serve = "serve console --listen 127.0.0.1:0 --tls-cert cert.pem --tls-key key.pem";
    let with_key = credential(dev, "keeper", "--role meta,operator");
    says(
        dev,
        10,
        &format!("{serve} --credential {with_key}"),
        "contains the cluster key",
    );
    let operator = credential(dev, "boss", "--role operator");
    says(
        dev,
        10,
        &format!("{serve} --credential {operator}"),
        "does not have role console",
    );
    let console = Server::start(
        dev.cairn(&["--credential", &file])
            .args(serve.split(' '))
            .env("TMPDIR", dev.path())
            .current_dir(dev.path()),
    );
    let by_address = console.word_after("serving the console on ");
    let url = by_address.replace("127.0.0.1", "localhost");
    assert_answer(fetch(&mut curl(&url.replace("https", "http"))), 400, "requires TLS");
    assert_answer(fetch(curl(&by_address).arg("--insecure")), 403, "invalid host name");

    browser.open(&url);
    browser.submit(&[("name", "tina"), ("password", &PASSWORD[1..])]);
    browser.sees("main", "The name or the password is wrong");
    browser.submit(&[("password", PASSWORD)]);
    browser.click("Volumes");
    browser.click("Create volume");
    browser.submit(&[("name", "db"), ("size", "1M")]);
    browser.sees("h1", "alpha/db");
    // Only a browser without JavaScript parses this element.
    assert_eq!(browser.eval("document.querySelectorAll('noscript meta').length"), 1);
    for (page, words) in [
        ("Overview", "alpha/db"),
        ("Volumes", "1 volume"),
        ("Events", "volume-created"),
        ("Tenants", "1 of 5"),
    ] {
        browser.click(page);
        browser.sees("main", words);
        assert!(!browser.text("body").contains("demo"));
    }
    browser.screenshots("tenants");
}
