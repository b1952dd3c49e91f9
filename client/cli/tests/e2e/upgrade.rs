//! `cairn upgrade`, with one version. `chaos live --scenario upgrade` has two.

use cairn_api::MetaClient;
use cairn_api::internal::ReportExportRequest;
use cairn_proto::level::FEATURE_LEVEL;
use cairn_testkit::dev::Dev;
use cairn_testkit::nbd::Connection;
use cairn_testkit::process::run;
use cairn_testkit::wait::wait_until;
use cairn_trust::Credential;

use crate::support::cluster::{WHOLE_BOUND, ends, json, leader, says};
use crate::support::runbook::Runbook;
use crate::support::start;

#[test]
fn rolling_upgrade_restarts_one_host_at_a_time_and_reports_mixed_versions() {
    let mut dev = start(&["vm1:16M"]);
    let mut guest = Connection::open(&dev.socket(), "vm1").unwrap();
    guest.write(0, &[1; 4096]);
    says(
        &dev,
        3,
        "upgrade wait nobody",
        "no Cairn process is running on `nobody`",
    );
    for names in [["node-1", "node-2", "node-3"], ["meta/1", "meta/2", "meta/3"]] {
        let first = one_of_all_at_once(&dev, names);
        says(
            &dev,
            6,
            &format!("upgrade wait {first} --timeout 1ms"),
            "has not restarted yet",
        );
        let part = first.replace('/', "-");
        let line = dev.kill(&part);
        guest.write(0, &[2; 4096]);
        dev.restart(&part, &line);
        let next = names.into_iter().find(|name| *name != first).unwrap();
        // That was a crash, so the restart is still to come.
        assert!(
            !run(&mut dev.cairn(&["upgrade", "wait", next, "--timeout", "5s"]))
                .status
                .success()
        );
        ends(&dev, 0, &format!("upgrade wait {first} --done"));
        says(&dev, 0, &format!("upgrade wait {next}"), "restart ");
        ends(&dev, 0, &format!("upgrade wait {next} --cancel"));
    }
    says(
        &dev,
        0,
        "upgrade finish --yes",
        &format!("at feature level {FEATURE_LEVEL}"),
    );
    an_export_has_another_version(&mut dev);
    a_new_leader_does_not_count_on_the_dead_one(&mut dev);
}

fn a_new_leader_does_not_count_on_the_dead_one(dev: &mut Dev) {
    let leader = leader(dev);
    dev.kill(&leader);
    let other = if leader == "meta-1" { "meta/2" } else { "meta/1" };
    let waited = run(&mut dev.cairn(&["upgrade", "wait", other, "--timeout", "5s"]));
    assert!(!waited.status.success());
}

/// Each of them may restart. All ask at once, and one gets its turn.
fn one_of_all_at_once<'a>(dev: &Dev, names: [&'a str; 3]) -> &'a str {
    let may_all = || {
        json(dev, &["upgrade"])["processes"]
            .as_array()
            .unwrap()
            .iter()
            .all(|it| it["may_restart"] == true)
    };
    assert!(wait_until(WHOLE_BOUND, may_all), "{}", ends(dev, 0, "upgrade"));
    let asking = names.map(|name| {
        let mut command = dev.cairn(&["upgrade", "wait", name, "--timeout", "1s"]);
        std::thread::spawn(move || run(&mut command).status.success())
    });
    let granted = Vec::from_iter(
        asking
            .into_iter()
            .zip(names)
            .filter_map(|(it, name)| it.join().unwrap().then_some(name)),
    );
    assert_eq!(granted.len(), 1, "{granted:?}");
    granted[0]
}

fn an_export_has_another_version(dev: &mut Dev) {
    assert!(!ends(dev, 0, "status").contains("versions-mixed"));
    let export = json(dev, &["export", "list"])["exports"][0].take();
    let [host, listen] = ["host", "listen"].map(|key| export[key].as_str().unwrap().to_string());
    dev.kill("export");
    let meta = MetaClient::of(&Credential::load(dev.path().join("export.cairn")).unwrap());
    let report = ReportExportRequest {
        host,
        listen,
        version: "0.0.1".into(),
        first: true,
        ..Default::default()
    };
    tokio::runtime::Runtime::new()
        .unwrap()
        .block_on(meta.report_export(report))
        .unwrap();
    let seen = Runbook::of(dev).sees("versions-mixed");
    says(dev, 0, "upgrade", "0.0.1");
    seen.on("export").follow(|| ());
}
