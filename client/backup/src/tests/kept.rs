//! The example of `FORMAT.md` stays in `kept/`, and every later version must read it.

use std::path::Path;

use super::*;

/// The story of `kept/format-3`. `FORMAT.md` tells what it holds.
fn story() -> Site {
    let mut site = Site::new(0);
    site.store.tuning.batch_blocks = 1;
    site.volume.size = (CHUNK + 1) * BLOCK + 512;
    site.volume.write((0..40).chain([CHUNK + 1]), 1);
    site.backup();
    site.volume.write([3, 300], 2);
    site.volume.write([5], 0);
    let mut request = site.scheduled(9);
    request.label.group = Some(Group {
        id: Uuid([3; 16]),
        volumes: 1,
    });
    request.volume.settings = b"replicas=3".to_vec();
    site.run(&request).unwrap();
    site.volume.size = SECTION_BYTES + BLOCK;
    site.volume.write([CHUNK + 1, SECTION], 3);
    site.backup();
    site.write_all(4);
    let request = site.request();
    site.interrupt(&request, 1);
    site
}

fn load(site: &Site, root: &Path, path: &Path) {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.for_each(|entry| load(site, root, &entry.unwrap().path())),
        Err(_) => site.set(
            path.strip_prefix(root).unwrap().to_str().unwrap(),
            Some(std::fs::read(path).unwrap()),
        ),
    }
}

#[test]
fn format_3_store_can_be_restored_and_accepts_new_backups() {
    let mut site = story();
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("kept/format-3");
    if !root.exists() && std::env::var_os("CAIRN_REWRITE").is_some() {
        for name in site.objects("") {
            std::fs::create_dir_all(root.join(&name).parent().unwrap()).unwrap();
            std::fs::write(root.join(&name), site.bytes(&name)).unwrap();
        }
    }
    site.memory.bucket().objects.clear();
    load(&site, &root, &root);
    (site.store, site.series.confirmed) = (site.open(&kek(), OpenOptions::default()).unwrap(), None);
    site.verify().check().unwrap();
    site.run(&site.volume.request(4)).unwrap();
    assert_eq!(site.status.read_bytes, 3 * BLOCK);
    assert!(site.sweep(Duration::ZERO).deleted_bytes > 0);
    assert_eq!(site.listed(), ["b1", "b2", "b3", "b4"]);
    site.restore_all();
}
