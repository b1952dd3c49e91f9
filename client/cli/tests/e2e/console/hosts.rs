//! An operator changes hosts, disks and replicas in the console.

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::process::{PROGRAM_BOUND, run};
use cairn_testkit::wait::wait_until;
use serde_json::json;

use super::browser::Browser;
use super::stories::act;
use super::{set_up, word_after};
use crate::support::cluster::{ends, json, wait_healthy};
use crate::support::{cairn, start_with};

fn start(nodes: &str) -> (Dev, Browser) {
    let options = DevOptions::new(cairn()).volumes(&["demo:8M"]);
    let mut dev = start_with(options.args(&["--metas", "1", "--nodes", nodes]));
    let browser = Browser::start(true);
    browser.open(&word_after("the web console is at ", || dev.output()));
    wait_healthy(&dev);
    (dev, browser)
}

#[test]
fn an_operator_maintains_and_removes_a_host_and_its_disk() {
    if !set_up() {
        return;
    }
    let (dev, browser) = &start("4");
    let show = || json(dev, &["host", "show", "node-4"]);
    let name = show()["name"].as_str().unwrap().to_string();
    browser.click("Hosts");
    browser.sees("tbody", &name);
    browser.screenshots("hosts");
    browser.click(&name);
    let fields = [("time", "1h"), ("confirm", &name)];
    act(
        browser,
        "Start maintenance",
        &fields,
        &format!("host maintenance {name} 1h"),
    );
    assert!(show()["maintenance_until_unix_ms"].is_u64());
    browser.screenshots("host");
    act(
        browser,
        "End maintenance",
        &[],
        &format!("host maintenance {name} --end"),
    );

    let uuid = json(dev, &["node", "show", "node-4"])["devices"][0]["uuid"].take();
    let device = &uuid.as_str().unwrap()[..8];
    browser.click(device);
    act(
        browser,
        "Edit",
        &[("weight", "50")],
        &format!("device set {device} --weight=50"),
    );
    assert_eq!(json(dev, &["device", "show", device])["weight"], 50);
    browser.screenshots("device");
    // A file has no LED, so the command's refusal is the expected result.
    browser.click("Locate");
    browser.submit(&[]);
    browser.sees("#refusal", "LED");
    browser.click("Cancel");
    act(browser, "Drain", &[("confirm", device)], "device drain");
    let is_empty = || json(dev, &["status"])["drains"][0]["state"] == "empty";
    assert!(wait_until(PROGRAM_BOUND, is_empty), "{}", json(dev, &["status"]));
    browser.click("Remove");
    browser.submit(&[("confirm", device)]);
    browser.sees(".banners", "Done: cairn device remove");

    browser.click("Hosts");
    browser.click(&name);
    browser.click("Remove host");
    browser.sees("dl", "Credentials");
    browser.screenshots("remove-host");
    // The nodes of a development cluster share one credential.
    browser.toggle("keep-shared-credentials");
    browser.submit(&[("confirm", &name)]);
    browser.sees(".banners", &format!("Done: cairn host remove {name}"));
    let is_gone = || run(&mut dev.cairn(&["host", "show", &name])).status.code() == Some(3);
    assert!(wait_until(PROGRAM_BOUND, is_gone));
}

#[test]
fn an_operator_changes_the_replicas_of_a_volume_and_of_a_profile() {
    if !set_up() {
        return;
    }
    let (dev, browser) = &start("3");
    let has_replicas = |count: u32| {
        wait_until(PROGRAM_BOUND, || {
            json(dev, &["volume", "show", "vm"])["replicas"] == count
        })
    };
    ends(dev, 0, "volume create vm 8M --replicas 1");
    ends(dev, 0, "profile create scratch --replicas 2");
    browser.click("Volumes");
    browser.click_in_row("1 replica", "vm");
    browser.click("Set replicas");
    browser.sees("#command", "cairn volume set vm --replicas 1");
    assert_eq!(
        browser.each("select option", "value"),
        json!(["", "1", "2", "3", "4", "5"])
    );
    browser.screenshots("replicas");
    browser.submit(&[("replicas", "2"), ("confirm", "vm")]);
    browser.sees(".banners", "Done: cairn volume set vm --replicas 2");
    assert!(has_replicas(2));

    act(
        browser,
        "Set profile",
        &[("profile", "scratch"), ("confirm", "vm")],
        "volume set vm --profile scratch",
    );
    act(
        browser,
        "Set serial number",
        &[("serial", "root")],
        "volume set vm --serial root",
    );
    assert_eq!(json(dev, &["volume", "show", "vm"])["serial"], "root");
    browser.click("Settings");
    let fields = [("replicas", "3"), ("confirm", "scratch")];
    act(browser, "Set replicas", &fields, "profile set scratch --replicas 3");
    assert!(has_replicas(3));
}
