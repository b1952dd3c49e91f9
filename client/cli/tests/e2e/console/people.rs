//! Two people with different roles share one console.

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::nbd::Connection;
use cairn_testkit::process::PROGRAM_BOUND;
use cairn_testkit::wait::wait_until;
use serde_json::json;

use super::browser::Browser;
use super::logins::Team;
use super::set_up;
use super::stories::act;
use crate::support::cluster::{ends, is_held, json, says};
use crate::support::{cairn, start_with};

#[test]
fn operator_manages_tenants_and_settings_while_tenant_manages_only_its_snapshots() {
    if !set_up() {
        return;
    }
    let dev = &start_with(DevOptions::new(cairn()).args(&["--metas", "1"]));
    let team = Team::start(dev);
    let browser = &Browser::start(true);
    team.add_person(dev, "anna", "--role operator");
    team.sign_in(browser, "anna");
    manage_tenants(dev, browser);
    change_settings(dev, browser);

    team.add_person(dev, "ben", "--role provisioner --tenant shop");
    team.sign_in(browser, "ben");
    for page in ["Settings", "Tenants"] {
        browser.click(page);
        browser.sees("h1", page);
        assert_eq!(browser.each("main a[href^='do?']", "text"), json!([]));
    }
    assert!(!browser.text(".sidebar nav").contains("Hosts"));
    roll_back(dev, browser);
    for (person, subject) in [("anna", "rebuild-after"), ("ben", "monday")] {
        let events = json(dev, &["events", "--by", person]).to_string();
        assert!(events.contains(subject), "{events}");
    }
}

fn manage_tenants(dev: &Dev, browser: &Browser) {
    browser.click("Tenants");
    for name in ["shop", "trial"] {
        let command = format!("tenant create {name} --volumes=5");
        act(browser, "Create tenant", &[("name", name), ("volumes", "5")], &command);
    }
    browser.click_in_row("shop", "Edit");
    browser.sees("dl", "0 of 5");
    browser.screenshots("tenant-form");
    browser.submit(&[("used", "1G")]);
    browser.sees("tbody", "of 1 GiB");
    let quotas = json(dev, &["tenant", "show", "shop"])["quotas"].take();
    assert!(quotas["volumes"] == 5 && quotas["used_bytes"] == 1 << 30, "{quotas}");
    browser.screenshots("tenants-operator");
    browser.click_in_row("trial", "Delete");
    browser.submit(&[("confirm", "trial")]);
    browser.sees(".banners", "Done: cairn tenant delete trial");
    ends(dev, 3, "tenant show trial");

    browser.click("Volumes");
    let fields = [("name", "db"), ("size", "8M"), ("tenant", "shop")];
    act(browser, "Create volume", &fields, "volume create db 8M --tenant=shop");
    browser.sees("h1", "shop/db");
}

fn change_settings(dev: &Dev, browser: &Browser) {
    browser.click("Settings");
    browser.click_in_row("rebuild-after", "Change");
    browser.clear("value");
    browser.submit(&[("value", "45m")]);
    browser.sees("tbody", "45m");
    browser.click_in_row("purge-when-full", "Change");
    browser.sees("h1", "purge-when-full");
    assert_eq!(browser.each("select option", "value"), json!(["", "off", "on"]));
    browser.submit(&[("value", "on")]);
    browser.sees(".banners", "Done: cairn setting set purge-when-full on");
    browser.screenshots("settings");
    let settings = json(dev, &["setting", "list"]);
    assert!(
        settings["rebuild_after_ms"] == 2_700_000 && settings["purge_when_full"] == true,
        "{settings}"
    );
}

fn roll_back(dev: &Dev, browser: &Browser) {
    let open = || Connection::open(&dev.socket(), "shop/db").unwrap();
    open().write(0, &[1; 4096]);
    browser.click("Volumes");
    browser.click("shop/db");
    act(
        browser,
        "Snapshot",
        &[("snapshot", "monday")],
        "snapshot create shop/db@monday",
    );
    open().write(0, &[2; 4096]);
    assert!(wait_until(PROGRAM_BOUND, || !is_held(dev, "shop/db")));
    let dangerous = browser.each(".tree .danger", "text");
    assert_eq!(dangerous, json!(["Roll back", "Delete"]));
    let colour = |selector| browser.eval(&format!("getComputedStyle(document.querySelector('{selector}')).color"));
    assert_ne!(colour(".tree .danger"), colour(".tree .button:not(.danger)"));

    browser.click("Roll back");
    browser.sees("dl", "Snapshot taken");
    browser.screenshots("rollback");
    browser.submit(&[("confirm", "shop/db@monday")]);
    browser.sees(".banners", "Done: cairn snapshot rollback shop/db@monday");
    assert!(open().read(0, 4096) == [1; 4096]);
    browser.screenshots("volume-tenant");

    browser.click_at("//li/div[b='@monday']//a[text()='Delete']");
    browser.submit(&[("confirm", "shop/db@monday")]);
    browser.sees(".banners", "Done: cairn snapshot delete shop/db@monday");
    says(dev, 3, "volume clone shop/db@monday copy", "monday");
}
