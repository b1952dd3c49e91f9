//! Key commands, and `cairn volume copy`.

use std::os::unix::fs::PermissionsExt as _;

use cairn_testkit::tools;

use super::*;

pub(super) fn the_key_command_of_the_guide_works(dev: &Dev, other: &Host) {
    if !tools::available(&[("jq", "jq"), ("openssl", "openssl")]) {
        return;
    }
    let guide = include_str!("../../../../guide/use/encryption.md");
    let script = guide.split("```bash\n").nth(1).unwrap().split("```").next().unwrap();
    let program = other.dir.join("kms");
    let secret = other.dir.join("secret");
    fs::write(&program, script).unwrap();
    fs::set_permissions(program, fs::Permissions::from_mode(0o700)).unwrap();
    fs::write(&secret, must(dev, "key create")).unwrap();
    other.add_key("kms", &format!("command = ['./kms', '{}']", secret.display()));
    run(&mut other.command("volume rekey vm1 --kek kms")).expect_success();
    assert_eq!(other.connect("vm1").read(0, BLOCK), block("still"));
    run(&mut other.command("volume rekey vm1 --kek default")).expect_success();
}

pub(super) fn a_copy_has_the_content_and_a_key_of_its_own(dev: &Dev) {
    // More than one piece, across the end of a chunk.
    let offset = (63 << 20) - 4096;
    let data = block("copied").repeat(300);
    must(dev, "volume create c0 1G");
    connect(dev, "c0").write(offset, &data);
    wait_released(dev, "c0");
    for (line, kek) in [
        ("c0 c1 --encrypt", Some("default")),
        ("c1 c2", Some("default")),
        ("c2 c3 --decrypt", None),
    ] {
        let copy: Value = serde_json::from_str(&must(dev, &format!("volume copy {line} --json"))).unwrap();
        assert_eq!(copy["key"]["kek"].as_str(), kek);
        assert_eq!(copy["copied_bytes"], data.len(), "holes stay holes");
    }
    assert!(connect(dev, "c3").read(offset, data.len() as u32) == data);
    if thief::has_openssl() {
        let [first, second] = ["c1", "c2"].map(|volume| thief::by_openssl(dev, volume, 0, "same"));
        assert_ne!(first, second);
    }
    assert!(must(dev, "volume show c2").contains("encrypted with key `default`"));
    assert!(must(dev, "volume delete c2 --yes --now").contains("only with the key `default`"));
}

pub(super) fn a_copy_that_fails_leaves_nothing(dev: &Dev) {
    assert_failed(
        &ask(dev, "volume copy c0 c4 --encrypt --kek none"),
        6,
        "volume `c4.copying` needs the key-encryption key `none`",
    );
    assert_failed(&ask(dev, "volume copy c0 c1"), 4, "already");
    assert_eq!(shown(dev, "c1")["key"]["kek"], "default");

    // A key command holds the copy up after it has attached the source. A guest comes just then.
    let began = dev.path().join("began");
    let go = dev.path().join("go");
    let script = r#"touch began; until [ -e go ]; do sleep 0.1; done; sed 's/"key"/"wrapped"/; t; s/"wrapped"/"key"/'"#;
    let path = dev.path().join("cairn.toml");
    let mut config = Config::load(&path).unwrap();
    config.keys.entry("slow".into()).or_default().command = ["sh", "-c", script].map(String::from).into();
    fs::write(path, config.to_toml()).unwrap();
    let mut guest = connect(dev, "c0");
    let mut copy = dev.cairn(&["volume", "copy", "c0", "c4", "--encrypt", "--kek", "slow"]);
    copy.current_dir(dev.path());
    let copy = std::thread::spawn(move || run(&mut copy));
    assert!(wait_until(WHOLE_BOUND, || began.exists()));
    guest.write(0, &block("guest"));
    fs::write(go, "").unwrap();
    assert_failed(&copy.join().unwrap(), 6, "attached during the copy");

    let refused = ask(dev, "volume copy c0 c4 --encrypt");
    assert_failed(&refused, 6, "is in use by ");
    assert_failed(
        &refused,
        6,
        &format!("(process {}) at cairn serve export", std::process::id()),
    );
    assert!(!must(dev, "volume list").contains("c4"));
    guest.write(0, &block("undisturbed"));
}
