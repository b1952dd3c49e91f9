//! One disk, one guest (rules D1 to D5), with QEMU's NBD client and the library. `migrate` has the stories with VMs.

use std::io::Write as _;
use std::process::{Command, Stdio};

use cairn_client::keys::Keks;
use cairn_client::volume::api::VolumeError;
use cairn_client::{Client, Credential, Volume};
use cairn_testkit::dev::Dev;
use cairn_testkit::process::{Guarded, PROGRAM_BOUND, run};
use cairn_testkit::tools;
use cairn_testkit::wait::wait_until;

use crate::support::cluster::{events, is_held, json, log_of};
use crate::support::export::port_after;
use crate::support::{cairn, start_with};

/// A running `qemu-io`. It connects again like a VM. Dropping it kills it.
pub(crate) struct Io {
    process: Guarded,
    output: tempfile::NamedTempFile,
    commands: usize,
}

impl Io {
    pub(crate) fn local(dev: &Dev, export: &str) -> Io {
        Io::start(&format!("path={},export={export}", dev.socket().display()))
    }

    pub(crate) fn remote(dev: &Dev, export: &str) -> Io {
        Io::start(&format!("host=127.0.0.1,port={},export={export}", port(dev)))
    }

    pub(crate) fn start(place: &str) -> Io {
        Io::with(&["--image-opts", &format!("driver=nbd,reconnect-delay=600,{place}")])
    }

    pub(crate) fn with(args: &[&str]) -> Io {
        let output = tempfile::NamedTempFile::new().unwrap();
        let mut command = Command::new("qemu-io");
        command.args(args);
        let process = Guarded::new(
            command
                .stdin(Stdio::piped())
                .stdout(output.reopen().unwrap())
                .spawn()
                .unwrap(),
        );
        let io = Io {
            process,
            output,
            commands: 0,
        };
        io.answer();
        io
    }

    pub(crate) fn pid(&self) -> i32 {
        self.process.pid()
    }

    pub(crate) fn send(&mut self, command: &str) {
        self.process
            .child()
            .stdin
            .as_mut()
            .unwrap()
            .write_all(format!("{command}\n").as_bytes())
            .unwrap();
        self.commands += 1;
    }

    /// What it has printed for the last command.
    #[track_caller]
    pub(crate) fn answer(&self) -> String {
        let parts = || {
            Vec::from_iter(
                std::fs::read_to_string(self.output.path())
                    .unwrap()
                    .split("qemu-io> ")
                    .map(String::from),
            )
        };
        assert!(
            wait_until(PROGRAM_BOUND, || parts().len() > self.commands + 1),
            "no answer: {:?}",
            parts()
        );
        parts().swap_remove(self.commands)
    }

    /// Reads or writes a block that is full of this byte.
    #[track_caller]
    pub(crate) fn does(&mut self, verb: &str, byte: u8) -> &mut Io {
        self.send(&format!("{verb} -P {byte} 1M 4k"));
        let answer = self.answer();
        assert!(answer.contains("4096/4096") && !answer.contains("failed"), "{answer}");
        self
    }

    #[track_caller]
    pub(crate) fn is_refused(&mut self, verb: &str) -> &mut Io {
        self.send(&format!("{verb} 1M 4k"));
        assert!(self.answer().contains("Input/output error"), "{}", self.answer());
        self
    }

    pub(crate) fn quit(&mut self) {
        self.send("quit");
        assert!(self.process.wait(PROGRAM_BOUND).is_some());
    }
}

pub(crate) fn port(dev: &Dev) -> u16 {
    port_after(&log_of(dev, "export"), "serving NBD on TCP ")
}

pub(crate) fn restart_export(dev: &mut Dev) {
    let line = dev.kill("export");
    dev.restart("export", &line);
    let listens = || std::os::unix::net::UnixStream::connect(dev.socket()).is_ok();
    assert!(wait_until(PROGRAM_BOUND, listens));
}

#[track_caller]
pub(crate) fn wait_unused(dev: &Dev, volume: &str) {
    let shown = || json(dev, &["volume", "show", volume]);
    let is_unused = || shown().get("guest").is_some_and(|guest| guest.is_null()) && !is_held(dev, volume);
    assert!(wait_until(PROGRAM_BOUND, is_unused), "{}", shown());
}

