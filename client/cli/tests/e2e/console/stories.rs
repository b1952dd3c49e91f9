//! An operator uses the console of `cairn dev`.

use std::time::Instant;

use cairn_testkit::dev::Dev;
use cairn_testkit::nbd::Connection;
use cairn_testkit::process::{self, PROGRAM_BOUND};
use cairn_testkit::wait::busy_wait_until;

use super::browser::{Browser, ENTER, TAB};
use super::{set_up, word_after};
use crate::support::cluster::{ends, json, says};
use crate::support::start;

const ALL_WELL: &str = "All volumes are healthy. The cluster can tolerate the failure of one host.";

#[test]
fn console_manages_volumes_and_shows_node_and_metadata_outages_in_a_browser() {
    if !set_up() {
        return;
    }
    let mut dev = start(&["demo:64M"]);
    let browser = Browser::start(true);
    browser.open(&word_after("the web console is at ", || dev.output()));
    browser.sees("h1", ALL_WELL);
    assert_eq!(browser.eval("document.cookie"), "");
    manage_volumes(&dev, &browser);
    watch_a_guest(&dev, &browser);
    lose_a_node(&mut dev, &browser);
    maintain_a_node(&dev, &browser);
    lose_the_metadata_servers(&dev, &browser);
    let _dir = dev.kill_all();
    browser.sees("#lost", "The console is not responding");
}

#[track_caller]
pub(super) fn act(browser: &Browser, button: &str, fields: &[(&str, &str)], command: &str) {
    browser.click(button);
    browser.submit(fields);
    browser.sees(".banners", &format!("Done: cairn {command}"));
}

fn manage_volumes(dev: &Dev, browser: &Browser) {
    browser.click("Volumes");
    act(
        browser,
        "Create volume",
        &[("name", "vm1"), ("size", "32M")],
        "volume create vm1 32M",
    );
    act(
        browser,
        "Snapshot",
        &[("snapshot", "monday")],
        "snapshot create vm1@monday",
    );
    act(browser, "Clone", &[("name", "vm2")], "volume clone vm1@monday vm2");
    act(browser, "Resize", &[("size", "+32M")], "volume resize vm2 +32M");
    act(browser, "Delete", &[("confirm", "vm2")], "volume delete vm2");
    ends(dev, 3, "volume show vm2");
    browser.click("Trash");
    act(browser, "Restore", &[], "trash restore");
    assert_eq!(json(dev, &["volume", "show", "vm2"])["size_bytes"], 64 << 20);
    browser.screenshots("volumes");

    // The command's own refusal.
    browser.click("Create volume");
    browser.submit(&[("name", "vm1"), ("size", "1M")]);
    browser.sees("#refusal", "vm1");
    says(dev, 4, "volume create vm1 1M", browser.text("#refusal").trim());

    // By keyboard.
    browser.click("Cancel");
    browser.click("vm1");
    browser.click("Limit");
    browser.sees("label:focus-within", "IOPS");
    browser.block_requests(&["*typing=1*"]);
    browser.press("900");
    browser.sees("#command", "the console is not responding");
    browser.block_requests(&[]);
    browser.press(&format!("{TAB}50"));
    browser.sees("#command", "cairn volume limit vm1 --iops=900 --mib=50");
    browser.press(ENTER);
    browser.sees(".tree li li li", "vm2");
    assert_eq!(json(dev, &["volume", "show", "vm1"])["limits"]["iops"], 900);

    let hostile = "<img src=x onerror=alert(1)></dd>\"'";
    process::run(&mut dev.cairn(&["volume", "set", "vm1", "--description", hostile])).expect_success();
    browser.sees("dl", hostile);
}

fn watch_a_guest(dev: &Dev, browser: &Browser) {
    let mut guest = Connection::open(&dev.socket(), "vm1").unwrap();
    let is_drawn = busy_wait_until(PROGRAM_BOUND, || {
        guest.write(0, &[7; 4096]);
        browser.text(".stages").contains("Writes")
            && browser.text(".chart .figure").parse().is_ok_and(|iops: u64| iops > 0)
    });
    assert!(is_drawn, "{}", browser.text("main"));
    browser.screenshots("volume");
    browser.click("Back up");
    browser.submit(&[]);
    browser.sees("tbody", "used since this backup");
    browser.sees("main", "backup vm1@");
    browser.screenshots("backups");
    browser.click("Exports");
    browser.sees("tbody", "vm1");
    browser.click("Events");
    browser.sees("tbody", "volume-cloned");
    browser.screenshots("events");
}

fn lose_a_node(dev: &mut Dev, browser: &Browser) {
    browser.click("Overview");
    browser.sees("h1", ALL_WELL);
    let line = dev.kill("node-2");
    let killed = Instant::now();
    browser.sees(".findings", "node-down");
    println!("the killed node appeared after {:.1?}", killed.elapsed());
    browser.screenshots("overview");
    show_a_cause(browser);
    browser.click("Devices");
    browser.sees(".tile.bad", "down");
    browser.screenshots("devices");

    browser.click("Problems");
    browser.click("code=node-down");
    browser.sees("article", "A storage node is not sending heartbeats");
    browser.sees("article pre", "node-2");
    browser.sees(".note", "conf/node-N.toml");
    browser.screenshots("problem");
    act(
        browser,
        "Mute",
        &[("time", "1h"), ("why", "new fan")],
        "health mute node-down:node-2 1h --why 'new fan'",
    );
    browser.click("code=node-down");
    act(browser, "Unmute", &[], "health unmute node-down:node-2");

    // With one node down, the form for a second one warns.
    browser.click("Devices");
    browser.click("node-1");
    browser.click("Drain");
    browser.sees("dd", "demo, vm1, vm2");
    browser.screenshots("drain");

    browser.click("Problems");
    browser.click("code=node-down");
    dev.restart("node-2", &line);
    browser.sees("main", "This problem is not currently reported");
    browser.click("Overview");
    browser.sees("h1", ALL_WELL);
}

/// The details of a cause are hidden until they are opened, and stay open when the page refreshes.
fn show_a_cause(browser: &Browser) {
    let is_shown = || browser.eval("document.querySelector('.cause > p').checkVisibility()");
    browser.sees(".cause summary", " ");
    assert_eq!(is_shown(), false);
    browser.click_at("//details/summary");
    browser.eval("document.querySelector('h1').textContent = 'outdated'");
    browser.sees("h1", "attention");
    assert_eq!(is_shown(), true);
    browser.screenshots("cause");
}

fn maintain_a_node(dev: &Dev, browser: &Browser) {
    browser.click("Devices");
    browser.click("node-1");
    act(
        browser,
        "Start maintenance",
        &[("time", "1h"), ("confirm", "node-1")],
        "node maintenance node-1 1h",
    );
    assert_eq!(json(dev, &["status"])["maintenance"][0]["node"], "node-1");
    act(browser, "End maintenance", &[], "node maintenance node-1 --end");
}

fn lose_the_metadata_servers(dev: &Dev, browser: &Browser) {
    let majority = ["meta-1", "meta-2"].map(|part| dev.pid(part));
    majority.into_iter().for_each(process::freeze);
    browser.sees("#away", "Showing cached data from");
    browser.click("Volumes");
    browser.sees("tbody", "vm2");
    browser.sees("#away", " ago.");
    browser.screenshots("away");
    browser.click("What to do");
    browser.sees("article", "The metadata servers have no quorum");
    browser.click("Overview");
    browser.sees("h1", "unknown");
    majority.into_iter().for_each(process::resume);
    browser.sees("h1", ALL_WELL);
}
