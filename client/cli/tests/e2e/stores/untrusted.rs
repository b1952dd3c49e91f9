//! A store that tries to make Cairn read, write or delete something else.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::sync::mpsc::{Receiver, channel};

use super::{cluster, host};

/// Starts an HTTP server that sends `response`, from the status code on. Returns its address, and the first line of
/// each request.
pub(super) fn serve(response: String) -> (SocketAddr, Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let response = response.replacen("\r\n", "\r\nconnection: close\r\n", 1);
    let (sender, requests) = channel();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
            let _ = sender.send(head.into_iter().next().unwrap_or_default());
            let _ = write!(stream, "HTTP/1.1 {response}");
        }
    });
    (address, requests)
}

#[test]
fn a_redirect_is_not_followed_and_a_message_cannot_control_the_terminal() {
    let (_dir, sh) = host("");
    let list = "AWS_ACCESS_KEY_ID=a AWS_SECRET_ACCESS_KEY=b cairn backup list --url s3://b --endpoint";
    let (victim, reached) = serve("404 Not Found\r\n\r\n".into());
    for status in [301, 302, 307, 308] {
        let (server, _) = serve(format!("{status} Moved\r\nlocation: http://{victim}/secret\r\n\r\n"));
        sh.fails(&format!("{list} http://{server}"), 2, "does not follow redirects");
    }
    assert_eq!(reached.try_iter().count(), 0);

    let body = "<Error><Code>AccessDenied</Code><Message>a\x1b[2J\nb</Message></Error>";
    let (server, _) = serve(format!("403 Forbidden\r\n\r\n{body}"));
    sh.fails(&format!("{list} http://{server}"), 10, "AccessDenied: a [2J b");
}

#[test]
fn no_job_follows_a_symbolic_link_out_of_a_directory_store() {
    let (_dev, sh) = cluster("v:8M");
    sh.ok(r#"
        head -c 1M /dev/urandom >data.raw; cairn volume import data.raw data; cairn backup create data
        series=$(dirname backups/*/data)
        mkdir outside; echo precious | tee outside/0.pack outside/manifest 'outside/notes#1'
        touch -d 2020-01-01 outside/*
        cp -a outside expected
        ln -s $PWD/outside $series/data/0000000000-00000000000000000000000000000000
        ln -s $PWD/outside ${series%-*}-99
        cairn backup sweep --grace 0s --url file://$PWD/backups --key keys/backup.kek
        diff -r outside expected

        # A pack that is only a link does not count as a part of the backup.
        pack=$(find $series -type f -name 0.pack); mv $pack moved.pack; ln -s $PWD/moved.pack $pack"#);
    sh.fails("cairn backup verify data", 9, "0.pack");

    sh.ok("mv backups/*/data outside/data; ln -s $PWD/outside/data $(dirname backups/*/log)/data");
    sh.ok("rm -r expected; cp -a outside expected");
    sh.fails("cairn backup create data --full", 1, "symbolic link");
    sh.ok("diff -r --no-dereference outside expected");
}
