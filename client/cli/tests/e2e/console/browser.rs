//! Headless Chromium, driven over WebDriver.

use std::fs;
use std::os::fd::AsFd as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use base64::Engine as _;
use cairn_testkit::inject::netns::Network;
use cairn_testkit::process::run;
use cairn_testkit::wait::{wait_for, wait_until};
use rustix::process::{Pid, Signal, kill_process_group};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde_json::{Value, json};

use super::{Server, curl};

/// How long a page may take to show something.
const BOUND: Duration = Duration::from_secs(60);
pub(super) const TAB: &str = "\u{e004}";
pub(super) const ENTER: &str = "\u{e007}";

/// Moves the calling thread, and all that it starts from now on, into a network namespace of its own. Chromium aborts
/// its requests whenever an interface appears or disappears, and the tests of partitions add and remove interfaces.
pub(super) fn enter_private_network() {
    // Where no namespace can be created, those tests are skipped.
    let Ok(mut network) = Network::new() else { return };
    let Ok(namespace) = network.join() else { return };
    let file = fs::File::open(Path::new("/var/run/netns").join(network.name(namespace))).unwrap();
    // Without any other address, getaddrinfo with AI_ADDRCONFIG refuses even 127.0.0.1.
    let add_address = ["address", "add", "127.0.0.2/8", "dev", "lo"];
    run(network.command(namespace, "ip").args(add_address)).expect_success();
    // The open file keeps the namespace, with only its loopback interface.
    drop(network);
    move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
}

pub(super) struct Browser {
    url: String,
    driver: Server,
    _home: tempfile::TempDir,
}