#[test]
fn disk_admits_one_guest_at_a_time() {
    if !tools::available(&[("qemu-io", "qemu-utils"), ("nbdinfo", "libnbd-bin")]) {
        return;
    }
    let options = cairn_testkit::dev::DevOptions::new(cairn()).volumes(&["v:8M", "tcp:8M", "lib:8M"]);
    let mut dev = start_with(options.args(&["--nbd-tcp", "127.0.0.1:0"]));
    one_tool_follows_another(&dev);
    over_tcp_each_connection_claims_for_itself(&dev);
    a_shared_volume_has_several_writers(&dev);
    an_evicted_guest_is_fenced(&dev);
    tokio::runtime::Runtime::new()
        .unwrap()
        .block_on(a_program_keeps_its_name(&dev));
    a_second_guest_reads_beside_the_first(&mut dev);
    without_meta_the_guest_and_a_reader_go_on(&mut dev);
}

fn one_tool_follows_another(dev: &Dev) {
    let taken_over = || events(dev).get("taken-over").copied();
    Io::local(dev, "v").does("write", 1).quit();
    // This one is killed.
    Io::local(dev, "v").does("read", 1).does("write", 2);
    let mut vm = Io::local(dev, "v");
    vm.does("read", 2).does("write", 3).send("close");
    vm.answer();
    // A data disk goes to another VM, and back to the same process.
    Io::local(dev, "v").does("write", 4).quit();
    vm.send(&format!("open driver=nbd,path={},export=v", dev.socket().display()));
    vm.answer();
    vm.does("read", 4).does("write", 5);
    drop(vm);
    wait_unused(dev, "v");
    assert_eq!(taken_over(), None);
}

fn a_second_guest_reads_beside_the_first(dev: &mut Dev) {
    let [mut first, mut stale, mut second] = [(); 3].map(|()| Io::local(dev, "v"));
    first.does("write", 1);
    stale.does("read", 1);
    first.does("write", 2);
    stale.is_refused("write").does("read", 2);
    // A reader that is up to date may not write either, as long as the first guest lives.
    let mut tool = Io::local(dev, "v");
    tool.does("read", 2).is_refused("write").does("read", 2).quit();
    first.does("read", 2);
    json(dev, &["volume", "evict", "v", "--yes"]);
    second.does("read", 2).does("write", 3);
    first.is_refused("read").is_refused("write");

    restart_export(dev);
    // A backup tool is quicker than the guest.
    Io::local(dev, "v").does("read", 3).quit();
    first.is_refused("write");
    stale.is_refused("write");
    second.does("read", 3).does("write", 4).quit();
    first.is_refused("write");
}

fn over_tcp_each_connection_claims_for_itself(dev: &Dev) {
    json(dev, &["volume", "set", "tcp", "--tcp-takeover"]);
    let [mut old, mut new] = ["tcp:old", "tcp:new"].map(|export| Io::remote(dev, export));
    old.does("write", 1);
    new.does("read", 1).does("write", 2);
    assert_eq!(log_of(dev, "export").matches("the client must reconnect").count(), 1);
    old.is_refused("write");
    let listed = json(dev, &["events", "--volume", "tcp"]).to_string();
    assert!(listed.contains("took over volume `tcp` from guest `old`"), "{listed}");
    Io::remote(dev, "tcp:old").is_refused("read");
    new.does("read", 2);
    let multi_conn = |export: &str| {
        let uri = format!("nbd://127.0.0.1:{}/{export}", port(dev));
        run(Command::new("nbdinfo").args(["--can", "multi-conn", &uri]))
            .status
            .code()
    };
    assert_eq!(["tcp", "tcp:", "tcp:x"].map(multi_conn), [Some(0), Some(1), Some(2)]);
    assert!(log_of(dev, "export").contains("connect with the export name `tcp:ID`"));

    // A guest that is only cut off may come back.
    drop((old, new));
    assert!(wait_until(PROGRAM_BOUND, || !is_held(dev, "tcp")));
    let refused = run(&mut dev.cairn(&["volume", "delete", "tcp", "--yes"]));
    assert!(
        !refused.status.success() && refused.err.contains("in use by guest `new`"),
        "{refused:?}"
    );
    run(&mut dev.cairn(&["volume", "set", "tcp", "--shared", "--force"])).expect_success();
    run(&mut dev.cairn(&["volume", "delete", "tcp", "--yes"])).expect_success();
}

