//! `cairn store add`, and servers that need the bucket in the host name. No cluster runs.

use cairn_testkit::s3::{DOMAIN, KEY_ID, SECRET, Server};

use super::untrusted::serve;
use crate::backups::Shell;

/// A host with a configuration that has only a comment.
fn bare_host() -> (tempfile::TempDir, Shell) {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("cairn.toml"), "version = 1 # mine\n").unwrap();
    let shell = Shell {
        dir: dir.path().into(),
        socket: "none".into(),
    };
    (dir, shell)
}

#[test]
fn store_add_creates_a_store_on_one_host_and_joins_it_on_another() {
    let (first_dir, first) = bare_host();
    let (_second_dir, second) = bare_host();
    let add = format!("store add nas file://{}/nas", first_dir.path().display());
    let is_unchanged = "test \"$(ls)\" = cairn.toml; test $(wc -l <cairn.toml) = 1";
    first.fails(&format!("cairn {add}"), 6, "outside the cluster");
    first.fails("cairn store add ../x file:///x --yes", 2, "not a valid store name");
    first.fails("cairn store add nas /mnt/nas --yes", 2, "file:///PATH");
    first.ok(is_unchanged);

    let created = first.json(&format!("{add} --yes"));
    assert_eq!(created["created"], true);
    let config = first.ok("cat cairn.toml");
    assert!(config.contains("# mine"), "{config}");
    assert_eq!(first.json(&add)["id"], created["id"]);
    first.fails(&format!("cairn {add} --grace 1d"), 4, "other settings");
    assert_eq!(first.ok("cat cairn.toml"), config);

    second.fails(&format!("cairn {add} --yes"), 4, "--key FILE");
    second.ok("cairn key create wrong");
    second.fails(&format!("cairn {add} --key wrong"), 6, "key");
    second.ok(&format!("rm wrong; {is_unchanged}"));
    let key = created["key_file"].as_str().unwrap();
    assert_eq!(second.json(&format!("{add} --key {key}"))["id"], created["id"]);
    second.ok(&format!("cmp backup.kek {key}; cairn {add}"));

    // An unmounted store is not created again.
    first.ok("mv nas away");
    first.fails(&format!("cairn {add} --yes"), 6, "store-missing");
    first.ok("test ! -e nas");
}

#[test]
fn virtual_hosted_style_is_suggested_when_required_and_used_on_request() {
    let (_dir, sh) = bare_host();
    let refusal = "<Error><Code>SecondLevelDomainForbidden</Code></Error>";
    let (proxy, requests) = serve(format!("403 Forbidden\r\n\r\n{refusal}"));
    let list = format!(
        "no_proxy= NO_PROXY= HTTP_PROXY=http://{proxy} http_proxy=http://{proxy} AWS_ACCESS_KEY_ID=a \
         AWS_SECRET_ACCESS_KEY=b cairn backup list --url s3://b/p --endpoint"
    );
    for (endpoint, url) in [
        ("http://s3.test", "http://s3.test/b"),
        ("http://s3.test --addressing virtual", "http://b.s3.test"),
        ("http://oss.aliyuncs.com", "http://b.oss.aliyuncs.com"),
    ] {
        sh.fails(&format!("{list} {endpoint}"), 2, "--addressing virtual");
        let request = requests.try_iter().next().unwrap();
        assert!(request.starts_with(&format!("GET {url}/p/cairn-store ")), "{request}");
        requests.try_iter().for_each(drop);
    }
}

#[test]
fn each_request_kind_works_with_virtual_hosted_style() {
    let Some(server) = Server::minio(false) else { return };
    server.create_bucket("bucket", true);
    let (_dir, sh) = bare_host();
    let proxy = server.endpoint();
    let options = format!("--endpoint http://{DOMAIN} --addressing virtual");
    sh.ok(&format!(
        "export no_proxy= NO_PROXY= HTTP_PROXY={proxy} http_proxy={proxy}
        AWS_ACCESS_KEY_ID={KEY_ID} AWS_SECRET_ACCESS_KEY={SECRET} \
            cairn store add s3 s3://bucket/a {options} --lock 1d --yes
        cairn backup list --url s3://bucket/a {options} --secret-file s3.secret --as-of 0s
        cairn store rekey s3 --kek backup --yes"
    ));
    assert!(!sh.ok("cat cairn.toml").contains(SECRET));
    server.request("GET", "bucket/a/cairn-store", &[]).unwrap();
}
