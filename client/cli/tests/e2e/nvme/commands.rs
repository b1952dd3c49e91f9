//! The output and the errors of `cairn volume allow`, `deny` and `show`.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use cairn_testkit::nvme::Command;

use super::{AT, BLOCK, Rig, nqn};

pub(super) fn allow_prints_how_to_connect_and_show_lists_the_host(rig: &Rig) {
    let options = rig.create_for_host("shown", "");
    let host = &options.host;
    let secret = options.secret.as_ref().unwrap().trim();
    let file = fs::metadata(rig.cluster.dir().join("a.secret")).unwrap();
    assert_eq!(file.permissions().mode() & 0o777, 0o600);
    let printed = rig.cairn(&format!("volume allow shown --host {host} --secret-file a.secret"));
    let [first, second] = [1, 2].map(|export| rig.address(export).ip().to_string());
    for text in [
        "nvme connect",
        "--ctrl-loss-tmo=-1",
        "--reconnect-delay=1",
        "esxcli",
        &options.subsystem,
        &first,
        &second,
    ] {
        assert!(printed.contains(text), "no `{text}` in\n{printed}");
    }

    let mut connected = rig.host(&options, &[2, 1]);
    connected.write(AT, &[1; BLOCK]).unwrap();
    rig.wait_for_connections("shown", 2);
    let target = rig.json("volume show shown")["nvme"].take();
    assert_eq!(target["hosts"].as_array().unwrap().len(), 1);
    assert_eq!(target["hosts"][0]["has_secret"], true);
    for export in [1, 2] {
        let address = rig.address(export);
        let mut paths = target["paths"].as_array().unwrap().iter();
        let path = paths.find(|path| path["address"] == address.to_string()).unwrap();
        assert!(path["state"] == "up" && path["serving"] == (export == 2), "{path}");
        let namespace = options
            .connect_admin(address)
            .unwrap()
            .0
            .execute(Command::identify(0, 1))
            .unwrap();
        let nguid = u128::from_be_bytes(namespace.data[104..120].try_into().unwrap());
        assert_eq!(target["nguid"], format!("{nguid:032x}"));
        let (mut admin, _) = options.connect_admin(address).unwrap();
        let controller = admin.execute(Command::identify(1, 0)).unwrap();
        let volume = rig.json("volume show shown");
        assert_eq!(volume["serial"], str::from_utf8(&controller.data[4..24]).unwrap());
        assert_eq!(volume["uuid"], target["uuid"]);
    }
    let shown = rig.cairn("volume show shown");
    println!("{printed}\n{shown}");
    assert!(shown.contains(host) && shown.contains(&second));
    let logs = rig
        .cluster
        .running()
        .into_iter()
        .map(|part| fs::read_to_string(rig.cluster.log(part)).unwrap());
    for text in logs.chain([printed, shown, target.to_string(), rig.cairn("events --all --json")]) {
        assert!(!text.contains(secret), "the secret is in\n{text}");
    }

    let deny = format!("volume deny shown --host {host}");
    rig.fails(6, &deny, "--yes");
    connected.write(AT, &[2; BLOCK]).unwrap();
    rig.cairn(&format!("{deny} --yes"));
    rig.cairn(&deny);
    assert!(rig.json("volume show shown")["nvme"].is_null());
    rig.cairn("volume delete shown --yes");
}

pub(super) fn bad_input_allows_nobody(rig: &Rig) {
    rig.create("closed", "");
    fs::write(rig.cluster.dir().join("notes"), "no secret").unwrap();
    for (code, line, text) in [
        (2, "volume allow closed --host HOST", "--secret-out"),
        (2, "volume allow closed --host HOST --no-secret", "--from"),
        (
            2,
            "volume allow closed --host HOST --no-secret --from 10.0.0.0/33",
            "10.0.0.0/33",
        ),
        (
            2,
            "volume allow closed --host iqn.1993-08.org.example --secret-out unused",
            "nqn.",
        ),
        (2, "volume allow closed --host HOST --secret-file notes", "DHHC-1"),
        (2, "volume allow closed --host HOST --secret-out notes", "notes"),
        (3, "volume allow missing --host HOST --secret-out unused", "missing"),
        (2, "volume deny closed", "--all"),
        (3, "volume deny missing --all", "missing"),
        (
            2,
            "serve export --nbd-unix unused --nvme-tcp 127.0.0.1:0",
            "--nvme-plain",
        ),
    ] {
        rig.fails(code, &line.replace("HOST", &nqn("a")), text);
    }
    assert!(rig.json("volume show closed")["nvme"].is_null());
    assert!(!rig.cluster.dir().join("unused").exists());
    assert_eq!(fs::read(rig.cluster.dir().join("notes")).unwrap(), b"no secret");
}
