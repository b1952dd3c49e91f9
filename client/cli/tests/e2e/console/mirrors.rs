//! An operator sets a mirror up in the consoles of two clusters, fails over, and returns.

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::nbd::Connection;

use super::browser::Browser;
use super::stories::act;
use super::{set_up, word_after};
use crate::support::cluster::{ends, json, says};
use crate::support::{cairn, start_with};

fn start(volume: &str) -> (Dev, Browser) {
    let mut dev = start_with(DevOptions::new(cairn()).volumes(&[volume]).args(&["--metas", "1"]));
    let browser = Browser::start(true);
    browser.open(&word_after("the web console is at ", || dev.output()));
    browser.click("Mirrors");
    browser.sees("main", "No running mover is paired");
    (dev, browser)
}

fn pair(a: &Dev, b: &Dev) {
    let peers = json(b, &["mirror", "peers"]);
    let address = peers["address"].as_str().unwrap();
    let file = format!("{}/invitation", a.path().display());
    let invite = format!("mirror pair east --peer-address {address} --invite");
    says(
        a,
        2,
        &format!("{invite} {}/peers/x.cairn", a.path().display()),
        "must not be in",
    );
    ends(a, 0, &format!("{invite} {file}"));
    says(a, 6, &format!("{invite} {file}2"), "Replace the pairing");
    says(
        a,
        2,
        &format!("mirror pair west --accept {file}"),
        "belongs to cluster `east`",
    );
    says(
        b,
        0,
        &format!("mirror pair west --accept {file}"),
        "The connection to west works",
    );
}

fn first_byte(dev: &Dev, volume: &str) -> u8 {
    Connection::open(&dev.socket(), volume).unwrap().read(0, 4096)[0]
}

#[test]
fn operator_creates_a_mirror_fails_over_and_fails_back() {
    if !set_up() {
        return;
    }
    let (a, west) = &start("db:8M");
    let (b, east) = &start("other:8M");
    pair(a, b);
    Connection::open(&a.socket(), "db").unwrap().write(0, &[1; 4096]);

    west.sees("tbody", "east");
    let fields = [("mirror", "shop"), ("peer", "east"), ("volume", "db")];
    act(west, "Create mirror", &fields, "mirror create shop db --peer east");
    east.sees("tbody", "west");
    act(
        east,
        "Follow mirror",
        &[("mirror", "shop"), ("peer", "west")],
        "mirror follow shop --peer west",
    );
    east.sees("tbody", "on schedule");
    east.screenshots("mirrors");
    east.click("shop");
    east.sees(".heading", "take no guests");
    east.screenshots("mirror");
    act(east, "Drill", &[], "mirror test shop");
    assert_eq!(first_byte(b, "db-drill"), 1);

    let confirmation = [("confirm", "shop")];
    east.click("Fail over");
    east.sees("#command", "--force");
    east.sees("dl", "Last complete point");
    east.screenshots("mirror-fail-over");
    east.submit(&confirmation);
    east.sees(".heading", "split brain");
    east.screenshots("mirror-split");
    Connection::open(&b.socket(), "db").unwrap().write(0, &[2; 4096]);

    west.click("shop");
    act(west, "Demote", &confirmation, "mirror demote shop");
    west.sees(".heading", "on schedule");
    act(west, "Switch over", &confirmation, "mirror promote shop");
    west.sees(".heading", "Guests can use the volumes");
    assert_eq!(first_byte(a, "db"), 2);

    act(west, "Delete", &confirmation, "mirror delete shop");
    west.sees("main", "No mirrors found");
}
