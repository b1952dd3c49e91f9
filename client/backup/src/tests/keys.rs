//! Key objects and markers that are lost, damaged or forged.

use super::*;

fn repair(site: &Site, known: Option<&Store>) -> Vec<String> {
    finish(Store::repair(
        site.memory.clone(),
        site.store.host.clone(),
        &kek(),
        known,
    ))
    .unwrap()
}

fn delete_all(site: &Site, part: &str) {
    site.objects(part).iter().for_each(|name| site.set(name, None));
}

/// Adds a key object that wraps another store key under the store's own key-encryption key.
fn forge(site: &Site) {
    site.set(
        &format!("keys/backup-{:032}", 0),
        Some(forged_key(site.store.id(), &kek())),
    );
}

#[test]
fn either_key_copy_opens_the_store_and_repairs_the_other_copy() {
    for name in Site::small().objects("keys/") {
        for how in ["missing", "changed", "unreadable"] {
            let mut site = Site::small();
            let sound = site.bytes(&name);
            match how {
                "missing" => site.set(&name, None),
                "changed" => site.flip(&name, 30),
                _ => assert!(site.memory.bucket().unreadable.insert(name.clone())),
            }
            site.store = site.open(&kek(), OpenOptions::default()).unwrap();
            site.restore_all();
            assert_eq!(finish(site.store.repair_key()), Ok(vec![name.clone()]), "{how}");
            assert_eq!(finish(site.store.repair_key()), Ok(Vec::new()), "{how}");
            assert_eq!(site.bytes(&name), sound);
        }
    }
}

/// pgbackrest#1853
#[test]
fn repair_recreates_deleted_keys_and_marker_from_an_open_store_handle() {
    let site = Site::small();
    delete_all(&site, "keys/");
    delete_all(&site, "cairn-store");
    assert_eq!(repair(&site, None).len(), 0);
    assert_eq!(repair(&site, Some(&site.store)).len(), 3);
    site.open(&kek(), OpenOptions::default()).unwrap();
}

#[test]
fn repair_rewrites_the_store_marker_only_with_a_key_matching_existing_backups() {
    let site = Site::small();
    let marker = site.bytes("cairn-store");
    site.set("cairn-store", Some(b"{".to_vec()));
    assert_eq!(repair(&site, None), ["cairn-store"]);
    assert_eq!(site.bytes("cairn-store"), marker);

    let (_, other) = new_store(SeededHost::new(7));
    assert_eq!(repair(&site, Some(&other)).len(), 0);
    delete_all(&site, "cairn-store");
    assert_eq!(repair(&site, Some(&other)).len(), 0);
    delete_all(&site, "");
    assert_eq!(repair(&site, Some(&site.store)).len(), 0);
}

#[test]
fn an_old_handle_does_not_undo_a_rekey() {
    let site = Site::small();
    finish(site.store.rekey(&Kek([2; 32].into()), "next")).unwrap();
    assert_eq!(repair(&site, Some(&site.store)).len(), 0);
    fails(
        site.open(&kek(), OpenOptions::default()),
        ErrorKind::WrongKek,
        &["`next`"],
    );
}

/// restic#4848
#[test]
fn a_forged_key_is_never_used_and_does_not_prevent_the_repair() {
    let mut site = Site::small();
    forge(&site);
    let opened = site.open(&kek(), OpenOptions::default()).unwrap();
    assert_eq!(opened.key.check_value(), site.store.key.check_value());
    delete_all(&site, "keys/");
    forge(&site);
    fails(
        site.open(&kek(), OpenOptions::default()),
        ErrorKind::WrongKek,
        &["forged"],
    );
    assert_eq!(repair(&site, Some(&site.store)).len(), 2);
    site.store = site.open(&kek(), OpenOptions::default()).unwrap();
    site.restore_all();
}
