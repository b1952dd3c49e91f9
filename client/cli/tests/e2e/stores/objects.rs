//! What the format demands of each kind of store.

use std::sync::Arc;

use cairn_backup::ObjectStore;
use cairn_cli::config::Config;
use cairn_stores::Remote;
use cairn_testkit::s3::Server;

async fn connect(section: &str) -> Arc<dyn ObjectStore> {
    let config = Config::parse("test".as_ref(), &format!("version = 1\n{section}")).unwrap();
    Remote::new(config.store("s").unwrap()).objects().await.unwrap()
}

/// `NAME:LENGTH` of all pages.
async fn listed(store: &dyn ObjectStore, prefix: &str) -> Vec<String> {
    let mut all = Vec::new();
    let mut after = None::<String>;
    loop {
        let page = store.list(prefix, after.as_deref()).await.unwrap();
        all.extend(page.objects.iter().map(|it| format!("{}:{}", it.name, it.length)));
        after = page.objects.last().map(|it| it.name.clone());
        if !page.more {
            return all;
        }
    }
}

async fn keeps_the_contract(store: &dyn ObjectStore) {
    for (name, text) in [
        ("cairn-store", "x"),
        ("a/log/2", "012345"),
        ("a/log/1", ""),
        ("ab/c", "x"),
        ("a/x", "x"),
    ] {
        store.put(name, text.into()).await.unwrap();
    }
    let reads = [
        ("a/log/2", 1..3, Some("12")),
        ("a/log/2", 4..1 << 30, Some("45")),
        ("a/log/2", 6..7, Some("")),
        ("a/log/1", 0..9, Some("")),
        ("a/log/3", 0..9, None),
    ];
    for (name, range, text) in reads {
        assert_eq!(
            store.get(name, range).await.unwrap().as_deref(),
            text.map(str::as_bytes),
            "{name}"
        );
    }
    for _ in 0..2 {
        store.delete("a/x").await.unwrap();
    }
    assert_eq!(listed(store, "a/").await, ["a/log/1:0", "a/log/2:6"]);
    assert_eq!(listed(store, "").await.len(), 4);
    assert_eq!(listed(store, "b/").await.len(), 0);
    assert_eq!(store.list("a/", Some("a/log/1")).await.unwrap().objects.len(), 1);
    assert_eq!(store.folders().await.unwrap(), ["a", "ab"]);
}

#[tokio::test]
async fn directory_store_meets_object_store_contract() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("cairn-store"), "").unwrap();
    keeps_the_contract(&*connect(&format!("[stores.s]\nurl = 'file://{}'", dir.path().display())).await).await;
}

#[tokio::test]
async fn garage_meets_object_store_contract_without_versions() {
    let Some(server) = Server::garage() else { return };
    server.create_bucket("bucket", false);
    let store = connect(&server.section("s", "bucket")).await;
    keeps_the_contract(&*store).await;
    assert!(store.oldest_versions().await.unwrap().is_none());
}

#[tokio::test]
async fn minio_meets_store_contract_and_lists_oldest_versions_across_pages() {
    let Some(server) = Server::minio(false) else { return };
    server.create_bucket("bucket", true);
    let put = |path: &str, text| server.request("PUT", &format!("bucket/{path}"), &["-d", text]).unwrap();
    put("site/", "");
    put("site-b/other", "x");
    let store = connect(&server.section("s", "bucket/site")).await;
    keeps_the_contract(&*store).await;

    // A page has 1,000 entries. The first one ends among the versions of `a/log/2`.
    put("site/a/data/[001-998]", "x");
    put("site/a/log/{2,2,3}", "forged");
    put("site/a/log/2", "lie");
    assert_eq!(
        listed(&*store, "a/").await[998..],
        ["a/log/1:0", "a/log/2:3", "a/log/3:6"]
    );
    put("site/a/log/{2,2%20,4%01%26}", "lie");
    store.delete("ab/c").await.unwrap();
    let oldest = store.oldest_versions().await.unwrap().unwrap();
    let names = [
        "a/log/1:0",
        "a/log/2:6",
        "a/log/2 :3",
        "a/log/3:6",
        "a/log/4\x01&:3",
        "a/x:1",
    ];
    assert_eq!(listed(&*oldest, "a/").await[998..], names);
    assert_eq!(oldest.get("a/log/2", 0..9).await.unwrap().unwrap(), "012345");
    assert_eq!(oldest.get("ab/c", 0..9).await.unwrap().unwrap(), "x");
    assert_eq!(oldest.get("a/log", 0..9).await.unwrap(), None);
    assert_eq!(oldest.folders().await.unwrap(), ["a", "ab"]);

    // The lock goes to the oldest version, and never gets shorter.
    for until_s in [4_070_908_800, 4_102_444_800, 4_070_908_800] {
        store.retain("ab/c", until_s * 1000).await.unwrap();
    }
    let version = server
        .texts("bucket?prefix=site%2Fab&versions=", "VersionId")
        .pop()
        .unwrap();
    let until = server.texts(
        &format!("bucket/site/ab/c?retention=&versionId={version}"),
        "RetainUntilDate",
    );
    assert!(until[0].starts_with("2100-01-01T00:00:00"), "{until:?}");
}
