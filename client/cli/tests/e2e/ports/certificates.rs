//! QEMU and libnbd over TLS, with right and wrong certificates.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use cairn_proto::ids::{ClusterId, VolumeId};
use cairn_proto::keys::ClusterKey;
use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::process::{Guarded, PROGRAM_BOUND, run};
use cairn_testkit::tools;
use cairn_testkit::wait::wait_until;
use cairn_trust::{Authority, Claims, Credential, Role};

use super::{assert_refused, listed};
use crate::support::cluster::{is_held, json, log_of};
use crate::support::export::{Export, guest_certificate, port_after, qemu_credentials, qemu_disk};
use crate::support::{cairn, start_with};

/// A cluster with an export that wants TLS.
struct TlsExport {
    export: Export,
    dev: Dev,
    /// The directory with a right certificate for `vm1`.
    right: PathBuf,
}

#[test]
fn only_the_right_certificate_opens_a_volume_over_tcp() {
    if !tools::available(&[
        ("qemu-img", "qemu-utils"),
        ("nbdinfo", "libnbd-bin"),
        ("openssl", "openssl"),
    ]) {
        return;
    }
    let options = DevOptions::new(cairn()).volumes(&["vm1:8M", "vm2:8M", "vm3:8M"]);
    let dev = start_with(options.args(&["--metas", "1", "--nbd-tcp", "127.0.0.1:0"]));
    let mut tls_export = TlsExport {
        export: Export::with_tls(&dev),
        right: guest_certificate(&dev, "right", "vm1", &[]),
        dev,
    };
    tls_export.carries_data();
    tls_export.wants_tls_unless_it_is_that_of_cairn_dev();
    tls_export.refuses_wrong_certificates();
    tls_export.knows_volumes_by_id();
    tls_export.shuts_out_a_revoked_guest();
    tls_export.has_certificates_with_the_right_usages();
}

impl TlsExport {
    fn uri(&self, certificate: &Path, volume: &str) -> String {
        format!(
            "nbds://127.0.0.1:{}/{volume}?tls-certificates={}",
            self.export.port(),
            certificate.display()
        )
    }

    fn qemu_img(&self, verb: &str, certificate: &Path, volume: &str) -> Command {
        let mut command = Command::new("qemu-img");
        command.args([verb, "--object", &qemu_credentials(certificate), "--image-opts"]);
        command.arg(qemu_disk(self.export.port(), volume));
        command
    }

    /// QEMU prints the export's words, libnbd only the kind of the refusal.
    #[track_caller]
    fn assert_denied(&self, certificate: &Path, volume: &str, words: &str) {
        assert_refused(&mut self.qemu_img("info", certificate, volume), words);
        assert_refused(
            Command::new("nbdcopy").arg(self.uri(certificate, volume)).arg("null:"),
            "policy",
        );
    }

    /// A directory with the cluster's CA, and with this key and certificate.
    fn directory(&self, name: &str, credential: Option<&Credential>) -> PathBuf {
        let dir = self.dev.path().join(name);
        fs::create_dir(&dir).unwrap();
        fs::copy(self.right.join("ca-cert.pem"), dir.join("ca-cert.pem")).unwrap();
        if let Some(credential) = credential {
            fs::write(dir.join("client-cert.pem"), credential.certificate.pem()).unwrap();
            fs::write(dir.join("client-key.pem"), credential.key_pem()).unwrap();
        }
        dir
    }

    fn authority(&self) -> Authority {
        let operator = Credential::load(self.dev.path().join("operator.cairn")).unwrap();
        operator.authority().unwrap()
    }

    /// The claims of a guest of `vm1`.
    fn claims(&self) -> Claims {
        let id = json(&self.dev, &["volume", "show", "vm1"])["id"].as_u64().unwrap();
        Claims {
            volumes: vec![VolumeId(id)],
            ..Claims::new("handmade", &[Role::Guest])
        }
    }

    fn carries_data(&self) {
        let data: Vec<u8> = (0..8 << 20).map(|at: u32| (at % 251) as u8).collect();
        let [image, first, second] = ["image", "first", "second"].map(|name| self.dev.path().join(name));
        fs::write(&image, &data).unwrap();
        let uri = self.uri(&self.right, "vm1");
        run(Command::new("nbdcopy")
            .arg(&image)
            .arg(self.uri(&self.right, "vm1:copy")))
        .expect_success();
        run(Command::new("nbdcopy").arg(&uri).arg(&first)).expect_success();
        run(self.qemu_img("convert", &self.right, "vm1").arg(&second)).expect_success();
        assert!(fs::read(first).unwrap() == data && fs::read(second).unwrap() == data);
        let info = run(Command::new("nbdinfo").arg(&uri)).expect_success();
        assert!(info.out.contains("with TLS"), "{info:#?}");
        assert_eq!(listed(Command::new("nbdinfo").arg(self.uri(&self.right, ""))), ["vm1"]);
        assert!(
            !self.export.log().contains("NBD connection closed"),
            "{}",
            self.export.log()
        );
    }

    fn wants_tls_unless_it_is_that_of_cairn_dev(&self) {
        let plain = |port| format!("nbd://127.0.0.1:{port}/vm1");
        assert_refused(
            Command::new("qemu-img").arg("info").arg(plain(self.export.port())),
            "this export requires TLS",
        );
        assert_refused(
            Command::new("nbdcopy").arg(plain(self.export.port())).arg("null:"),
            "TLS",
        );
        let port = port_after(&log_of(&self.dev, "export"), "serving NBD on TCP ");
        run(Command::new("nbdinfo").arg("--size").arg(plain(port))).expect_success();
    }