fn an_evicted_guest_is_fenced(dev: &Dev) {
    json(dev, &["volume", "create", "e", "8M"]);
    let evict = || json(dev, &["volume", "evict", "e", "--yes"])["evicted"].clone();
    assert_eq!(evict(), false);
    let mut old = Io::local(dev, "e:old");
    old.does("write", 1);
    let asked = run(&mut dev.cairn(&["volume", "evict", "e"]));
    assert!(
        !asked.status.success() && asked.err.contains("evict guest `old`"),
        "{asked:?}"
    );
    assert_eq!([evict(), evict()], [true, false]);
    assert_eq!(events(dev).get("guest-evicted").copied(), Some(1));
    // No next guest comes, so a repair worker must fence it.
    assert!(wait_until(PROGRAM_BOUND, || {
        json(dev, &["volume", "show", "e"])["attachment"].is_null()
    }));
    old.is_refused("write");
    Io::local(dev, "e:old").is_refused("write");
    Io::local(dev, "e:new").does("read", 1).does("write", 2).quit();
}

fn a_shared_volume_has_several_writers(dev: &Dev) {
    assert_eq!(json(dev, &["volume", "create", "s", "8M", "--shared"])["shared"], true);
    let mut a = Io::local(dev, "s");
    let mut b = Io::remote(dev, "s:b");
    a.does("write", 1);
    b.does("read", 1).does("write", 2);
    a.does("read", 2).does("write", 3).quit();
    b.does("read", 3).quit();
    wait_unused(dev, "s");
    assert_eq!(json(dev, &["volume", "set", "s", "--shared=false"])["shared"], false);
}

async fn a_program_keeps_its_name(dev: &Dev) {
    let credential = Credential::load(dev.path().join("export.cairn")).unwrap();
    let write = async |volume: &Volume| volume.write(1 << 20, vec![1; 4096].into()).await;
    let run_once = async |name| {
        let client = Client::start_as(&credential, name, Keks::default()).await.unwrap();
        let result = write(&client.open("lib").await.unwrap()).await;
        client.shut_down().await.unwrap();
        result
    };
    // This guest's export does not notice that it loses the volume.
    let mut idle = Io::local(dev, "lib");
    idle.does("write", 9);
    let refused = run_once("b").await;
    assert!(
        matches!(&refused, Err(VolumeError::Lost(why)) if why.contains("in use by qemu-io")),
        "{refused:?}"
    );
    json(dev, &["volume", "evict", "lib", "--yes"]);
    assert_eq!((run_once("a").await, run_once("a").await), (Ok(()), Ok(())));
    let command = Client::start_command(&credential, "import", Keks::default())
        .await
        .unwrap();
    let refused = write(&command.open("lib").await.unwrap()).await.unwrap_err();
    assert!(refused.to_string().contains("in use"), "{refused}");
    json(dev, &["volume", "evict", "lib", "--yes"]);
    Io::local(dev, "lib").does("read", 1).quit();
    idle.is_refused("read").quit();
    for _ in 0..2 {
        let result = run_once("a").await;
        assert!(
            matches!(&result, Err(VolumeError::Lost(why)) if why.contains("cairn volume evict")),
            "{result:?}"
        );
    }
    let volume = Volume::open(&credential, "lib").await.unwrap();
    write(&volume).await.unwrap();
    volume.close().await;
    assert_eq!(
        json(dev, &["volume", "show", "lib"]).get("guest"),
        Some(&serde_json::Value::Null)
    );
}

fn without_meta_the_guest_and_a_reader_go_on(dev: &mut Dev) {
    let mut vm = Io::local(dev, "v");
    vm.does("write", 1);
    let metas = ["meta-1", "meta-2", "meta-3"].map(|meta| (meta, dev.kill(meta)));
    Io::local(dev, "v").does("read", 1).quit();
    let mut twin = Io::local(dev, "v");
    twin.does("read", 1).send("write 1M 4k");
    vm.does("write", 2);
    assert!(twin.answer().contains("Input/output error"));

    // Meta has never heard of the twin, and the export forgets it.
    restart_export(dev);
    metas.iter().for_each(|(meta, line)| dev.restart(meta, line));
    twin.is_refused("write");
    vm.does("read", 2).does("write", 3);
}
