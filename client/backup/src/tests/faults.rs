//! Each request of each job meets each fault. And the model.

use cairn_proto::planted::Planted;

use super::*;

/// With garbage, two backups, and changes.
fn used_site() -> Site {
    let mut site = Site::small();
    for block in [0, CHUNK] {
        site.volume.write([block], 2);
        site.backup();
    }
    site.delete("b1");
    site.volume.write([0, 1, 2, SECTION], 3);
    site.volume.write([CHUNK], 0);
    site.reset_counts();
    site
}

fn meets_each_fault(job: impl Fn(&mut Site) -> Result<()>) {
    let mut sound = used_site();
    job(&mut sound).unwrap();
    for (request, fault) in
        (0..sound.requests("", "")).flat_map(|request| InjectedFault::ALL.map(|fault| (request, fault)))
    {
        println!("{fault:?} at {}", sound.memory.bucket().requests[request]);
        let mut site = used_site();
        site.memory.bucket().faults.insert(request, fault);
        let result = job(&mut site);
        site.memory.bucket().faults.clear();
        match fault {
            InjectedFault::Repeat | InjectedFault::Delay => result.unwrap(),
            InjectedFault::Fail | InjectedFault::LoseResponse | InjectedFault::Late => {
                fails(result, ErrorKind::Unreachable, &[])
            }
            InjectedFault::Hide => {}
        }
        site.restore_all();
        site.volume.id = site.catalog().owner.volume.0;
        site.backup();
        assert_eq!(site.sweep(Duration::ZERO).skipped, None);
        site.memory.bucket().deliver();
        site.store = site.open(&kek(), OpenOptions::default()).unwrap();
        assert_eq!(site.sweep(Duration::ZERO).kept_bytes, site.verify().read_bytes);
        site.restore("b2").unwrap();
        site.restore_all();
        assert_eq!(site.memory.bucket().overwritten, None);
    }
}

fn back_up(site: &mut Site) -> Result<()> {
    let request = site.request();
    site.run(&request).map(drop)
}

#[test]
fn incremental_backup_survives_each_injected_fault() {
    meets_each_fault(back_up);
}

#[test]
fn long_comparing_backup_survives_each_injected_fault() {
    meets_each_fault(|site| {
        (site.volume.bookmark, site.store.tuning.commit_interval) = (None, Duration::ZERO);
        back_up(site)
    });
}

#[test]
fn deletion_and_sweep_survive_each_injected_fault() {
    meets_each_fault(|site| {
        finish(site.store.delete(site.series, &["b3".to_string()]))?;
        finish(site.store.sweep(site.series, Duration::ZERO)).map(drop)
    });
}

#[test]
fn restore_check_take_over_and_rekey_survive_each_injected_fault() {
    meets_each_fault(|site| {
        site.restore("b3")?;
        site.volume.id = 2;
        let catalog = finish(site.store.take_over(site.series, &site.volume.request(0).owner, None))?;
        finish(site.store.verify(&catalog, Some("b2"), &Progress::default()))?;
        finish(site.store.rekey(&kek(), "other")).map(drop)
    });
}

#[test]
fn backup_paused_at_each_step_is_safe_while_its_base_is_deleted_and_swept() {
    for steps in 0.. {
        let mut site = used_site();
        let request = site.request();
        let mut sleeper = site.job(&request);
        if (0..steps).any(|_| step(sleeper.as_mut()).is_ready()) {
            assert!(steps > 20);
            return;
        }
        site.delete("b2");
        site.delete("b3");
        site.sweep(Duration::ZERO);
        match finish(sleeper) {
            Ok(_) => assert_eq!(site.listed(), ["b4"]),
            failed => fails(failed, ErrorKind::Superseded, &[]),
        }
        site.restore_all();
    }
}

#[test]
fn init_failing_at_any_request_leaves_valid_store_or_allows_retry() {
    for request in 0..Site::new(1).requests("", "") {
        for fault in [InjectedFault::Fail, InjectedFault::LoseResponse] {
            let memory = Arc::new(MemoryStore::default());
            let host = SeededHost::new(1);
            memory.bucket().faults.insert(request, fault);
            let init = || finish(Store::init(memory.clone(), host.clone(), &kek(), "backup"));
            fails(init(), ErrorKind::Unreachable, &[]);
            assert!(init().err().is_none_or(|error| error.kind == ErrorKind::Exists));
            finish(Store::open(memory, host, &kek(), OpenOptions::default())).unwrap();
        }
    }
}

#[test]
fn backup_model_holds() {
    let walks = cairn_testkit::seeds(15, 200);
    let walk = |seed| {
        model::walk(seed, Planted::Nothing)
            .unwrap_or_else(|broken| panic!("{}\nseed {seed}: {}", broken.trace.join("\n"), broken.message))
    };
    let confirmed: u64 = (1..=walks).map(walk).sum();
    println!("{walks} walks, {confirmed} confirmed backups");
    assert!(confirmed > 2 * walks);
}

#[cfg(feature = "canary")]
#[test]
fn the_model_finds_each_planted_bug() {
    let bugs = Planted::ALL.iter().filter(|bug| bug.component() == "backup");
    // One bug is rare: its search begins with a seed that has shown it.
    let first = |bug| if bug == Planted::SweepUnsettled { 571 } else { 1 };
    let found = Vec::from_iter(bugs.map(|bug| (bug.name(), model::find_failing_seed(*bug, first(*bug)..3000))));
    found.iter().for_each(|line| println!("{line:?}"));
    assert!(found.iter().all(|(_, seed)| seed.is_some()));
}

#[test]
fn fuzzer_starts_from_valid_store() {
    fuzz::corpus().iter().for_each(|input| fuzz::decode(input));
    for part in fuzz::parts() {
        assert!(fuzz::jobs(&part), "kind {}", part[0]);
        assert!(!fuzz::jobs(&part[..part.len() - 1]), "kind {}", part[0]);
    }
}