    fn refuses_wrong_certificates(&self) {
        self.assert_denied(
            &self.directory("absent", None),
            "vm1",
            "this export requires a client certificate: ",
        );
        self.assert_denied(&self.right, "vm2", "no certificate that grants access to `vm2`");
        // The export lacks this volume's key. The guest must learn neither that, nor that the volume exists.
        run(&mut self
            .dev
            .cairn(&["volume", "create", "secret", "8M", "--encrypt", "--kek", "absent"]))
        .expect_success();
        self.assert_denied(&self.right, "secret", "no certificate that grants access to `secret`");
        let ours = self.authority();
        let mut claims = self.claims();

        // QEMU shows only a certificate whose root it knows.
        let foreign = Authority::new(ClusterId([7; 16]), &ClusterKey([7; 32]));
        let dir = self.directory("foreign", Some(&foreign.issue(&claims, &[])));
        fs::write(
            dir.join("ca-cert.pem"),
            ours.root_certificate().pem() + &foreign.root_certificate().pem(),
        )
        .unwrap();
        self.assert_denied(&dir, "vm1", "cluster mismatch: a credential for cluster");

        // QEMU does not even show these two, so the export's words are in its log.
        let forged = Authority::new(ours.cluster(), &ClusterKey([7; 32])).issue(&claims, &[]);
        claims.expires_unix_s = Some(86_400);
        for (name, credential, words) in [
            ("forged", forged, "the certificate is not signed by this cluster"),
            ("expired", ours.issue(&claims, &[]), "expired on 1970-01-02"),
        ] {
            let dir = self.directory(name, Some(&credential));
            self.assert_denied(&dir, "vm1", "certificate");
            let log = self.export.log();
            assert!(
                log.lines()
                    .any(|line| line.contains(words) && line.contains("127.0.0.1:")),
                "{log}"
            );
        }
    }

    fn knows_volumes_by_id(&self) {
        let old = guest_certificate(&self.dev, "old", "vm2", &[]);
        run(Command::new("nbdinfo").arg("--size").arg(self.uri(&old, "vm2"))).expect_success();
        run(&mut self.dev.cairn(&["volume", "delete", "vm2", "--yes"])).expect_success();
        run(&mut self.dev.cairn(&["volume", "create", "vm2", "8M"])).expect_success();
        self.assert_denied(&old, "vm2", "no certificate that grants access to `vm2`");
        // The export would fail to find this key. The refusal must not tell of it.
        run(&mut self
            .dev
            .cairn(&["volume", "create", "vm4", "8M", "--encrypt", "--kek", "none"]))
        .expect_success();
        self.assert_denied(&old, "vm4", "no certificate that grants access to `vm4`");
    }

    fn shuts_out_a_revoked_guest(&mut self) {
        let stolen = guest_certificate(&self.dev, "stolen", "vm3", &["--expires", "90d"]);
        let mut command = Command::new("qemu-io");
        command.args(["--object", &qemu_credentials(&stolen), "--image-opts"]);
        command.arg(qemu_disk(self.export.port(), "vm3:thief"));
        command.args(["-c", "write 0 4k", "-c", "sleep 600000"]);
        let mut thief = Guarded::new(command.stdin(Stdio::null()).stdout(Stdio::null()).spawn().unwrap());
        assert!(wait_until(PROGRAM_BOUND, || is_held(&self.dev, "vm3")));
        let began = Instant::now();
        run(&mut self.dev.cairn(&["access", "revoke", "stolen", "--yes"])).expect_success();
        let words = "credential `stolen` (key ";
        assert!(wait_until(PROGRAM_BOUND, || self
            .export
            .log()
            .contains(&format!("connection closed: {words}"))));
        println!("the revoked guest lost its connection after {:?}", began.elapsed());
        assert!(wait_until(PROGRAM_BOUND, || !is_held(&self.dev, "vm3")));
        assert_eq!(
            thief.child().try_wait().unwrap(),
            None,
            "the guest did not leave by itself"
        );
        self.assert_denied(&stolen, "vm3", words);

        self.export = Export::with_tls(&self.dev);
        self.assert_denied(&stolen, "vm3", words);
        run(&mut self.qemu_img("info", &self.right, "vm1")).expect_success();
    }

    fn has_certificates_with_the_right_usages(&self) {
        // No client takes a guest for an export.
        let verify = |purpose| {
            let mut command = Command::new("openssl");
            command.args([
                "verify",
                "-purpose",
                purpose,
                "-CAfile",
                "ca-cert.pem",
                "client-cert.pem",
            ]);
            command.current_dir(&self.right);
            command
        };
        run(&mut verify("sslclient")).expect_success();
        assert_refused(&mut verify("sslserver"), "certificate purpose");

        // Only some builds of QEMU, such as 10.0.2, want the usage "key encipherment". The export does not.
        let dir = self.directory(
            "unusual",
            Some(&without_key_encipherment(&self.authority(), &self.claims())),
        );
        run(Command::new("nbdinfo").arg("--size").arg(self.uri(&dir, "vm1"))).expect_success();
    }
}

/// Issues a certificate, which must have that usage. Clears its bit, and signs the certificate again.
fn without_key_encipherment(authority: &Authority, claims: &Claims) -> Credential {
    let mut credential = authority.issue(claims, &[]);
    let der = &mut credential.certificate.0;
    let usage = der
        .windows(6)
        .position(|bytes| bytes == b"\x04\x04\x03\x02\x05\xa0")
        .unwrap();
    der[usage + 4..][..2].copy_from_slice(b"\x07\x80");
    // 4 bytes stand before the signed part, and 10 between it and the signature.
    let (front, signature) = der.split_last_chunk_mut::<64>().unwrap();
    *signature = authority.root().sign(&front[4..front.len() - 10]).0;
    credential
}
