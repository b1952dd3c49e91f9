//! An export with several threads. All clusters of `support::start` have such an export.

use std::collections::BTreeSet;

use cairn_testkit::nbd::{ANSWER_BOUND, Connection};
use cairn_testkit::process::run;
use cairn_testkit::scrape;
use cairn_testkit::vhost::{Client, Request};
use cairn_testkit::wait::{busy_wait_until, wait_until};

use crate::support::cluster::json;
use crate::support::start;

#[test]
fn metrics_report_read_ahead_and_its_use() {
    let dev = start(&["a:8M"]);
    let mut guest = Connection::open(&dev.socket(), "a").unwrap();
    guest.write(0, &vec![1; 4 << 20]);
    let total = |name: &str| {
        let name = format!("cairn_client_read_ahead_{name}_total");
        scrape::sum(&dev.metrics("export").unwrap(), &name, "")
    };
    assert_eq!((total("bytes"), total("used_bytes")), (0.0, 0.0));
    let has_scanned = busy_wait_until(ANSWER_BOUND, || {
        (0..32).for_each(|piece| assert_eq!(guest.read(piece << 17, 1 << 17), [1; 1 << 17]));
        total("used_bytes") > 0.0
    });
    assert!(has_scanned && total("used_bytes") <= total("bytes"));
}

#[test]
fn status_and_metrics_report_per_thread_activity() {
    let dev = start(&["a:8M", "b:8M", "c:8M"]);
    let mut guests = ["a", "b"].map(|name| Connection::open(&dev.socket(), name).unwrap());
    guests.iter_mut().for_each(|guest| guest.write(0, &[1; 4096]));
    let mut third = Client::connect(&dev.vhost_socket("c"), 1, 1, 4096).unwrap();
    third.submit(0, Request::Write, 0, 4096);
    assert!(third.wait(0, 1, ANSWER_BOUND).unwrap()[0].1);

    let status = json(&dev, &["status"]);
    let holders = status["attachments"].as_array().unwrap();
    let volumes: BTreeSet<String> = holders.iter().map(|holder| holder["volumes"].to_string()).collect();
    assert!(volumes.iter().eq([r#"["a"]"#, r#"["b"]"#, r#"["c"]"#]), "{status}");
    let text = run(&mut dev.cairn(&["status"])).expect_success().out;
    for thread in 1..=3 {
        assert!(text.contains(&format!("thread {thread} of 3")), "{text}");
        let of_thread = |name: &str| {
            let name = format!("cairn_client_thread_{name}");
            let label = format!("thread=\"{thread}\"");
            scrape::sum(&dev.metrics("export").unwrap(), &name, &label)
        };
        let has_worked = || of_thread("operations_total") > 0.0 && of_thread("busy_seconds_total") > 0.0;
        assert!(wait_until(ANSWER_BOUND, has_worked), "thread {thread}");
        assert_eq!(of_thread("volumes"), 1.0);
    }
    let metrics = dev.metrics("export").unwrap();
    assert_eq!(scrape::sum(&metrics, "cairn_client_open_volumes", ""), 3.0);

    let refused = run(&mut dev.cairn(&["serve", "export", "--nbd-unix", "s", "--threads", "9"]));
    assert!(
        refused.status.code() == Some(2) && refused.err.contains("1..=8"),
        "{refused:?}"
    );
}