impl Browser {
    /// Without `scripts` the pages run no JavaScript.
    pub(super) fn start(scripts: bool) -> Browser {
        let home = tempfile::tempdir().unwrap();
        let mut command = Command::new("chromedriver");
        command
            .arg("--port=0")
            .process_group(0)
            .env("HOME", home.path())
            .env("TMPDIR", home.path());
        let driver = Server::start(&mut command);
        let port = driver.word_after("successfully on port ");
        let url = format!("http://127.0.0.1:{}/session", port.trim_end_matches('.'));
        let mut browser = Browser {
            url,
            driver,
            _home: home,
        };
        let options = json!({
            "args": ["--headless", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage", "--no-proxy-server"],
            "prefs": { "profile.managed_default_content_settings.javascript": if scripts { 1 } else { 2 } },
        });
        let wanted = json!({ "acceptInsecureCerts": true, "goog:chromeOptions": options });
        let session = browser.call("", json!({ "capabilities": { "alwaysMatch": wanted } }));
        browser.url += &format!("/{}", session["sessionId"].as_str().unwrap());
        browser.resize(1280, 900);
        browser
    }

    fn try_call(&self, path: &str, body: Value) -> Result<Value, Value> {
        let ran = run(curl(&format!("{}{path}", self.url)).args(["--json", &body.to_string()])).expect_success();
        let value = serde_json::from_str::<Value>(&ran.out).unwrap()["value"].take();
        if value["error"].is_null() {
            Ok(value)
        } else {
            Err(value)
        }
    }

    #[track_caller]
    fn call(&self, path: &str, body: Value) -> Value {
        self.try_call(path, body).unwrap()
    }

    fn devtools(&self, command: &str, params: Value) -> Value {
        self.call("/goog/cdp/execute", json!({ "cmd": command, "params": params }))
    }

    fn resize(&self, width: u64, height: u64) {
        let metrics = json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.devtools("Emulation.setDeviceMetricsOverride", metrics);
    }

    /// Makes all requests fail whose address matches one of `patterns`, until the next call.
    pub(super) fn block_requests(&self, patterns: &[&str]) {
        self.devtools("Network.enable", json!({}));
        self.devtools("Network.setBlockedURLs", json!({ "urls": patterns }));
    }

    pub(super) fn open(&self, url: &str) {
        self.call("/url", json!({ "url": url }));
    }

    /// Null while a page is being left.
    pub(super) fn eval(&self, expression: &str) -> Value {
        self.try_call(
            "/execute/sync",
            json!({ "script": format!("return {expression}"), "args": [] }),
        )
        .unwrap_or_default()
    }

    pub(super) fn text(&self, selector: &str) -> String {
        let text = self.eval(&format!("document.querySelector({selector:?}).innerText"));
        text.as_str().unwrap_or_default().to_string()
    }

    /// Waits until the element has these words. It reloads nothing.
    #[track_caller]
    pub(super) fn sees(&self, selector: &str, words: &str) {
        let is_there = wait_until(BOUND, || self.text(selector).contains(words));
        assert!(is_there, "no `{words}` in {selector}:\n{}", self.text("body"));
    }

    #[track_caller]
    fn on(&self, xpath: &str, verb: &str, body: Value) {
        let attempt = || {
            let found = self
                .try_call("/element", json!({ "using": "xpath", "value": xpath }))
                .ok()?;
            let id = found.as_object()?.values().next()?.as_str()?;
            match self.try_call(&format!("/element/{id}/{verb}"), body.clone()) {
                // The page has refreshed itself between the two calls, so the second one did nothing.
                Err(error) if error["error"] == "stale element reference" => None,
                result => Some(result),
            }
        };
        let Some(result) = wait_for(BOUND, attempt) else {
            panic!("no {xpath}:\n{}", self.text("body"));
        };
        result.unwrap();
    }

    /// Clicks the first link with this text, or with this in its address.
    #[track_caller]
    pub(super) fn click(&self, label: &str) {
        self.on(
            &format!("//a[text()='{label}' or contains(@href, '?{label}')]"),
            "click",
            json!({}),
        );
    }

    /// Fills in the form of the page, and clicks its button.
    #[track_caller]
    pub(super) fn submit(&self, fields: &[(&str, &str)]) {
        for (name, text) in fields {
            self.fill(name, text);
        }
        self.on("//main//button", "click", json!({}));
    }

    /// Replaces the text in a field of the form, or chooses from its menu.
    #[track_caller]
    fn fill(&self, name: &str, text: &str) {
        let tag = || self.eval(&format!("document.querySelector('form [name={name}]').tagName"));
        match wait_for(BOUND, || tag().as_str().map(str::to_string)).as_deref() {
            Some("SELECT") => self.click_at(&format!("//select[@name='{name}']/option[@value='{text}']")),
            _ => {
                let input = format!("//input[@name='{name}']");
                self.on(&input, "clear", json!({}));
                self.on(&input, "value", json!({ "text": text }));
            }
        }
    }

    /// Clicks the first element that matches `xpath`.
    #[track_caller]
    pub(super) fn click_at(&self, xpath: &str) {
        self.on(xpath, "click", json!({}));
    }

    /// Returns the property `name` of each element that matches `selector`.
    pub(super) fn each(&self, selector: &str, name: &str) -> Value {
        self.eval(&format!(
            "[...document.querySelectorAll({selector:?})].map((it) => it.{name})"
        ))
    }

    /// Moves the pointer to the middle of the first element that matches `selector`.
    pub(super) fn hover(&self, selector: &str) {
        let area = self.eval(&format!("document.querySelector({selector:?}).getBoundingClientRect()"));
        let middle = |start: &str, size: &str| area[start].as_f64().unwrap() + area[size].as_f64().unwrap() / 2.0;
        let event = json!({ "type": "mouseMoved", "x": middle("x", "width"), "y": middle("y", "height") });
        self.devtools("Input.dispatchMouseEvent", event);
    }

    /// Empties a field of the form.
    #[track_caller]
    pub(super) fn clear(&self, name: &str) {
        self.on(&format!("//input[@name='{name}']"), "clear", json!({}));
    }

    /// Clicks a checkbox of the form.
    #[track_caller]
    pub(super) fn toggle(&self, name: &str) {
        self.on(&format!("//input[@name='{name}']"), "click", json!({}));
    }

    /// Clicks the link with this text in the first table row that contains `row`.
    #[track_caller]
    pub(super) fn click_in_row(&self, row: &str, label: &str) {
        self.on(
            &format!("//tr[contains(., '{row}')]//a[text()='{label}']"),
            "click",
            json!({}),
        );
    }

    /// Presses keys, wherever the focus is.
    pub(super) fn press(&self, keys: &str) {
        let strokes = keys
            .chars()
            .flat_map(|key| ["keyDown", "keyUp"].map(|it| json!({ "type": it, "value": key })));
        let keyboard = json!({ "type": "key", "id": "keys", "actions": Vec::from_iter(strokes) });
        self.call("/actions", json!({ "actions": [keyboard] }));
    }

    /// Saves the page at both widths, light and dark. It must fit, and break no rule of its security policy.
    #[track_caller]
    pub(super) fn screenshots(&self, name: &str) {
        let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("console");
        fs::create_dir_all(&dir).unwrap();
        for width in [400, 1280] {
            self.resize(width, 900);
            let needed = self.eval("document.documentElement.scrollWidth").as_u64().unwrap();
            assert!(needed <= width, "{name} needs {needed} px of {width}");
            let [dark, light] = ["dark", "light"].map(|scheme| {
                let features = json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] });
                self.devtools("Emulation.setEmulatedMedia", features);
                let shot = self.devtools("Page.captureScreenshot", json!({ "optimizeForSpeed": true }));
                let png = base64::prelude::BASE64_STANDARD
                    .decode(shot["data"].as_str().unwrap())
                    .unwrap();
                fs::write(dir.join(format!("{name}-{width}-{scheme}.png")), png).unwrap();
                self.eval("getComputedStyle(document.body).backgroundColor")
            });
            assert_ne!(dark, light);
        }
        let log = self.call("/se/log", json!({ "type": "browser" }));
        // A refusal is logged too, by its status code.
        let is_fault = |it: &Value| it["level"] == "SEVERE" && it["source"] != "network";
        assert!(!log.as_array().unwrap().iter().any(is_fault), "{log:#}");
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = kill_process_group(Pid::from_raw(self.driver.process.pid()).unwrap(), Signal::KILL);
    }
}
