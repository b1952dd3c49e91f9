//! The charts, and their history.

use cairn_api::MetaClient;
use cairn_api::admin::{GetLoadHistoryRequest, VolumeSelector};
use cairn_testkit::nbd::Connection;
use cairn_testkit::process::PROGRAM_BOUND;
use cairn_testkit::wait::wait_until;
use cairn_trust::Credential;

use super::browser::Browser;
use super::{set_up, word_after};
use crate::support::cluster::leader;
use crate::support::start;

const HOUR_MS: u32 = 3_600_000;

#[test]
fn week_long_chart_history_survives_leader_failover() {
    if !set_up() {
        return;
    }
    let mut dev = start(&["demo:8M"]);
    let url = word_after("the web console is at ", || dev.output());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let meta = MetaClient::of(&Credential::load(dev.path().join("operator.cairn")).unwrap());
    let is_archived = |volume: Option<VolumeSelector>| {
        let request = GetLoadHistoryRequest {
            volume,
            span_ms: 168 * u64::from(HOUR_MS),
            ..Default::default()
        };
        let history = runtime.block_on(meta.get_load_history(request)).unwrap_or_default();
        history.step_ms == HOUR_MS && history.points.iter().any(|it| it.write.unwrap().iops > 0)
    };
    let mut guest = Connection::open(&dev.socket(), "demo").unwrap();
    assert!(wait_until(PROGRAM_BOUND, || {
        guest.write(0, &[7; 4096]);
        is_archived(VolumeSelector::name("demo"))
    }));
    drop(guest);
    dev.kill(&leader(&dev));
    assert!(wait_until(PROGRAM_BOUND, || is_archived(VolumeSelector::name("demo"))
        && is_archived(None)));

    let browser = Browser::start(true);
    browser.open(&url);
    browser.click("Volumes");
    browser.click("demo");
    browser.click("Week");
    browser.sees(".switch [aria-current]", "Week");
    browser.sees(".scale", "0");
    let days = browser.each(".ticks text", "textContent").to_string();
    assert!(days.contains("Mon") && days.contains("Sun"), "{days}");
    let tooltips =
        || browser.eval("[...document.querySelectorAll('.cursor p')].filter((it) => it.checkVisibility()).length");
    assert_eq!(tooltips(), 0);
    assert!(wait_until(PROGRAM_BOUND, || {
        browser.hover(".cursor > :last-child");
        tooltips() == 1
    }));
    browser.screenshots("week");
}
