//! What a wrong place, key, secret or server gets. No cluster runs.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;

use cairn_testkit::s3::{KEY_ID, SECRET, Server};
use cairn_testkit::tools;

use super::host;
use crate::clocks::wrong_by;

const LIST: &str = "cairn backup list --url file://$PWD/nas --key backup.kek";
const CONFIGURE: &str = r#"printf '[stores.nas]\nurl = "file://%s/nas"\n' "$PWD" >>cairn.toml"#;

#[test]
fn only_init_creates_a_store_and_only_in_empty_location() {
    let (_dir, sh) = host("");
    sh.fails("cairn store init nas --yes", 2, "no section [stores.nas]");
    sh.ok(CONFIGURE);
    sh.fails("cairn store init nas", 6, "copy of this key outside the cluster");
    sh.fails(LIST, 6, "that the directory is mounted");
    sh.ok("mkdir nas; touch nas/holiday.jpg");
    sh.fails(LIST, 6, "store-missing");
    sh.fails("cairn store init nas --yes", 4, "holiday.jpg");
    sh.ok("rm nas/holiday.jpg; rmdir nas; mv backup.kek away");
    sh.fails("cairn store init nas --yes", 6, "backup.kek");
    sh.ok("mv away backup.kek");
    assert_eq!(sh.json("store init nas --yes")["kek"], "backup");
    sh.fails("cairn store init nas --yes", 4, "cairn-store");
    sh.ok(LIST);
    sh.ok(r#"sed -i -E 's/("format": ?)[0-9]+/\177/' nas/cairn-store"#);
    sh.fails(LIST, 6, "format version 77");
}

/// BK1
#[test]
fn directory_store_put_fsyncs_the_file_and_its_parent_directory() {
    if !tools::available(&[("strace", "strace")]) {
        return;
    }
    let (_dir, sh) = host("");
    sh.ok(CONFIGURE);
    sh.ok(
        "CAIRN_DUMPABLE=1 strace -fy -e fsync -o calls cairn store init nas --yes
        grep -A1 'nas/cairn-store#1>' calls | grep 'nas>'",
    );
}

#[test]
fn after_a_rekey_only_the_new_key_opens_the_store() {
    if !tools::available(&[("jq", "jq")]) {
        return;
    }
    let (_dir, sh) = host("[keys.vault]\ncommand = ['jq', '{wrapped: .key, key: .wrapped}']\n");
    sh.ok(&format!("{CONFIGURE}; cairn store init nas --yes"));
    sh.fails("cairn store rekey nas --kek next --yes", 6, "next.kek");
    sh.ok(&format!(
        "{LIST}; cairn key create next.kek; cairn store rekey nas --kek vault --yes"
    ));
    sh.fails(LIST, 6, "vault");
    // The host has the key `vault`, but the store may not choose it.
    sh.fails("cairn store rekey nas --kek next --yes", 6, "Set the store's `kek`");
    sh.ok(&LIST.replace("--key backup.kek", "--kek vault"));
    sh.ok("echo \"kek = 'vault'\" >>cairn.toml");
    assert_eq!(sh.json("store rekey nas --kek next --yes")["old_keks"][0], "vault");
    sh.fails(LIST, 6, "next");
    sh.ok(&LIST.replace("backup.kek", "next.kek"));
}

#[test]
fn refusal_quotes_server_message_but_never_the_secret() {
    let Some(server) = Server::minio(true).filter(|_| tools::available(&[("faketime", "faketime")])) else {
        return;
    };
    let (_dir, sh) = host(&(server.section("s3", "bucket/a") + &server.section("locked", "bucket/b") + "lock = '1d'"));
    let fails = |line: &str, code, words| {
        sh.fails(&format!("CAIRN_LOG=trace {line} 2>&1 | tee -a said >&2"), code, words);
    };
    fails("cairn store init s3 --yes", 6, "NoSuchBucket");
    server.create_bucket("bucket", false);
    fails("cairn store init locked --yes", 6, "remove `lock`");
    sh.ok(&format!("cp -p {}/{{s3.secret,public.crt}} .", server.dir().display()));
    let untrusted = format!(
        "cairn backup list --url s3://bucket/a --key backup.kek --endpoint {}",
        server.endpoint()
    );
    let list = format!("{untrusted} --ca-file public.crt --secret-file s3.secret");
    fails(&list, 6, "store-missing");
    sh.ok(&format!("cairn store init s3 --yes; {list}"));
    fails("cairn store init s3 --yes", 4, "cairn-store");
    sh.ok(&format!(
        "AWS_ACCESS_KEY_ID={KEY_ID} AWS_SECRET_ACCESS_KEY={SECRET} {untrusted} --ca-file public.crt"
    ));
    fails(&format!("{untrusted} --secret-file s3.secret"), 5, "certificate");
    fails(&list.replace(":9000", ":9"), 5, "Connection refused");
    let ahead = wrong_by("+2h")
        .into_iter()
        .map(|(name, value)| format!("{name}='{value}' "));
    fails(&(ahead.collect::<String>() + &list), 10, "RequestTimeTooSkewed");
    sh.ok("sed -i '$s/$/0/' s3.secret");
    fails(&list, 10, "SignatureDoesNotMatch");
    sh.ok("sed -i 's/=/:/' s3.secret");
    fails(&list, 2, "aws_secret_access_key = ");
    sh.ok(&format!(
        "chmod 644 s3.secret; printf '\\nsecret = \"{SECRET}\"' | cat cairn.toml - >wrong.toml"
    ));
    fails(&list, 2, "chmod 600");
    fails("cairn --config wrong.toml store init s3 --yes", 2, "secret_file");
    assert!(!sh.ok("cat said").contains(SECRET));
}

#[test]
fn busy_server_is_retried_and_invalid_response_is_rejected() {
    let (_dir, sh) = host("");
    let fails = |answers: Vec<(u16, String)>, code, words| {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            for ((status, body), mut stream) in answers.into_iter().zip(listener.incoming().flatten()) {
                BufReader::new(&stream)
                    .lines()
                    .map_while(Result::ok)
                    .find(String::is_empty);
                let _ = write!(stream, "HTTP/1.1 {status} X\r\nconnection: close\r\n\r\n{body}");
            }
        });
        let secret = "AWS_ACCESS_KEY_ID=a AWS_SECRET_ACCESS_KEY=b AWS_SESSION_TOKEN=hunter2";
        sh.fails(
            &format!("{secret} cairn backup list --url s3://b --endpoint http://{address}"),
            code,
            words,
        );
    };
    let expired = "<Error><Code>ExpiredToken</Code><Message>hunter2 is old</Message></Error>";
    fails(
        vec![(503, "".into()), (429, "".into()), (400, expired.into())],
        10,
        "ExpiredToken: … is old",
    );
    // The page of a proxy does not mean that an object is gone.
    fails(vec![(404, "<html>no such host</html>".into())], 1, "404 Not Found");
    fails(vec![(206, "x".repeat(9 << 20)); 3], 5, "response is too large");
}
