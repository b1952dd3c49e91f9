//! The list of volumes: their VMs and hosts, and actions on several of them.

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::nbd::Connection;
use serde_json::json;

use super::browser::Browser;
use super::{set_up, word_after};
use crate::support::cluster::{ends, json};
use crate::support::{cairn, start_with};

#[test]
fn an_action_on_several_volumes_changes_exactly_the_selected_ones() {
    if !set_up() {
        return;
    }
    let options = DevOptions::new(cairn()).volumes(&["db:8M", "log:8M", "web:8M"]);
    let mut dev = start_with(options.args(&["--metas", "1"]));
    let browser = &Browser::start(true);
    browser.open(&word_after("the web console is at ", || dev.output()));
    let dev = &dev;
    let mut guest = Connection::open(&dev.socket(), "db:postgres-1").unwrap();
    guest.write(0, &[1; 4096]);
    browser.click("Volumes");
    browser.sees("tbody tr", "postgres-1");
    browser.sees(
        "tbody tr",
        json(dev, &["export", "list"])["exports"][0]["host"].as_str().unwrap(),
    );

    // A new volume moves the rows, and the selection moves with them.
    select(browser, &["db", "log"]);
    ends(dev, 0, "volume create archive 8M");
    browser.sees("tbody tr", "archive");
    assert_eq!(browser.each(".pick :checked", "value"), json!(["db", "log"]));
    browser.screenshots("selection");
    apply(browser, "snapshot", &[("snapshot", "v2")]);
    browser.sees(".banners", "Done: cairn snapshot create db@v2 log@v2");
    assert_eq!(browser.each(".pick :checked", "value"), json!([]));

    browser.click_at("//input[@id='all']");
    apply(browser, "label", &[("label", "tier=gold")]);
    browser.sees(".banners", "Done: cairn volume set web --label tier=gold");
    assert_eq!(json(dev, &["volume", "show", "archive"])["labels"]["tier"], "gold");
    delete_in_part(dev, browser);
    guest.write(0, &[2; 4096]);
}

fn select(browser: &Browser, volumes: &[&str]) {
    for volume in volumes {
        browser.click_at(&format!("//td/input[@value='{volume}']"));
    }
}

fn apply(browser: &Browser, action: &str, fields: &[(&str, &str)]) {
    browser.click_at(&format!("//button[@value='{action}']"));
    browser.sees("#command", "cairn");
    browser.submit(fields);
}

/// A guest uses `db`, so only `web` is deleted.
fn delete_in_part(dev: &Dev, browser: &Browser) {
    select(browser, &["db", "web"]);
    browser.click_at("//button[@value='delete']");
    browser.sees("#command", "cairn volume delete web");
    browser.sees("tbody", "postgres-1");
    browser.screenshots("selection-delete");
    browser.submit(&[("confirm", "2 volumes")]);
    browser.sees("#refusal", "db: ");
    browser.sees(".banner.good", "Done: cairn volume delete web");
    assert_eq!(browser.each("#form [name=on]", "value"), json!(["db"]));
    browser.screenshots("selection-refused");
    for (volume, code) in [("web", 3), ("db", 0), ("log", 0), ("archive", 0)] {
        ends(dev, code, &format!("volume show {volume}"));
    }
}
